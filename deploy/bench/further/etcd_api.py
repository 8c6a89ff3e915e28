"""The rates of etcd's API on RangeDB and on etcd, with one client for both, in alternating rounds."""

from __future__ import annotations

from contextlib import ExitStack

import splits
from results import Results
from settings import Settings, say
from systems import System, started

from further import rates
from further.rates import Row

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
    with ExitStack() as stack:
        systems = start_all(settings.systems, settings, results, stack)
        rates.measure_rounds(PART, rates.selected([*ROWS, WATCH], settings), systems, settings, results)


def start_all(names: list[str], settings: Settings, results: Results, stack: ExitStack) -> list[System]:
    systems = []
    for name in names:
        say(f"starting {name}")
        with results.attempt(f"the start of {name}"):
            system = stack.enter_context(started(name, settings, has_etcd_port=True))
            if name != "etcd":
                if settings.is_tuned:
                    splits.fix_ranges(system, system.settings.split_by_load)
                system = system.through_etcd_port()
            rates.fill(system)
            systems.append(system)
    return systems
