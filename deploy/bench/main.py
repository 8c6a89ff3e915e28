"""The commands of deploy/bench.sh."""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import bulk
import chart
import etcd_api
import growth
import instructions
import queries
import rates
import replication
import storage
import tables
from results import Results
from settings import REPOSITORY, BenchError, Settings, say

PAGE = REPOSITORY / "docs/benchmarks.md"
CHART = PAGE.with_suffix(".svg")
CHART_TEXT = "The rates of RangeDB relative to those of etcd, with gains and losses"
BEGIN, END = "<!-- `deploy/bench.sh docs` writes from here -->", "<!-- to here -->"
PARTS = {
    "rates": rates.run,
    "etcd-api": etcd_api.run,
    "bulk": bulk.run,
    "overload": bulk.run_overload,
    "instructions": instructions.run,
    "storage": storage.run,
    "growth": growth.run,
    "queries": queries.run,
    "replication": replication.run,
}


def run(settings: Settings, results: Results) -> None:
    for part in settings.parts:
        PARTS[part](settings, results)
    show(settings, results)
    say(f"every measurement is in {results.path}; `deploy/bench.sh docs` writes the tables to {PAGE.name}")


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
    print(tables.markdown(results))


def docs(_: Settings, results: Results) -> None:
    rows = tables.comparisons(results)
    if not any(row.ratios for row in rows):
        raise BenchError(f"{results.path} has no run beside etcd")
    CHART.write_text(chart.svg(rows))
    replace_section(PAGE, f"![{CHART_TEXT}]({CHART.name})\n\n{tables.markdown(results)}")
    replace_section(REPOSITORY / "README.md", f"![{CHART_TEXT}](docs/{CHART.name})")


def replace_section(page: Path, text: str) -> None:
    before, _begin, rest = page.read_text().partition(BEGIN)
    _old, end, after = rest.partition(END)
    if not end:
        raise BenchError(f"{page} lacks the lines {BEGIN} and {END}")
    page.write_text(f"{before}{BEGIN}\n\n{text}\n\n{END}{after}")
    say(f"wrote {page}")


def main() -> int:
    # The exception stops the servers on its way.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    try:
        settings = Settings.from_environment()
        results = Results(settings.folder)
        {"run": run, "serve": serve, "show": show, "docs": docs}[sys.argv[1]](settings, results)
    except BenchError as error:
        say(str(error))
        return 2
    for failure in results.failures:
        say(f"FAILED: {failure}")
    return 1 if results.failures else 0


if __name__ == "__main__":
    sys.exit(main())
