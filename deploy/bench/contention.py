"""Transfers, a queue and plain operations on three `server`s in one range and in 50, beside etcd and PostgreSQL.

All systems run all the time, and one is measured at a time."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from statistics import mean

import postgres
import splits
from postgres import Postgres
from processes import processors
from results import Record, Results, uncertainty
from settings import Settings, say
from systems import System, etcd_version, started, wait_until_quiet

PART = "contention"
RANGES = [1, 50]
SECONDS = 3
# A row is repeated until the ratios between its systems have at most this standard error.
UNCERTAINTY_MAX = 0.05
ROUNDS_MIN, ROUNDS_MAX = 4, 12
COUNTS = ("operations", "conflicts", "errors")
RATES = ("ops_per_second", "start_ops_per_second", "end_ops_per_second")
# Between the ports of two clusters.
PORT_DISTANCE = 600
# The rounds are short, and so is the wait for the compactions of the previous one.
QUIET_SECONDS_MAX = 0.3
BALANCE_BYTES = 8


@dataclass(frozen=True)
class KeySet:
    """The keys below `/NAME/`, or a table of PostgreSQL."""

    name: str
    keys: int
    # The work of `rangedb-cli bench` that writes their first values.
    filled_by: str

    def value_bytes(self, settings: Settings) -> int:
        return BALANCE_BYTES if self.filled_by == "transfer" else settings.value_bytes

    def flags(self, settings: Settings) -> list[object]:
        return ["--prefix", f"/{self.name}/", "--keys", self.keys, "--value-size", self.value_bytes(settings)]

    def split_keys(self, count: int) -> set[str]:
        return {f"/{self.name}/{number * self.keys // count:010}" for number in range(count)}


@dataclass(frozen=True)
class Row:
    name: str
    title: str
    clients: int
    work: str
    key_set: KeySet


ACCOUNTS = KeySet("accounts", splits.KEYS, "transfer")
HOT = KeySet("hot", 10, "transfer")
PLAIN = KeySet("plain", splits.KEYS, "get")
# Each measurement fills a new queue. It is not split, because its keys move on.
JOBS = KeySet("queue", 100, "queue")
ROWS = [
    *(Row(f"transfer-{it}", f"transfers among {ACCOUNTS.keys:,} keys", it, "transfer", ACCOUNTS) for it in (1, 64)),
    *(Row(f"hot-{it}", "transfers among ten keys", it, "transfer", HOT) for it in (1, 16, 64)),
    Row("queue", f"queue of {JOBS.keys} jobs", 1, "queue", JOBS),
    Row("plain-put", "put", 64, "put", PLAIN),
    Row("plain-get", "get", 64, "get", PLAIN),
    Row("plain-batch", "batch of 10 puts", 64, "batch", PLAIN),
    Row("plain-scan", "scan of 100 keys", 64, "scan", PLAIN),
]
MANY_RANGES_ROWS = ("plain-get", "plain-put", "plain-scan")


def run(settings: Settings, results: Results) -> None:
    settings = replace(settings, seconds=settings.seconds or SECONDS)
    rows = [row for row in ROWS if row.name in settings.rows] or ROWS
    key_sets = [it for it in (ACCOUNTS, HOT, PLAIN) if any(row.key_set == it for row in rows)]
    with ExitStack() as stack:
        systems = []
        for name, starting in chosen_systems(settings, key_sets).items():
            say(f"starting {name}")
            with results.attempt(f"the start of {name}"):
                system = stack.enter_context(starting)
                for key_set in [PLAIN] if has_many_ranges(system) else key_sets:
                    fill(system, key_set)
                systems.append(system)
        measure_rounds(rows, systems, settings, results)


def has_many_ranges(system: System | Postgres) -> bool:
    return system.name == splits.name_of(system.settings.contention_many_ranges)


def chosen_systems(settings: Settings, key_sets: list[KeySet]) -> dict[str, AbstractContextManager[System | Postgres]]:
    chosen: dict[str, AbstractContextManager[System | Postgres]] = {}
    clusters = dict.fromkeys(settings.ranges or RANGES, key_sets)
    if settings.contention_many_ranges:
        clusters[settings.contention_many_ranges] = [PLAIN]
    for index, count in enumerate(clusters if "server" in settings.systems else []):
        offset = settings.port_offset + index * PORT_DISTANCE
        own = replace(settings, folder=settings.folder / f"{PART}-{count}", port_offset=offset)
        chosen[splits.name_of(count)] = started_servers(own, count, clusters[count])
    if "etcd" in settings.systems:
        chosen["etcd"] = started("etcd", settings)
    if "postgres" in settings.systems:
        chosen[Postgres.name] = postgres.started(settings)
    return chosen


@contextmanager
def started_servers(settings: Settings, count: int, key_sets: list[KeySet]) -> Iterator[System]:
    """Each set lies in `count` ranges, or has one for each key. Fails at the end if the ranges have changed."""
    split_keys = sorted(key for it in key_sets for key in it.split_keys(count)) if count > 1 else []
    with started("server", settings) as system:
        splits.fix_ranges(system)
        if split_keys:
            splits.split_at(system, split_keys)
            splits.wait_until_leaders_rest(system)
        yield replace(system, name=splits.name_of(count))
        splits.check_count(system, len(split_keys) + 1)


def fill(system: System | Postgres, key_set: KeySet) -> None:
    if isinstance(system, Postgres):
        system.fill(key_set.name, key_set.keys, key_set.value_bytes(system.settings))
    else:
        briefly = ["--clients", 1, "--seconds", 0.2, "--warmup", 0.01]
        system.bench(key_set.filled_by, *key_set.flags(system.settings), *briefly)


def measure_rounds(rows: list[Row], systems: list[System | Postgres], settings: Settings, results: Results) -> None:
    conditions = {"seconds": settings.seconds, "processors": processors()}
    columns = {system.name: (place, heading(system)) for place, system in enumerate(systems)}
    for number in range(settings.rounds or ROUNDS_MAX):
        for row in rows:
            able = [it for it in systems if row.name in MANY_RANGES_ROWS or not has_many_ranges(it)]
            first = number % max(1, len(able))
            for system in able[first:] + able[:first]:
                with results.attempt(f"{row.name} of {system.name}"):
                    wait_until_quiet([it for it in systems if isinstance(it, System)], QUIET_SECONDS_MAX)
                    figures = measure(row, system) | conditions
                    system.processes.check_running()
                    results.add(PART, row.name, system.name, round=number + 1, column=columns[system.name], **figures)
                    say(f"round {number + 1}, {row.name}, {system.name}: {figures['ops_per_second']:,.0f}/s")
        if not settings.rounds and number + 1 >= ROUNDS_MIN:
            rows = [row for row in rows if needs_more_rounds(row, results)]


def needs_more_rounds(row: Row, results: Results) -> bool:
    records = [it for it in results.records if (it["run"], it["row"]) == (results.run, row.name)]
    return bool(records) and uncertainty(records) > UNCERTAINTY_MAX


def heading(system: System | Postgres) -> str:
    if isinstance(system, Postgres):
        return f"{system.name} {system.version()}"
    return f"etcd {etcd_version(system.settings)}" if system.speaks_etcd else system.name


def measure(row: Row, system: System | Postgres) -> Record:
    before = sum(system.processes.cpu_seconds().values())
    reports = bench(row, system)
    figures = {name: sum(it[name] for it in reports) for name in COUNTS}
    figures |= {name: mean(it[name] for it in reports) for name in RATES}
    figures |= {f"{name}_ms": mean(it["latency_us"][name] for it in reports) / 1000 for name in ("p50", "p99")}
    # PostgreSQL works in child processes, whose time is not counted.
    if isinstance(system, System):
        used = sum(system.processes.cpu_seconds().values()) - before
        operations = figures["operations"] + sum(it["unmeasured_operations"] for it in reports)
        figures["servers_cpu_us"] = used * 1e6 / max(1, operations)
    return figures


def bench(row: Row, system: System | Postgres) -> list[Record]:
    settings, key_set = system.settings, row.key_set
    if isinstance(system, Postgres):
        if key_set == JOBS:
            fill(system, key_set)
        return [system.bench(row.work, row.clients, key_set.name, key_set.keys)]
    # A single client is much faster at the leader's server, so it spends a part of each round at every server.
    turns = [replace(system, endpoints=[it]) for it in system.endpoints] if row.clients == 1 else [system]
    seconds = settings.seconds / len(turns)
    load = ["--clients", row.clients, "--seconds", seconds, "--warmup", min(1, seconds / 5)]
    load += [] if key_set == JOBS else ["--no-fill"]
    return [it.bench(row.work, *key_set.flags(settings), *load) for it in turns]
