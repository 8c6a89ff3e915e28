"""The commands of deploy/bench.sh."""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import bulk
import chart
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
import queries
import ranges
import rates
import replication
import storage
import tables
from results import Results
from settings import REPOSITORY, BenchError, Settings, check_known, say

PAGE = REPOSITORY / "docs/reference/benchmarks.md"
CHART = PAGE.with_suffix(".svg")
CHART_TEXT = "The rates of RangeDB relative to those of etcd, with gains and losses"
BEGIN, END = "<!-- `deploy/bench.sh docs` writes from here -->", "<!-- to here -->"
RANGES_CHART = PAGE.with_name("benchmarks-ranges.svg")
RANGES_CHART_TEXT = "The rates of RangeDB with one range and with many, relative to those of etcd"
RANGES_BEGIN = "<!-- `deploy/bench.sh docs` writes the figures of many ranges from here -->"
CONTENTION_BEGIN = "<!-- `deploy/bench.sh docs` writes the figures of contention from here -->"
LIFE_BEGIN = "<!-- `deploy/bench.sh docs` writes the life of a cluster from here -->"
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
    sections = [tables.markdown(results), tables.ranges_markdown(results), tables.contention_markdown(results)]
    print("\n\n".join(filter(None, [*sections, tables.life_markdown(results)])))


def docs(_: Settings, results: Results) -> None:
    """Leaves a section as it is if its rates were not measured beside etcd."""
    counts = tables.range_columns(results)
    # The fewest ranges, and as many of the largest numbers as the chart has colours for.
    counts = counts[:1] + counts[1:][1 - len(chart.COLOURS) :]
    rows, range_rows = tables.comparisons(results), tables.comparisons(results, ranges.PART, counts)
    if life_table := tables.life_markdown(results):
        replace_section(PAGE, LIFE_BEGIN, life_table)
    if any(results.rounds(row.name, "etcd") for row in contention.ROWS):
        replace_section(PAGE, CONTENTION_BEGIN, tables.contention_markdown(results))
    elif not life_table and not any(row.ratios for row in rows + range_rows):
        raise BenchError(f"{results.path} has no run beside etcd")
    if any(row.ratios for row in rows):
        CHART.write_text(chart.svg(rows, tables.COLUMNS))
        replace_section(PAGE, BEGIN, f"![{CHART_TEXT}]({CHART.name})\n\n{tables.markdown(results)}")
    if any(row.ratios for row in range_rows):
        RANGES_CHART.write_text(chart.svg(range_rows, {name: name for name in counts}))
        text = f"![{RANGES_CHART_TEXT}]({RANGES_CHART.name})\n\n{tables.ranges_markdown(results)}"
        replace_section(PAGE, RANGES_BEGIN, text)
        replace_section(REPOSITORY / "README.md", BEGIN, f"![{RANGES_CHART_TEXT}](docs/reference/{RANGES_CHART.name})")


def replace_section(page: Path, begin: str, text: str) -> None:
    before, _begin, rest = page.read_text().partition(begin)
    _old, end, after = rest.partition(END)
    if not end:
        raise BenchError(f"{page} lacks the lines {begin} and {END}")
    page.write_text(f"{before}{begin}\n\n{text}\n\n{END}{after}")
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
