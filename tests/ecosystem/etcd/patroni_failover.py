"""Debian's Patroni with PostgreSQL on a store: failovers, and never two primaries. With `etcd`, the same on etcd.

One thread writes to all databases in turn, and notes the timeline of each write that succeeds. Two primaries would
show as a write on an older timeline after one on a newer, or as one timeline on two members.
"""

import contextlib
import json
import os
import pwd
import signal
import subprocess
import sys
import threading
import time

import psycopg2
from harness import CACHE, Cluster, Etcd
from launcher import ENVIRONMENT, Process, fetch, free_address, scratch_folder, wait_until

TTL_SECONDS = 20
FAILOVER_SECONDS = 300
# PostgreSQL refuses to run as root.
ACCOUNT = pwd.getpwnam("nobody") if os.geteuid() == 0 else None
AS_ACCOUNT = {"user": ACCOUNT.pw_uid, "group": ACCOUNT.pw_gid, "extra_groups": []} if ACCOUNT else {}
WRITE = """create table if not exists beats (member text); insert into beats values (%s);
    select substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)"""


class Member:
    """Patroni and its PostgreSQL. `store` is the section `etcd3` of its settings."""

    def __init__(self, folder, name, store):
        self.name, self.database, self.api = name, free_address(), free_address()
        home, self.programs = folder / name, folder / "unpacked/usr"
        self.data, self.settings = home / "data", home / "patroni.yml"
        home.mkdir()
        self.settings.write_text(json.dumps(self._settings(home, store)))
        if ACCOUNT:
            os.chown(home, ACCOUNT.pw_uid, ACCOUNT.pw_gid)
        own = {"PYTHONPATH": str(self.programs / "lib/python3/dist-packages"), "HOME": str(home), "LC_ALL": "C.UTF-8"}
        self.options = {"env": ENVIRONMENT | own | {"PATH": "/usr/bin:/bin"}, "cwd": home, **AS_ACCOUNT}
        self.patroni = Process(folder, name, self.programs / "bin/patroni", self.settings, **self.options)

    def _settings(self, home, store):
        parameters = {"wal_log_hints": "on", "wal_keep_size": "64MB"}
        timing = {"ttl": TTL_SECONDS, "loop_wait": 2, "retry_timeout": 8}
        return {
            "scope": "test",
            "name": self.name,
            "etcd3": store,
            "restapi": {"listen": self.api, "connect_address": self.api},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {**timing, "postgresql": {"use_pg_rewind": True, "parameters": parameters}},
                "initdb": ["no-sync", {"auth": "trust"}, {"wal-segsize": "1"}],
            },
            "postgresql": {
                "listen": self.database,
                "connect_address": self.database,
                "data_dir": str(self.data),
                "bin_dir": str(next(self.programs.glob("lib/postgresql/*/bin"))),
                "pgpass": str(home / "pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "basebackup": {"checkpoint": "fast"},
                "parameters": {"unix_socket_directories": str(home), "fsync": "off", "shared_buffers": "16MB"},
            },
        }

    def connect(self):
        host, port = self.database.split(":")
        connection = psycopg2.connect(host=host, port=port, user="postgres", connect_timeout=5)
        connection.autocommit = True
        return connection

    def query(self, statement, *parameters):
        """The first value of the result; None after an error."""
        with contextlib.suppress(psycopg2.Error), contextlib.closing(self.connect()) as connection:
            cursor = connection.cursor()
            cursor.execute(statement, parameters)
            return cursor.fetchone()[0]
        return None

    def patronictl(self, *arguments):
        command = [self.programs / "bin/patronictl", "-c", self.settings, *arguments]
        return subprocess.check_output(command, text=True, timeout=FAILOVER_SECONDS, **self.options)

    def crash(self):
        """Ends Patroni and PostgreSQL at once, as the failure of their machine would."""
        self.patroni.kill()
        pid_file = self.data / "postmaster.pid"
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            # PostgreSQL's immediate shutdown, which also ends its other processes.
            os.kill(abs(int(pid_file.read_text().split()[0])), signal.SIGQUIT)
            wait_until("PostgreSQL has ended", lambda: not pid_file.exists())


