"""The same work at one size and at ten times that size: clients, watches, versions of a key, and ranges.

Each of them has a new cluster of separate processes. The part `storage` does the same for the number of keys."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from many_ranges import idle_processors
from results import Record, Results
from settings import BenchError, Settings, say
from splits import KEYS, fix_ranges, split
from systems import System, started, wait_until_quiet

from further.rates import fill

Figures = Iterator[tuple[str, float]]

PART = "growth"
FACTORS = {"at that size": 1, "at ten times": 10}
# Behind the other keys, so that the last range has all of these keys.
ONE_RANGE_PREFIX = "/one/"


def run(settings: Settings, results: Results) -> None:
    for name in settings.growth:
        size, measure = DIMENSIONS[name]
        with results.attempt(f"the growth of {name}"), started("separate", settings) as system:
            fix_ranges(system, system.settings.split_by_load)
            fill(system)
            for column, factor in FACTORS.items():
                for title, figure in measure(system, size * factor):
                    results.add(PART, f"{size:,} {name}: {title}", column, figure=figure)
                    say(f"{size * factor:,} {name}: {title}: {figure:,.2f}")


def load(system: System, work: str, *flags: object) -> Record:
    """The report of the round with the median rate."""
    reports = []
    for _ in range(system.settings.rounds):
        wait_until_quiet([system])
        reports.append(system.bench(work, "--no-fill", "--seconds", system.settings.seconds, *flags))
    return sorted(reports, key=lambda report: report["ops_per_second"])[len(reports) // 2]


def rate(system: System, work: str, *flags: object) -> float:
    report = load(system, work, *flags)
    if report["errors"]:
        raise BenchError(f"`bench {work} {' '.join(map(str, flags))}` had {report['errors']} errors")
    return float(report["ops_per_second"])


def rate_and_errors(what: str, report: Record) -> Figures:
    """For so many clients that a gateway may refuse some calls."""
    yield f"{what} a second", report["ops_per_second"]
    yield f"{what} refused or failed, %", 100 * report["errors"] / (report["errors"] + report["operations"])


def resident_mb(system: System, kind: str) -> float:
    """The most that a process of this kind has."""
    names = [name for name in system.processes.running if name.startswith(kind)]
    return max(system.processes.memory_bytes(name, "VmRSS") for name in names) / 1e6


def clients(system: System, count: int) -> Figures:
    flags = ("--keys", KEYS, "--clients", count, "--channels", count // 10)
    yield from rate_and_errors("gets", load(system, "get", *flags))
    yield from rate_and_errors("puts", load(system, "put", *flags))
    yield "memory of the gateway, MB", resident_mb(system, "gateway")


def watches(system: System, count: int) -> Figures:
    """Each watch has a key and a writer of its own."""
    # A connection carries 1,024 calls, and a client has two.
    flags = ("--clients", count, "--channels", 16, "--warmup", 2)
    yield from rate_and_errors("watched puts", load(system, "watch", *flags))
    yield "memory of the gateway, MB", resident_mb(system, "gateway")


def versions(system: System, count: int) -> Figures:
    """The first of 100 keys gets at least so many versions."""
    prefix = ("--prefix", f"/versions-{count}/")
    system.bench("get", *prefix, "--keys", 100, "--seconds", 0.5, "--warmup", 0.1)
    written = 0
    while written < count:
        report = system.bench("put", *prefix, "--keys", 1, "--api", "stream", "--seconds", 0.5, "--warmup", 0.01)
        written += report["operations"] + report["unmeasured_operations"]
    yield "gets of that key, a second", rate(system, "get", *prefix, "--keys", 1)
    yield "scans of 100 keys with it, a second", rate(system, "scan", *prefix, "--keys", 100)


def ranges(system: System, count: int) -> Figures:
    yield "splits a second", split(system, count, KEYS)
    yield "processors in use when idle", idle_processors(system)
    yield "memory of a node, MB", resident_mb(system, "node")
    yield "puts into one of them, a second", rate(system, "put", "--prefix", ONE_RANGE_PREFIX)
    yield "gets from all, a second", rate(system, "get", "--keys", KEYS)
    yield "puts into all, a second", rate(system, "put", "--keys", KEYS)


# The smaller size, and what is measured at a size.
DIMENSIONS: dict[str, tuple[int, Callable[[System, int], Figures]]] = {
    "clients": (500, clients),
    "watches": (500, watches),
    "versions": (20_000, versions),
    "ranges": (1_000, ranges),
}
