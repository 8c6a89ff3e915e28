"""The service at twice the capacity, and afterwards. Each kind of work has a new cluster."""

from __future__ import annotations

from processes import halves, on_processors
from results import Record, Results
from settings import Settings
from splits import KEYS, fix_ranges
from systems import System, started

PART = "overload"
# With smaller values the load generator and the gateway are the limit, not the nodes.
PUTS = "put --value-size 8KiB"
ETCD_PUTS = "etcd's puts"
WORK = {"puts": PUTS, "batches": "batch", ETCD_PUTS: PUTS}
CLIENTS = 256


def run(settings: Settings, results: Results) -> None:
    """The generator has processors of its own. Otherwise its further calls would take capacity from the servers."""
    of_generator, of_servers = halves()
    for name in settings.rangedb_systems * settings.bulk_rounds:
        for chosen in settings.overload_work:
            is_etcd = chosen == "etcd"
            work = ETCD_PUTS if is_etcd else chosen
            with (
                results.attempt(f"the overload of {name} by {work}"),
                on_processors(of_servers),
                started(name, settings, is_etcd) as system,
                on_processors(of_generator),
            ):
                # A split would change the capacity in the middle of the run.
                fix_ranges(system, system.settings.split_by_load)
                system.cli("admin", "config", "set", "range_split_size", "8GiB")
                overload(system.through_etcd_port() if is_etcd else system, work, results)


def overload(system: System, work: str, results: Results) -> None:
    """The phases follow each other without a pause, so that each has the compactions of the one before."""
    seconds = system.settings.overload_seconds

    def bench(*load: object) -> Record:
        return system.bench(*WORK[work].split(), "--keys", KEYS, *load)

    # The warm-up fills the engine: an empty one is faster than it can stay.
    capacity = bench("--clients", CLIENTS, "--warmup", seconds / 3, "--seconds", seconds / 3)["ops_per_second"]
    report = bench("--rate", max(1, round(2 * capacity)), "--seconds", seconds)
    after = bench("--clients", CLIENTS, "--seconds", seconds / 3)["ops_per_second"]
    counts = report["open_loop"]
    sent_latency = counts.get("sent_latency_us") or report["latency_us"]
    for title, figure, unit in [
        ("the capacity", capacity, "a second"),
        ("served, of the capacity", percent(report["ops_per_second"], capacity), "%"),
        ("99th percentile of served calls", report["latency_us"]["p99"] / 1e6, "s"),
        ("the same without the wait in the generator", sent_latency["p99"] / 1e6, "s"),
        ("calls neither served nor refused", percent(counts["failed"], counts["offered"]), "%"),
        ("calls that the generator could not send", percent(counts["unsent"], counts["offered"]), "%"),
        ("rate afterwards, of the capacity", percent(after, capacity), "%"),
    ]:
        column = f"{work} for {seconds:g} s" + (", separate" if system.name == "separate" else "")
        results.add_figure(PART, f"{title}, {unit}", column, figure)


def percent(part: float, whole: float) -> float:
    return 100 * part / max(1, whole)
