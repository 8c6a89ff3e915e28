"""The commands of deploy/bench.sh."""

import signal
import sys

import contention
import failover
import idle
import languages
import large
import life
import many_ranges
import overload
import page
import scale
import tables
from results import Results
from settings import BenchError, Settings, check_known, say

PARTS = {
    "scale": scale.run,
    "large": large.run,
    "contention": contention.run,
    "clients": languages.run,
    "failover": failover.run,
    "overload": overload.run,
    "idle": idle.run,
    "life": life.run,
    "many-ranges": many_ranges.run,
}


def run(settings: Settings, results: Results) -> None:
    rows = [row.name for group in (scale.ROWS, contention.ROWS) for row in group]
    check_known("ROWS", settings.rows, [*rows, *failover.FAULTS, *dict.fromkeys(large.WORKS + languages.WORKS)])
    for part in settings.parts:
        PARTS[part](settings, results)
    print(tables.of_parts(results, settings.parts))
    say(f"every measurement is in {results.path}")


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
        {"run": run, "page": run, "show": show, "docs": docs}[sys.argv[1]](settings, results)
    except BenchError as error:
        say(str(error))
        return 2
    for failure in results.failures:
        say(f"FAILED: {failure}")
    return 1 if results.failures else 0


if __name__ == "__main__":
    sys.exit(main())
