"""The service at twice the capacity, and afterwards.

A write costs more as versions pile up, and one compaction can halve the rate for half a minute. So two new clusters
make the same number of writes after the same warm-up: one at its capacity, and the other under overload."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import accumulate

from processes import halves, on_processors
from results import Record, Results
from settings import Settings
from splits import KEYS, fix_ranges
from systems import System, started

PART = "overload"
# With smaller values the load generator and the gateway are the limit, not the nodes.
WORK = {"puts": "put --value-size 8KiB", "batches": "batch"}
CLIENTS = 256
# Shares of the overload's time. The capacity is measured for less, so that the overload has time for the same writes.
CAPACITY_SHARE = 2 / 3
WARMUP_SHARE = 2 / 9


def run(settings: Settings, results: Results) -> None:
    for name in [it for it in settings.systems if it in ("separate", "server")]:
        for work in settings.overload_work:
            with results.attempt(f"the overload of {name} by {work}"):
                overload(name, settings, work, results)


@contextmanager
def warm_cluster(name: str, settings: Settings, work: str) -> Iterator[System]:
    """The generator has processors of its own. Otherwise its further calls would take capacity from the servers."""
    of_generator, of_servers = halves()
    with on_processors(of_servers), started(name, settings) as system, on_processors(of_generator):
        # A split would change the capacity in the middle of the run.
        fix_ranges(system)
        bench(system, work, "--clients", CLIENTS, "--seconds", WARMUP_SHARE * settings.overload_seconds)
        yield system


def bench(system: System, work: str, *load: object) -> Record:
    return system.bench(*WORK[work].split(), "--keys", KEYS, *load)


def overload(name: str, settings: Settings, work: str, results: Results) -> None:
    seconds = settings.overload_seconds
    with warm_cluster(name, replace(settings, folder=settings.folder / "capacity"), work) as system:
        saturated = bench(system, work, "--clients", CLIENTS, "--seconds", CAPACITY_SHARE * seconds)
    capacity = saturated["ops_per_second"]
    with warm_cluster(name, settings, work) as system:
        report = bench(system, work, "--rate", max(1, round(2 * capacity)), "--seconds", seconds)
        after = bench(system, work, "--clients", CLIENTS, "--seconds", WARMUP_SHARE * seconds)["ops_per_second"]
    served = rate_until(saturated["operations"], report["ops_in_each_second"] or [report["ops_per_second"]])
    counts = report["open_loop"]
    sent_latency = counts.get("sent_latency_us") or report["latency_us"]
    for title, figure, unit in [
        ("the capacity", capacity, "a second"),
        ("served, of the capacity", percent(served, capacity), "%"),
        ("99th percentile of served calls", report["latency_us"]["p99"] / 1e6, "s"),
        ("the same without the wait in the generator", sent_latency["p99"] / 1e6, "s"),
        ("calls neither served nor refused", percent(counts["failed"], counts["offered"]), "%"),
        ("calls that the generator could not send", percent(counts["unsent"], counts["offered"]), "%"),
        ("rate afterwards, of the capacity", percent(after, capacity), "%"),
    ]:
        column = f"{work} for {seconds:g} s" + (", separate" if name == "separate" else "")
        results.add_figure(PART, f"{title}, {unit}", column, figure)


def rate_until(operations: int, each_second: list[float]) -> float:
    """The mean rate until so many operations had ended, or else of all seconds."""
    sums = list(accumulate(each_second))
    seconds = next((count for count, done in enumerate(sums, 1) if done >= operations), len(sums))
    return sums[seconds - 1] / seconds


def percent(part: float, whole: float) -> float:
    return 100 * part / max(1, whole)
