"""The time until all ranges take writes again, after the `server` with placement's leader is killed or paused."""

import time
from dataclasses import replace

import splits
from processes import Processes
from results import Results
from settings import BenchError, Settings, say
from systems import FOUNDERS, System, server_addresses, started, wait_until_ready

PART = "failover"
RANGES = [50, 10_000]
ROUNDS = 3
# Before and after a fault, so many ranges get a write every second, until placement has moved their leaders to its own.
WRITTEN_RANGES = 50
PACKING_SECONDS_MAX = 60
WRITES_IN_FLIGHT = 256


FAULTS = {"killed": Processes.killed, "paused": Processes.paused}


def run(settings: Settings, results: Results) -> None:
    for count in settings.ranges or RANGES:
        own = replace(settings, folder=settings.folder / f"{PART}-{count}")
        with results.attempt(f"the failovers of {splits.name_of(count)}"), started("server", own) as system:
            splits.fix_ranges(system)
            splits.split(system, count, count)
            for fault in [it for it in FAULTS if it in settings.rows] or FAULTS:
                for _ in range(settings.rounds or ROUNDS):
                    for title, figure in fail_over(system, count, fault).items():
                        results.add_figure(PART, title, f"{fault}, {splits.name_of(count)}", figure)


def fail_over(system: System, count: int, fault: str) -> dict[str, float]:
    # Among few ranges, the written ones make the servers uneven on purpose.
    if count > 20 * WRITTEN_RANGES:
        splits.wait_until_even(system)
    usual_seconds, packed_before = write(system, count), write_until_packed(system, count)
    name, starts = placement_leader(system)
    addresses = {it: server_addresses(system.settings, it) for it in FOUNDERS}
    survivors = replace(system, endpoints=[addresses[it].client for it in FOUNDERS if it != name])
    began = time.monotonic()
    with FAULTS[fault](system.processes, name):
        write(survivors, count)
        seconds = time.monotonic() - began
        packed_after = write_until_packed(survivors, count)
    wait_until_ready(system.processes, [it.http for it in addresses.values()])
    return {
        "until every range has taken a write, s": seconds,
        "the same without a fault, s": usual_seconds,
        "ranges that the server led": len(starts),
        "written ranges that are led beside placement's leader before, %": packed_before,
        "the same afterwards, %": packed_after,
    }


def placement_leader(system: System) -> tuple[str, set[str]]:
    """Its server, and the first keys of the ranges that this one leads."""
    members = system.cli("admin", "cluster", "status")["placement"]
    address = next(it["address"] for it in members if it["role"] == "leader")
    node_id = next(it["node_id"] for it in splits.nodes(system) if it["address"] == address)
    ranges = system.cli("admin", "ranges", "list")["items"]
    name = next(it for it in FOUNDERS if server_addresses(system.settings, it).peer == address)
    return name, {it["start"] or splits.key(0) for it in ranges if it["leader_node_id"] == node_id}


def write_until_packed(system: System, count: int) -> float:
    """Returns the percentage of the written ranges whose leader is beside placement's."""
    written, began = {splits.key(it) for it in range(min(count, WRITTEN_RANGES))}, time.monotonic()
    while True:
        # Listing thousands of ranges every second would be no light use.
        for _ in range(3):
            write(system, len(written))
            time.sleep(1)
        packed, seconds = written & placement_leader(system)[1], time.monotonic() - began
        if packed == written or seconds >= min(PACKING_SECONDS_MAX, system.settings.settle_seconds_max):
            say(f"{len(packed)} of {len(written)} leaders are beside placement's after {seconds:.0f} s")
            return 100 * len(packed) / len(written)


def write(system: System, count: int) -> float:
    """Puts a key into each of the first ranges with the Rust client, which retries. Returns the seconds."""
    path, began = system.processes.data / "written.tsv", time.monotonic()
    path.write_text("".join(f"{splits.key(number)}\t{began}\n" for number in range(count)))
    report = system.cli("import", path, "--format", "tsv", "--header", "no", "--in-flight", WRITES_IN_FLIGHT)
    if report["records"] != count:
        raise BenchError(f"not all of {count:,} keys were written: {report}")
    return time.monotonic() - began