class Writer(threading.Thread):
    """`writes` has the timeline and the member of each acknowledged write, in their order."""

    def __init__(self, members):
        super().__init__(daemon=True)
        self.members, self.writes, self.stopping = members, [], threading.Event()

    def run(self):
        while not self.stopping.wait(0.1):
            for member in list(self.members):
                if timeline := member.query(WRITE, member.name):
                    self.writes.append((int(timeline, 16), member))

    def wait_for_primary(self, other_than=None):
        begun = len(self.writes)

        def new_primary():
            assert self.is_alive()
            return next((member for _, member in self.writes[begun:] if member is not other_than), None)

        return wait_until("a primary accepts writes", new_primary, FAILOVER_SECONDS)

    def check(self):
        writes = list(self.writes)
        for (before, first), (after, second) in zip(writes, writes[1:]):
            assert after > before or (after, second) == (before, first), (
                f"two primaries: {first.name} wrote on timeline {before}, then {second.name} on {after}"
            )


def settle(writer, step):
    """Waits until all others replicate from the primary, and have what earlier steps wrote. Returns the primary."""
    primary = writer.wait_for_primary()
    insert = "create table if not exists steps (name text); insert into steps values (%s); select count(*) from steps"
    steps = primary.query(insert, step)
    for member in writer.members:

        def follows(member=member):
            is_replica = member.patroni.check_alive() and fetch(f"http://{member.api}/replica")
            return (member is primary or is_replica) and member.query("select count(*) from steps") == steps

        wait_until(f"{member.name} follows {primary.name}", follows, FAILOVER_SECONDS)
    writer.check()
    print(f"{step}: {primary.name} is the primary on timeline {writer.writes[-1][0]}", flush=True)
    return primary


def run_faults(folder, system, writer, members):
    first_server = system.endpoints[0].removeprefix("http://")
    # The first member uses only this server. The others learn of all servers from the list of members.
    members.append(Member(folder, "pg-0", {"hosts": first_server, "use_proxies": True}))
    writer.wait_for_primary()
    members += [Member(folder, f"pg-{number}", {"hosts": first_server}) for number in (1, 2)]
    primary = settle(writer, "start")
    assert primary is members[0]

    # The primary loses the store. It must have stopped writing when its lease ends.
    system.servers[0].kill()
    writer.wait_for_primary(other_than=primary)
    system.restart_server(0)
    primary = settle(writer, "the only server of the primary was killed")

    # The lease is renewed through another server, so nothing fails over.
    timeline = writer.writes[-1][0]
    system.servers[1].kill()
    for node in getattr(system, "nodes", [])[:1]:
        node.kill()
    end = time.monotonic() + 1.5 * TTL_SECONDS
    wait_until("a lease that is not renewed would have ended", lambda: time.monotonic() > end)
    assert settle(writer, "another server was killed") is primary and writer.writes[-1][0] == timeline

    primary.crash()
    writer.wait_for_primary(other_than=primary)
    primary.patroni.start()
    system.restart_server(1)
    primary = settle(writer, "the primary crashed while that server was down")

    candidate = next(member for member in members if member is not primary)
    candidate.patronictl("switchover", "--force", "--candidate", candidate.name)
    writer.wait_for_primary(other_than=primary)
    assert settle(writer, "switchover") is candidate
    roles = {it["Member"]: it["Role"] for it in json.loads(candidate.patronictl("list", "--format", "json"))}
    assert roles == {member.name: "Leader" if member is candidate else "Replica" for member in members}, roles
    assert candidate.query("select count(*) from steps") == 5, "a failover lost replicated rows"


def main():
    with scratch_folder() as folder, contextlib.ExitStack() as running:
        folder.chmod(0o755)
        for package in (CACHE / "patroni").glob("*.deb"):
            subprocess.check_call(["dpkg-deb", "--extract", package, folder / "unpacked"])
        system = Etcd(folder / "store", members=3) if sys.argv[1:] == ["etcd"] else Cluster(folder / "store")
        running.enter_context(system)
        members = []
        running.callback(lambda: [member.crash() for member in members])
        writer = Writer(members)
        writer.start()
        running.callback(writer.stopping.set)
        run_faults(folder, system, writer, members)
        writer.check()
        print(f"{len(writer.writes)} writes on {len(set(writer.writes))} timelines, never two primaries")


if __name__ == "__main__":
    main()
