"""Transfers, a queue and plain operations on three `server`s in one range and in 50, beside etcd and PostgreSQL.

All systems run all the time, and one is measured at a time."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace

import postgres
import ranges
import rates
import splits
from postgres import Postgres
from processes import processors
from results import Record, Results
from settings import Settings, say
from systems import System, etcd_version, started

PART = "contention"
FIGURES = ("operations", "conflicts", "errors", "ops_per_second", "start_ops_per_second", "end_ops_per_second")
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


ACCOUNTS = KeySet("accounts", rates.KEYS, "transfer")
HOT = KeySet("hot", 10, "transfer")
PLAIN = KeySet("plain", rates.KEYS, "get")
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
    settings = replace(ranges.with_fixed_ranges(settings), seconds=settings.contention_seconds)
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
    return system.name == ranges.name_of(system.settings.contention_many_ranges)


def chosen_systems(settings: Settings, key_sets: list[KeySet]) -> dict[str, AbstractContextManager[System | Postgres]]:
    chosen: dict[str, AbstractContextManager[System | Postgres]] = {}
    clusters = dict.fromkeys(settings.contention_ranges, key_sets)
    if settings.contention_many_ranges:
        clusters[settings.contention_many_ranges] = [PLAIN]
    for index, count in enumerate(clusters if "server" in settings.systems else []):
        offset = settings.port_offset + index * ranges.PORT_DISTANCE
        own = replace(settings, folder=settings.folder / f"{PART}-{count}", port_offset=offset)
        chosen[ranges.name_of(count)] = started_servers(own, count, clusters[count])
    if "etcd" in settings.systems:
        chosen["etcd"] = started("etcd", settings)
    if settings.has_postgres:
        chosen[Postgres.name] = postgres.started(settings)
    return chosen


@contextmanager
def started_servers(settings: Settings, count: int, key_sets: list[KeySet]) -> Iterator[System]:
    """Each set lies in `count` ranges, or has one for each key. Fails at the end if the ranges have changed."""
    split_keys = sorted(key for it in key_sets for key in it.split_keys(count)) if count > 1 else []
    with started("server", settings) as system:
        rates.fix_ranges(system)
        if settings.gc_retention:
            system.cli("admin", "config", "set", "gc_retention", settings.gc_retention)
        if split_keys:
            splits.split_at(system, split_keys)
            splits.wait_until_even(system)
        if split_keys and HOT in key_sets:
            # Even nodes could still leave the few hot keys with one leader.
            system.processes.wait_until(
                "the nodes lead the hot keys in turn", lambda: rates.deal_out_leaders(system, f"/{HOT.name}/")
            )
        yield replace(system, name=ranges.name_of(count))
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
    for number in range(settings.contention_rounds):
        for row in rows:
            able = [it for it in systems if row.name in MANY_RANGES_ROWS or not has_many_ranges(it)]
            for system in rates.rotated(able, number):
                with results.attempt(f"{row.name} of {system.name}"):
                    rates.wait_until_quiet([it for it in systems if isinstance(it, System)], QUIET_SECONDS_MAX)
                    figures = measure(row, system, number) | conditions
                    system.processes.check_running()
                    results.add(PART, row.name, system.name, round=number + 1, column=columns[system.name], **figures)
                    say(f"round {number + 1}, {row.name}, {system.name}: {figures['ops_per_second']:,.0f}/s")


def heading(system: System | Postgres) -> str:
    if isinstance(system, Postgres):
        return f"{system.name} {system.version()}"
    return f"etcd {etcd_version(system.settings)}" if system.speaks_etcd else system.name


def measure(row: Row, system: System | Postgres, round_number: int) -> Record:
    before = sum(system.processes.cpu_seconds().values())
    report = bench(row, system, round_number)
    figures = {name: report[name] for name in FIGURES}
    figures |= {f"{it}_ms": report["latency_us"][it] / 1000 for it in ("p50", "p99")}
    # PostgreSQL works in child processes, whose time is not counted.
    if isinstance(system, System):
        used = sum(system.processes.cpu_seconds().values()) - before
        figures["servers_cpu_us"] = used * 1e6 / max(1, report["operations"] + report.get("unmeasured_operations", 0))
    return figures


def bench(row: Row, system: System | Postgres, round_number: int) -> Record:
    settings, key_set = system.settings, row.key_set
    if isinstance(system, Postgres):
        if key_set == JOBS:
            fill(system, key_set)
        return system.bench(row.work, row.clients, key_set.name, key_set.keys)
    # A single client uses only the first address, which should not be the leader's in all rounds or in none.
    system = replace(system, endpoints=rates.rotated(system.endpoints, round_number))
    load = ["--clients", row.clients, "--seconds", settings.seconds, "--warmup", min(1, settings.seconds / 5)]
    return system.bench(row.work, *key_set.flags(settings), *load, *([] if key_set == JOBS else ["--no-fill"]))
