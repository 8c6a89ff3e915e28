"""The commands of deploy/bench.sh."""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack

import contention
import failover
import idle
import life
import many_ranges
import overload
import page
import replication
import scale
import splits
import storage
import tables
from further import bulk, defaults, etcd_api, growth, instructions, nodes, queries, ranges, rates
from results import Results
from settings import FURTHER_PARTS, BenchError, Settings, check_known, say

PARTS = {
    "scale": scale.run,
    "contention": contention.run,
    "failover": failover.run,
    "overload": overload.run,
    "idle": idle.run,
    "life": life.run,
    "rates": rates.run,
    "ranges": ranges.run,
    "nodes": nodes.run,
    "etcd-api": etcd_api.run,
    "defaults": defaults.run,
    "bulk": bulk.run,
    "instructions": instructions.run,
    "growth": growth.run,
    "queries": queries.run,
    "many-ranges": many_ranges.run,
    "storage": storage.run,
    "replication": replication.run,
}


def run(settings: Settings, results: Results) -> None:
    further = [*rates.usual_rows(settings), *rates.YCSB, *ranges.ROWS, *etcd_api.ROWS, etcd_api.WATCH, *defaults.ROWS]
    rows = [row.name for group in (scale.ROWS, contention.ROWS, further) for row in group]
    check_known("ROWS", settings.rows, [*rows, *failover.FAULTS])
    for part in settings.parts:
        PARTS[part](settings.of_further_parts() if part in FURTHER_PARTS else settings, results)
    print(tables.of_parts(results, settings.parts))
    say(f"every measurement is in {results.path}")


def serve(settings: Settings, results: Results) -> None:
    with ExitStack() as stack:
        systems = rates.start_all([it for it in settings.systems if it != "postgres"], settings, results, stack)
        for system in systems:
            pids = " ".join(f"{name}={process.pid}" for name, process in system.processes.running.items())
            print(f"{system.name}: --endpoints {','.join(system.endpoints)} --keys {splits.KEYS}; {pids}", flush=True)
        if systems:
            say("serving until Ctrl-C or SIGTERM")
            signal.pause()


def show(_: Settings, results: Results) -> None:
    print(tables.of_parts(results, PARTS))


def docs(_: Settings, results: Results) -> None:
    page.write(results)


def main() -> int:
    # The exception stops the servers on its way.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    try:
        settings = Settings.from_environment()
        results = Results(settings.folder)
        {"run": run, "page": run, "serve": serve, "show": show, "docs": docs}[sys.argv[1]](settings, results)
    except BenchError as error:
        say(str(error))
        return 2
    for failure in results.failures:
        say(f"FAILED: {failure}")
    return 1 if results.failures else 0


if __name__ == "__main__":
    sys.exit(main())
