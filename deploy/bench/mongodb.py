"""A replica set of three MongoDB servers. Their package has no shell, so the Go program sends the commands."""

from collections.abc import Iterator
from contextlib import contextmanager

from processes import Processes, output_of
from programs import LANGUAGES
from settings import CACHE, BenchError, Settings
from systems import MEMBERS, address

PROGRAM = CACHE / "mongodb/bin/mongod"
# That of member 0, which does not exist.
BASE_PORT = 8394
REPLICA_SET = "bench"
# `majority` gives what PostgreSQL's primary gives: the last acknowledged write, and none that can be rolled back, as
# long as there is no other primary. `linearizable` would also rule that out, but replicates a write for each read.
OPTIONS = f"replicaSet={REPLICA_SET}&w=majority&journal=true&readConcernLevel=majority"


class MongoDB:
    name = "MongoDB"

    def __init__(self, settings: Settings, processes: Processes) -> None:
        self.settings, self.processes = settings, processes
        self.members = [address(settings, BASE_PORT + number) for number in MEMBERS]
        self.client = LANGUAGES["go"].command()

    def start(self) -> None:
        if not PROGRAM.exists():
            raise BenchError("MongoDB is not installed; run `deploy/setup.sh bench`")
        for number, member in zip(MEMBERS, self.members):
            name, (host, port) = f"mongodb-{number}", member.split(":")
            (self.processes.data / name).mkdir()
            flags = ["--bind_ip", host, "--port", port, "--nounixsocket", "--replSet", REPLICA_SET]
            self.processes.start(name, PROGRAM, *flags, "--dbpath", self.processes.data / name)
        first = f"mongodb://{self.members[0]}/?directConnection=true"
        self.processes.wait_until(
            "the replica set is initiated",
            lambda: output_of(*self.client, "initiate", first, REPLICA_SET, *self.members) == "",
        )
        self.settle()

    def settle(self) -> None:
        self.processes.wait_until("both secondaries have caught up", lambda: self.call("settle") == "")

    def version(self) -> str:
        return output_of(PROGRAM, "--version").splitlines()[0].rpartition(" v")[2]

    def url(self) -> str:
        return f"mongodb://{','.join(self.members)}/?{OPTIONS}"

    def call(self, command: str, *arguments: object) -> str:
        """Runs one of the commands of `clients/go/mongodb_commands.go`."""
        return output_of(*self.client, command, self.url(), *arguments)


@contextmanager
def started(settings: Settings) -> Iterator[MongoDB]:
    with Processes(settings.folder / "mongodb") as processes:
        mongodb = MongoDB(settings, processes)
        mongodb.start()
        yield mongodb
