"""The same keys and clients in more and more ranges, beside etcd, in alternating rounds.

Each number of ranges has a cluster of separate processes. All run all the time, and one is measured at a time."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace

import splits
from contention import PORT_DISTANCE
from results import Record, Results
from settings import Settings, say
from splits import KEYS, name_of
from systems import System, started

from further import rates
from further.rates import Row

PART = "ranges"
ROWS = [
    Row("ranges-put-1", "put", 1, "put"),
    Row("ranges-put-64", "put", 64, "put"),
    Row("ranges-put-stream-64", "put, stream", 64, "put --api stream", "ranges-put-64"),
    Row("ranges-get-64", "get", 64, "get"),
    Row("ranges-get-stream-64", "get, stream", 64, "get --api stream", "ranges-get-64"),
    Row("ranges-update-64", "read, then write if unchanged", 64, "update"),
    Row("ranges-batch-64", "batch of 10 puts", 64, "batch"),
    Row("ranges-scan-64", "scan of 100 keys", 64, "scan"),
]


def run(settings: Settings, results: Results) -> None:
    settings, counts = replace(settings, split_by_load=False), {name_of(it): it for it in settings.ranges}

    def checked_count(system: System) -> Record:
        if system.name in counts:
            splits.check_count(system, counts[system.name])
        return {"ranges": counts.get(system.name)}

    with ExitStack() as stack:
        systems = start_all(settings, results, stack)
        rates.measure_rounds(PART, rates.selected(ROWS, settings), systems, settings, results, checked_count)


def start_all(settings: Settings, results: Results, stack: ExitStack) -> list[System]:
    systems = []
    for index, count in enumerate(settings.ranges):
        say(f"starting {name_of(count)}")
        offset = settings.port_offset + index * PORT_DISTANCE
        own = replace(settings, folder=settings.folder / f"ranges-{count}", port_offset=offset)
        with results.attempt(f"the start of {name_of(count)}"), ExitStack() as one:
            system = one.enter_context(started("separate", own))
            splits.fix_ranges(system)
            rates.fill(system)
            rate = splits.split(system, count, KEYS)
            if count == max(settings.ranges) > 1:
                results.add_figure(PART, "splits a second", name_of(count), rate)
            systems.append(replace(system, name=name_of(count)))
            stack.push(one.pop_all())
    for system in systems:
        splits.wait_until_even(system)
    return systems + rates.start_all([name for name in settings.systems if name == "etcd"], settings, results, stack)
