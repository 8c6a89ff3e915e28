"""The commands of deploy/bench.sh."""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack

import bulk
import contention
import defaults
import etcd_api
import failover
import growth
import instructions
import life
import many_ranges
import nodes
import overload
import page
import queries
import ranges
import rates
import replication
import storage
import tables
from results import Results
from settings import BenchError, Settings, check_known, say

PARTS = {
    "rates": rates.run,
    "ranges": ranges.run,
    "contention": contention.run,
    "nodes": nodes.run,
    "failover": failover.run,
    "many-ranges": many_ranges.run,
    "etcd-api": etcd_api.run,
    "defaults": defaults.run,
    "bulk": bulk.run,
    "overload": overload.run,
    "instructions": instructions.run,
    "storage": storage.run,
    "growth": growth.run,
    "queries": queries.run,
    "replication": replication.run,
    "life": life.run,
}


def run(settings: Settings, results: Results) -> None:
    rows = [*rates.usual_rows(settings), *rates.YCSB, *ranges.ROWS, *etcd_api.ROWS, etcd_api.WATCH, *defaults.ROWS]
    check_known("ROWS", settings.rows, [row.name for row in rows] + [row.name for row in contention.ROWS])
    for part in settings.parts:
        PARTS[part](settings, results)
    show(settings, results)
    say(f"every measurement is in {results.path}")


def serve(settings: Settings, results: Results) -> None:
    with ExitStack() as stack:
        systems = rates.start_all(settings.systems, settings, results, stack)
        for system in systems:
            pids = " ".join(f"{name}={process.pid}" for name, process in system.processes.running.items())
            print(f"{system.name}: --endpoints {','.join(system.endpoints)} --keys {rates.KEYS}; {pids}", flush=True)
        if systems:
            say("serving until Ctrl-C or SIGTERM")
            signal.pause()


def show(_: Settings, results: Results) -> None:
    sections = [tables.markdown(results), tables.ranges_markdown(results), tables.contention_markdown(results)]
    print("\n\n".join(filter(None, [*sections, tables.life_markdown(results)])))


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
