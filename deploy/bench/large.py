"""A gigabyte of accounts in RangeDB, PostgreSQL and MongoDB, each with its default settings and three copies.

One system runs at a time, so the disk holds the data of only one. It imports the accounts once, and all rows use them.
The Rust program calls RangeDB, and the Go program the others."""

import os
import time
from contextlib import AbstractContextManager, closing, suppress
from dataclasses import replace
from itertools import product

import accounts
import mongodb
import postgres
import splits
from accounts import Database
from programs import LANGUAGES, Program
from results import Record, Results
from settings import BenchError, Settings, say
from systems import System, started, wait_until_quiet

PART = "large"
SYSTEMS = ("server", "postgres", "mongodb")
TITLES = {"get": "get", "put": "put", "batch": "batch of 10", "transfer": "transfer", "scan": "scan of 100"}
WORKS = tuple(TITLES)
DISTRIBUTIONS = {"uniform": "uniform", "zipfian": "Zipfian"}
IMPORT, CHECK = "import", "total"
ROWS = {
    **{f"{work}-{name}": f"{TITLES[work]}, {text}" for name, text in DISTRIBUTIONS.items() for work in WORKS},
    IMPORT: "import, for each key",
}
# What must be equal in runs that share a table.
SIZES = ("keys", "value_bytes", "callers", "seconds")
CALLERS = 64
ROUNDS, SECONDS, WARMUP_SECONDS = 3, 1.5, 0.5
# For the work that a system does after an import, and after a round.
SETTLE_SECONDS_MAX, QUIET_SECONDS_MAX = 30, 0.5
# RangeDB gives an import a range of its own, and merges it with its neighbours 20 s after its end.
MERGE_SECONDS_MAX = 45


def run(settings: Settings, results: Results) -> None:
    accounts.check_sizes(settings)
    settings = replace(settings, keys=[max(settings.keys)], seconds=settings.seconds or SECONDS)
    for system in [it for it in SYSTEMS if it in settings.systems]:
        began = time.monotonic()
        with results.attempt(f"{system} with {settings.keys[0]:,} keys"):
            # Before the start, so that a missing program is noticed before the import.
            command = LANGUAGES["rust" if system == "server" else "go"].command()
            with start(system, settings) as database:
                Turn(system, database, results).run(command)
        say(f"{system} took {time.monotonic() - began:.0f} s")


def start(system: str, settings: Settings) -> AbstractContextManager[Database]:
    if system == "server":
        return started(system, settings)
    return postgres.started(settings) if system == "postgres" else mongodb.started(settings)


class Turn:
    """The measurements of one running system."""

    def __init__(self, system: str, database: Database, results: Results) -> None:
        self.system, self.database, self.results, self.settings = system, database, results, database.settings
        self.keys, self.callers = self.settings.keys[0], max(self.settings.clients or [CALLERS])
        self.heading = "RangeDB" if isinstance(database, System) else f"{database.name} {database.version()}"

    def run(self, command: list[object]) -> None:
        self.store(IMPORT, self.measure_import())
        setup = accounts.setup(self.settings, self.keys, self.callers) | self.target()
        works = [it for it in WORKS if it in self.settings.rows] or WORKS
        with closing(Program(command, setup, self.database.processes.folder / "program.log")) as program:
            # Opens the connections, whose cost belongs to no row.
            program.measure("get", self.callers, WARMUP_SECONDS)
            for number, distribution, work in product(range(self.settings.rounds or ROUNDS), DISTRIBUTIONS, works):
                row = f"{work}-{distribution}"
                with self.results.attempt(f"{row} of {self.heading}"):
                    self.store(row, self.measure(program, work, distribution) | {"round": number + 1})
                self.database.processes.check_running()
        accounts.check_total(self.database, self.keys)
        self.store(CHECK, {})

    def target(self) -> Record:
        if isinstance(self.database, System):
            return {"system": "rangedb", "address": ",".join(self.database.endpoints)}
        return {"system": self.system, "address": self.database.url()}

    def store(self, row: str, figures: Record) -> None:
        sizes = dict(zip(SIZES, (self.keys, self.settings.value_bytes, self.callers, self.settings.seconds)))
        self.results.add(PART, row, self.system, heading=self.heading, **sizes, **figures)
        if figures:
            say(f"{self.heading}, {row}: {figures['ops_per_second']:,.0f}/s, {figures['servers_cpu_us']:,.0f} µs")

    def servers_cpu_seconds(self) -> float:
        return sum(self.database.processes.cpu_seconds().values())

    def measure_import(self) -> Record:
        """The rate ends with the acknowledgement. The servers' processor time includes the work that follows."""
        database = self.database
        with accounts.file_for(database, range(self.keys)) as file:
            # Otherwise the first syncs of the import would wait for this file.
            os.sync()
            began, servers, program = time.monotonic(), self.servers_cpu_seconds(), ended_children_cpu_seconds()
            accounts.load(database, file)
            took, program = time.monotonic() - began, ended_children_cpu_seconds() - program
        if not isinstance(database, System):
            database.settle()
        wait_until_quiet([database.processes], SETTLE_SECONDS_MAX)
        servers = self.servers_cpu_seconds() - servers
        if isinstance(database, System):
            wait_for_merges(database)
        costs = {"servers_cpu_us": servers * 1e6 / self.keys, "cpu_us": program * 1e6 / self.keys}
        return {"ops_per_second": self.keys / took, **costs}

    def measure(self, program: Program, work: str, distribution: str) -> Record:
        """The servers finish some work after their answers, so their time counts from before the warm-up until they
        are quiet, for the operations of both."""
        before = self.servers_cpu_seconds()
        warmup = program.measure(work, self.callers, self.settings.warmup or WARMUP_SECONDS, distribution)
        figures = program.measure(work, self.callers, self.settings.seconds, distribution)
        wait_until_quiet([self.database.processes], QUIET_SECONDS_MAX)
        used, operations = self.servers_cpu_seconds() - before, warmup["operations"] + figures["operations"]
        figures["servers_cpu_us"] = used * 1e6 / max(1, operations)
        return figures | ({"ranges": splits.count_ranges(self.database)} if isinstance(self.database, System) else {})


def wait_for_merges(cluster: System) -> None:
    """Ranges that remain are measured as they are, and the table gives their number."""
    with suppress(BenchError):
        cluster.processes.wait_until("the ranges merge", lambda: splits.count_ranges(cluster) == 1, MERGE_SECONDS_MAX)


def ended_children_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system
