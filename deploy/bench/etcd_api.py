"""The rates of etcd's API on RangeDB and on etcd, with one client for both, in alternating rounds."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace

import rates
from processes import processors
from rates import Row
from results import Results
from settings import BenchError, Settings, say
from systems import System, etcd_version, started

PART = "etcd-api"
WORK = [
    ("put", "put", "put"),
    ("get", "get", "get"),
    ("update", "get, then compare and put", "update"),
    ("list", "list of 500 keys", "scan --scan-keys 500"),
]
ROWS = [Row(f"etcd-{name}-{count}", title, count, arguments) for name, title, arguments in WORK for count in (1, 256)]
WATCH = Row("etcd-watch", "from a write's answer to its event", 1, "watch")


def run(settings: Settings, results: Results) -> None:
    # Fewer and shorter rounds than those of the native rates: by default three of one second.
    settings = replace(settings, rounds=(settings.rounds + 1) // 2, seconds=round(settings.seconds / 3, 2))
    rows = [row for row in (*ROWS, WATCH) if row.name in settings.rows] or [*ROWS, WATCH]
    with ExitStack() as stack:
        systems = start_all(settings, results, stack)
        version = etcd_version(settings) if any(system.name == "etcd" for system in systems) else None
        conditions = {"processors": processors(), "etcd_version": version, "split_by_load": settings.split_by_load}
        for number in range(settings.rounds):
            for row in rows:
                for system in rates.in_turn(row, systems, number):
                    with results.attempt(f"{row.name} of {system.name}"):
                        rates.wait_until_quiet(systems)
                        figures = rates.measure(row, system)
                        if not figures["ops_per_second"]:
                            raise BenchError("no operation has ended in the time of a round")
                        results.add(PART, row.name, system.name, round=number + 1, **conditions, **figures)
                        say(f"round {number + 1}, {row.name}, {system.name}: {rates.summary(figures)}")


def start_all(settings: Settings, results: Results, stack: ExitStack) -> list[System]:
    systems = []
    for name in settings.systems:
        say(f"starting {name}")
        with results.attempt(f"the start of {name}"):
            system = stack.enter_context(started(name, settings, has_etcd_port=True))
            if name != "etcd":
                rates.fix_ranges(system)
                system = system.through_etcd_port()
            rates.fill(system)
            systems.append(system)
    return systems
