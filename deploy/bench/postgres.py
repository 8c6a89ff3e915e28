"""PostgreSQL with two standbys, of which one must sync each commit."""

import os
import pwd
import secrets
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

from processes import Processes, output_of
from settings import CACHE, BenchError, Settings, say

PRIMARY_PORT = 8390
CONFIGURATION = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
synchronous_standby_names = 'ANY 1 (*)'
"""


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
            # Without a slot, a checkpoint during an import may delete log files that the slower standby needs.
            own = [f"--pgdata=postgres-{number}", "--create-slot", f"--slot=standby_{number}"]
            self.call("pg_basebackup", *own, "--write-recovery-conf", "--checkpoint=fast")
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

    def url(self) -> str:
        return f"postgresql://postgres:{self.password}@127.0.0.1:{self.port}/postgres?sslmode=disable"

    def settle(self) -> None:
        """Finishes the work that an import leaves behind."""
        level = "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= pg_current_wal_flush_lsn()"
        self.processes.wait_until("both standbys have caught up", lambda: self.query(level) == "2")
        self.query("CHECKPOINT")

    def query(self, *statements: str, stdin: IO[bytes] | None = None) -> str:
        """Runs the statements in one transaction."""
        flags = ["--no-psqlrc", "--tuples-only", "--no-align", "--single-transaction", "--set=ON_ERROR_STOP=1"]
        return self.call("psql", *flags, *(f"--command={it}" for it in statements), stdin=stdin)

    def call(self, program: str, *arguments: str, stdin: IO[bytes] | None = None) -> str:
        return output_of(self.programs / program, *arguments, options=self.options | {"stdin": stdin})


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
    """Prefers those from conda-forge to the system's."""
    own = CACHE / "postgresql"
    if (own / "bin/postgres").exists():
        if os.geteuid() != 0:
            return own / "bin"
        # `nobody` may not reach the cache folder. A plain copy would still read its files there.
        clone = ["create", "--quiet", "--yes", "--offline", "--clone", own, "--prefix", home / "programs"]
        output_of("micromamba", *clone)
        return home / "programs/bin"
    if installed := {float(it.parts[-3]): it.parent for it in Path("/usr/lib/postgresql").glob("*/bin/postgres")}:
        return installed[max(installed)]
    raise BenchError("PostgreSQL is not installed; run `deploy/setup.sh bench`")
