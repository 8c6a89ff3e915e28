"""PostgreSQL with two standbys, of which one must sync each commit, and the works of the benchmark for `pgbench`."""

import math
import os
import pwd
import secrets
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from processes import COMMAND_SECONDS_MAX, Processes, processors
from results import Record
from settings import CACHE, REPOSITORY, BenchError, Settings, say

PRIMARY_PORT = 8390
# The first one whose pgbench repeats transactions after a conflict.
VERSION_MIN = 15
# In this time pgbench connects, and the new backends load their catalogs.
WARMUP_SECONDS_MIN = 0.5
# As in `rangedb-cli bench`, for the rates at the start and at the end.
EDGE_SECONDS_MAX = 5
CONFIGURATION = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
synchronous_standby_names = 'ANY 1 (*)'
# A serializable scan of a small table would conflict with every write to it.
enable_seqscan = off
# Each conflict is an error, which would be logged.
log_min_messages = fatal
"""
TABLE = """
DROP TABLE IF EXISTS {table};
CREATE TABLE {table} (id bigserial PRIMARY KEY, balance bigint DEFAULT 1000, value text);
INSERT INTO {table} (value) SELECT '{value}' FROM generate_series(1, {keys});
ANALYZE {table};
"""
# Rows are written in the order of their keys, because a deadlock would last a second.
SCRIPTS = {
    "transfer": r"""
        \set payer random(1, {keys})
        \set payee 1 + (:payer + random(0, {keys} - 2)) % {keys}
        \set low least(:payer, :payee)
        \set high greatest(:payer, :payee)
        \set amount random(1, 100)
        BEGIN ISOLATION LEVEL SERIALIZABLE;
        SELECT balance FROM {table} WHERE id IN (:low, :high);
        UPDATE {table} SET balance = balance - :amount WHERE id = :low;
        UPDATE {table} SET balance = balance + :amount WHERE id = :high;
        COMMIT;""",
    "queue": r"""
        INSERT INTO {table} (value) VALUES ('{value}');
        BEGIN ISOLATION LEVEL SERIALIZABLE;
        SELECT id, value FROM {table} ORDER BY id LIMIT 1 \gset
        DELETE FROM {table} WHERE id = :id;
        COMMIT;""",
    "put": r"""
        \set id random(1, {keys})
        INSERT INTO {table} (id, value) VALUES (:id, '{value}')
            ON CONFLICT (id) DO UPDATE SET value = excluded.value;""",
    "get": r"""
        \set id random(1, {keys})
        SELECT value FROM {table} WHERE id = :id;""",
    "batch": r"""
        INSERT INTO {table} (id, value)
            SELECT DISTINCT 1 + floor(random() * {keys}), '{value}' FROM generate_series(1, 10) ORDER BY 1
            ON CONFLICT (id) DO UPDATE SET value = excluded.value;""",
    "scan": r"""
        \set id random(1, {keys} - 99)
        SELECT id, value FROM {table} WHERE id BETWEEN :id AND :id + 99 ORDER BY id;""",
}


class Postgres:
    name = "PostgreSQL"

    def __init__(self, settings: Settings, processes: Processes, home: Path) -> None:
        self.settings, self.processes, self.home = settings, processes, home
        self.programs = find_programs(home)
        self.port, self.password = PRIMARY_PORT + settings.port_offset, secrets.token_hex()
        login = {"PGHOST": "127.0.0.1", "PGPORT": str(self.port), "PGUSER": "postgres", "PGPASSWORD": self.password}
        self.options: dict[str, Any] = {"env": login, "cwd": home}
        if os.geteuid() == 0:
            account = pwd.getpwnam("nobody")
            os.chown(home, account.pw_uid, account.pw_gid)
            self.options |= {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []}

    def start(self) -> None:
        (self.home / "password").write_text(self.password)
        # With SCRAM, 64 clients would take longer to connect than the warm-up lasts.
        self.call("initdb", "--username=postgres", "--auth=md5", "--pwfile=password", "--no-sync", "postgres-0")
        (self.home / "postgres-0/postgresql.auto.conf").write_text(CONFIGURATION)
        self.start_member(0)
        self.processes.wait_until("the primary serves", lambda: self.query("SELECT 1") == "1")
        for number in (1, 2):
            self.call("pg_basebackup", f"--pgdata=postgres-{number}", "--write-recovery-conf", "--checkpoint=fast")
            self.start_member(number)
        standbys = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
        self.processes.wait_until("both standbys follow", lambda: self.query(standbys) == "2")

    def start_member(self, number: int) -> None:
        name = f"postgres-{number}"
        self.processes.start(
            name, self.programs / "postgres", "-D", name, "-p", self.port + number, options=self.options
        )

    def stop(self) -> None:
        """After SIGKILL, backends and shared memory would remain."""
        for process in self.processes.running.values():
            process.send_signal(signal.SIGQUIT)
            process.wait()

    def version(self) -> str:
        return self.query("SHOW server_version").split()[0]

    def fill(self, table: str, keys: int, value_bytes: int) -> None:
        self.query(TABLE.format(table=table, keys=keys, value=random_text(value_bytes)))

    def bench(self, work: str, clients: int, table: str, keys: int) -> Record:
        """Returns figures with the names that `rangedb-cli bench` gives them."""
        script = SCRIPTS[work].format(table=table, keys=keys, value=random_text(self.settings.value_bytes))
        (self.home / "script.sql").write_text(script)
        # pgbench has no warm-up and counts whole seconds, so the measured time is cut from its log.
        duration = math.ceil(self.settings.seconds + WARMUP_SECONDS_MIN)
        load = [f"--client={clients}", f"--jobs={max(1, processors() // 2)}", f"--time={duration}"]
        start = time.time() + duration - self.settings.seconds
        self.call("pgbench", "--file=script.sql", "--no-vacuum", "--protocol=prepared", "--max-tries=0", "--log", *load)
        lines = []
        for log in self.home.glob("pgbench_log.*"):
            lines += log.read_text().splitlines()
            log.unlink()
        return figures_of_log(lines, start, self.settings.seconds)

    def url(self) -> str:
        return f"postgresql://postgres:{self.password}@127.0.0.1:{self.port}/postgres?sslmode=disable"

    def copy(self, statements: str, rows: Iterable[str]) -> None:
        """Runs statements of which the last is a COPY from the standard input."""
        command = [self.programs / "psql", "--no-psqlrc", "--quiet", "--command", statements]
        with subprocess.Popen(command, stdin=subprocess.PIPE, text=True, **self.options) as psql:
            psql.stdin.writelines(rows)
        if psql.returncode != 0:
            raise BenchError(f"psql failed with {psql.returncode}")

    def query(self, statements: str) -> str:
        return self.call("psql", "--no-psqlrc", "--tuples-only", "--no-align", "--command", statements)

    def call(self, program: str, *arguments: str) -> str:
        command = [str(self.programs / program), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX, **self.options)
        if done.returncode != 0:
            raise BenchError(f"{program} failed: {done.stderr.strip()[-500:]}")
        return str(done.stdout).strip()


@contextmanager
def started(settings: Settings) -> Iterator[Postgres]:
    with Processes(settings.folder / "postgres") as processes:
        # PostgreSQL refuses to run as root, and `nobody` may not reach the folder of the benchmark.
        parent = Path("/var/tmp") if os.geteuid() == 0 else processes.data
        if parent.stat().st_dev != processes.data.stat().st_dev:
            say(f"PostgreSQL's data is in {parent}, on another file system than that of the other systems")
        with tempfile.TemporaryDirectory(prefix="rangedb-bench-", dir=parent) as home:
            postgres = Postgres(settings, processes, Path(home))
            try:
                postgres.start()
                yield postgres
            finally:
                postgres.stop()


def find_programs(home: Path) -> Path:
    """Unless PostgreSQL is installed, its packages are unpacked into `home`. An installation would start a service."""

    def newest(root: Path) -> Path | None:
        found = {float(it.parts[-3]): it.parent for it in root.glob("usr/lib/postgresql/*/bin/postgres")}
        return found[max(found)] if max(found, default=0) >= VERSION_MIN else None

    if installed := newest(Path("/")):
        return installed
    subprocess.check_call([REPOSITORY / "deploy/setup.sh", "patroni"])
    for package in CACHE.glob("patroni/postgresql-*.deb"):
        subprocess.check_call(["dpkg-deb", "--extract", package, home / "unpacked"])
    if unpacked := newest(home / "unpacked"):
        return unpacked
    raise BenchError(f"this system has no package of PostgreSQL {VERSION_MIN} or later")


def random_text(length: int) -> str:
    return secrets.token_hex(length)[:length]


def figures_of_log(lines: list[str], start: float, seconds: float) -> Record:
    """A line is a transaction. One that was still being repeated at the end has a word in place of its latency."""
    commits, latencies, conflicts = [], [], 0
    for line in lines:
        _client, _number, latency, _script, second, microsecond, retries = line.split()
        ended = int(second) + int(microsecond) / 1e6 - start
        if ended >= 0:
            conflicts += int(retries)
        if 0 <= ended < seconds and latency.isdigit():
            commits.append(ended)
            latencies.append(int(latency))
    latencies = sorted(latencies) or [0]
    edge = min(seconds / 5, EDGE_SECONDS_MAX)
    return {
        "operations": len(commits),
        "conflicts": conflicts,
        # Any other error than a conflict ends pgbench.
        "errors": 0,
        "ops_per_second": len(commits) / seconds,
        "latency_us": {f"p{it}": latencies[len(latencies) * it // 100] for it in (50, 99)},
        "start_ops_per_second": sum(it < edge for it in commits) / edge,
        "end_ops_per_second": sum(it >= seconds - edge for it in commits) / edge,
    }
