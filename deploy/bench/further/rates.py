"""The rates beside etcd, in alternating rounds. All systems run all the time, and one is measured at a time."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import TypeVar

from processes import processors
from results import Record, Results
from settings import BenchError, Settings, say
from splits import KEYS, fix_ranges
from systems import System, etcd_version, is_replicated, started, wait_until_quiet

T = TypeVar("T")

# The keys of most rows are in one range, as etcd has one Raft group. Those below /spread/ are in three.
SPLIT_KEYS = ("/large/", "/spread/", f"/spread/{KEYS // 3:010}", f"/spread/{2 * KEYS // 3:010}")


@dataclass(frozen=True)
class Row:
    name: str
    title: str
    clients: int
    arguments: str
    # For a stream: the row with the unary calls of etcd that it is compared with.
    etcd_row: str | None = None


def puts_or_gets(work: str, clients: int) -> list[Row]:
    unary = Row(f"{work}-{clients}", work, clients, work)
    return [unary, Row(f"{work}-stream-{clients}", f"{work}, stream", clients, f"{work} --api stream", unary.name)]


# Reads follow the puts, so that keys have old versions.
ROWS = [
    Row("put-1", "put", 1, "put"),
    *puts_or_gets("put", 256),
    *puts_or_gets("get", 256),
    Row("update-64", "read, then write if unchanged", 64, "update"),
    Row("batch-1", "batch of 10 puts", 1, "batch"),
    Row("batch-64", "batch of 10 puts", 64, "batch"),
    Row("spread-1", "batch of 10 puts, three ranges", 1, "batch --prefix /spread/"),
    Row("spread-64", "batch of 10 puts, three ranges", 64, "batch --prefix /spread/"),
    Row("scan-64", "scan of 100 keys", 64, "scan"),
    Row("watch", "from a write's answer to its event", 1, "watch"),
    Row("large-16", "put of 64 KiB", 16, "put --prefix /large/ --value-size 64KiB"),
]
CEILINGS = [
    Row("echo", "empty unary call", 256, "echo"),
    Row("echo-stream", "empty message of one stream", 256, "echo --api stream --streams 1"),
    Row("fsync", "append and fsync", 1, "fsync"),
]
# Measured only if they are chosen.
YCSB = [Row(f"ycsb-{letter}", f"YCSB {letter.upper()}", 64, f"ycsb {letter}") for letter in "abcdef"]


def usual_rows(settings: Settings) -> list[Row]:
    rows = [row for clients in settings.clients for work in ("put", "get") for row in puts_or_gets(work, clients)]
    return (rows or ROWS) + CEILINGS


def selected(rows: list[Row], settings: Settings, further: list[Row] | None = None) -> list[Row]:
    """All rows of a part, unless some of them or of its further ones are chosen."""
    return [row for row in rows + (further or []) if row.name in settings.rows] or rows


def start_all(names: list[str], settings: Settings, results: Results, stack: ExitStack) -> list[System]:
    """Returns the systems that serve, with their ranges and keys."""
    systems = []
    for name in names:
        say(f"starting {name}")
        with results.attempt(f"the start of {name}"), ExitStack() as one:
            system = one.enter_context(started(name, settings))
            prepare(system)
            systems.append(system)
            stack.push(one.pop_all())
    return systems


def prepare(system: System) -> None:
    if system.settings.is_tuned and system.name in system.settings.rangedb_systems:
        fix_ranges(system, system.settings.split_by_load)
        for key in SPLIT_KEYS:
            system.cli("admin", "ranges", "split", "--at", key, "--wait", "--timeout", "60s")
        system.processes.wait_until("all ranges have three replicas", lambda: is_replicated(system))
        system.processes.wait_until("the nodes lead the ranges in turn", lambda: deal_out_leaders(system))
    if system.name != "echo":
        fill(system)


def deal_out_leaders(system: System) -> bool:
    """Ranges with the same leader share messages and syncs, so every run needs the same layout. True if it has it."""
    is_dealt = True
    ranges = system.cli("admin", "ranges", "list")["items"]
    for place, one in enumerate(ranges):
        nodes = sorted(replica["node_id"] for replica in one["replicas"])
        if one["leader_node_id"] != (node := nodes[place % len(nodes)]):
            system.cli("admin", "ranges", "transfer-leader", one["range_id"], "--to", node, "--wait")
            is_dealt = False
    return is_dealt


def fill(system: System) -> None:
    system.bench("get", "--keys", KEYS, "--value-size", system.settings.value_bytes, "--seconds", 0.2, "--warmup", 0.1)


def run(settings: Settings, results: Results) -> None:
    rows = selected(usual_rows(settings), settings, YCSB)
    has_ceilings = any(row in CEILINGS for row in rows)
    with ExitStack() as stack:
        systems = start_all(settings.systems + ["echo"] * has_ceilings, settings, results, stack)
        # Large values come last. They would make the files of every system much larger for all other rows.
        for is_large in (False, True):
            measure_rounds(
                "rates", [it for it in rows if (it.name == "large-16") == is_large], systems, settings, results
            )


def measure_rounds(
    part: str,
    rows: list[Row],
    systems: list[System],
    settings: Settings,
    results: Results,
    inspect: Callable[[System], Record] = lambda _: {},
) -> None:
    """In a round the systems follow each other within seconds, so that they meet the machine in the same state.
    `inspect` adds to the record of each measurement."""
    version = etcd_version(settings) if any(system.name == "etcd" for system in systems) else None
    conditions = {"processors": processors(), "etcd_version": version, "split_by_load": settings.split_by_load}
    for number in range(settings.rounds):
        for row in rows:
            for system in in_turn(row, systems, number):
                with results.attempt(f"{row.name} of {system.name}"):
                    wait_until_quiet(systems)
                    figures = measure(row, system) | inspect(system)
                    if not figures["ops_per_second"]:
                        raise BenchError("no operation has ended in the time of a round")
                    results.add(part, row.name, system.name, round=number + 1, **conditions, **figures)
                    say(f"round {number + 1}, {row.name}, {system.name}: {summary(figures)}")


def in_turn(row: Row, systems: list[System], round_number: int) -> list[System]:
    """The systems that have the row. Another one begins in each round. So does another address, because a single
    client uses only the first, and would otherwise call the leader in all rounds or in none."""
    able = [system for system in systems if (system.name == "echo") == (row in CEILINGS)]
    able = [system for system in able if not (system.name == "etcd" and row.etcd_row)]
    return [replace(it, endpoints=rotated(it.endpoints, round_number)) for it in rotated(able, round_number)]


def rotated(items: list[T], steps: int) -> list[T]:
    first = steps % max(1, len(items))
    return items[first:] + items[:first]


def measure(row: Row, system: System) -> Record:
    settings, arguments = system.settings, row.arguments.split()
    arguments += ["--seconds", str(settings.seconds)]
    if "--value-size" not in arguments:
        arguments += ["--value-size", str(settings.value_bytes)]
    if row.name == "fsync":
        arguments += ["--dir", str(system.processes.data)]
    else:
        warmup = min(1, settings.seconds / 5)
        arguments += f"--clients {row.clients} --keys {KEYS} --no-fill --warmup {warmup}".split()
    before = system.processes.cpu_seconds()
    report = system.bench(*arguments)
    system.processes.check_running()
    # The processor time of servers includes the warm-up, that of the load generator does not.
    operations = max(1, report["operations"] + report.get("unmeasured_operations", 0))
    kinds: dict[str, list[float]] = {}
    for name, used in system.processes.cpu_seconds().items():
        kinds.setdefault(name.rpartition("-")[0], []).append((used - before[name]) * 1e6 / operations)
    cpu_us = {kind: sum(used) for kind, used in kinds.items()}
    cpu_us["client"] = (report.get("client_cpu_seconds") or 0) * 1e6 / max(1, report["operations"])
    return {
        "title": row.title,
        "clients": row.clients,
        "etcd_row": row.etcd_row or row.name,
        "seconds": settings.seconds,
        "value_bytes": settings.value_bytes,
        "ops_per_second": report["ops_per_second"],
        "p50_ms": report["latency_us"]["p50"] / 1000,
        "p99_ms": report["latency_us"]["p99"] / 1000,
        "errors": report["errors"],
        "cpu_us": {kind: round(used, 2) for kind, used in cpu_us.items()},
        "busiest_cpu_us": {kind: round(max(used), 2) for kind, used in kinds.items()},
    }


def summary(figures: Record) -> str:
    cpu = ", ".join(f"{kind} {used:.0f}" for kind, used in figures["cpu_us"].items())
    errors = f"; {figures['errors']} ERRORS" if figures["errors"] else ""
    return f"{figures['ops_per_second']:,.0f}/s, p50 {figures['p50_ms']:.2f} ms; µs each: {cpu}{errors}"
