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
from results import Results
from settings import BenchError, Settings, check_known, say
from systems import started

PARTS = {
    "scale": scale.run,
    "contention": contention.run,
    "failover": failover.run,
    "overload": overload.run,
    "idle": idle.run,
    "life": life.run,
    "many-ranges": many_ranges.run,
    "storage": storage.run,
    "replication": replication.run,
}


def run(settings: Settings, results: Results) -> None:
    rows = [row.name for row in scale.ROWS] + [row.name for row in contention.ROWS]
    check_known("ROWS", settings.rows, [*rows, *failover.FAULTS])
    for part in settings.parts:
        PARTS[part](settings, results)
    show(settings, results)
    say(f"every measurement is in {results.path}")


def serve(settings: Settings, _: Results) -> None:
    with ExitStack() as stack:
        for name in [it for it in settings.systems if it != "postgres"]:
            system = stack.enter_context(started(name, settings))
            system.bench("get", "--keys", splits.KEYS, "--value-size", settings.value_bytes, "--seconds", 0.2)
            pids = " ".join(f"{name}={process.pid}" for name, process in system.processes.running.items())
            print(f"{name}: --endpoints {','.join(system.endpoints)} --keys {splits.KEYS}; {pids}", flush=True)
        say("serving until Ctrl-C or SIGTERM")
        signal.pause()


def show(settings: Settings, results: Results) -> None:
    print("\n\n".join(filter(None, (tables.of_part(results, part) for part in settings.parts))))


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
