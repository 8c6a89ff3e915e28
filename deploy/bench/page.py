"""Writes the tables of docs/reference/benchmarks.md and of the README, from the last run of each part."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path

import contention
import failover
import ranges
from postgres import Postgres
from results import Record, Results, median
from settings import REPOSITORY, BenchError, say
from tables import life_markdown, number, table

PAGE, README = REPOSITORY / "docs/reference/benchmarks.md", REPOSITORY / "README.md"
BEGIN, END = "<!-- `deploy/bench.sh docs` writes {} from here -->", "<!-- to here -->"
OURS, RIVALS, MANY = (ranges.name_of(1), ranges.name_of(50)), ("etcd", Postgres.name), ranges.name_of(10_000)
ROWS = {row.name: row for row in contention.ROWS}
README_ROWS = ("plain-get", "plain-put", "plain-batch", "plain-scan", "transfer-64", "transfer-1")
RATE_ROWS = (*README_ROWS, "hot-64", "hot-16", "hot-1", "queue")
LATENCY_ROWS = ("plain-get", "plain-put", "transfer-1", "hot-64")


class Contention:
    """The last run of the part `contention`."""

    def __init__(self, results: Results) -> None:
        self.records = results.last_run(contention.PART)
        if not all(self.rounds(row, system) for row in RATE_ROWS for system in OURS + RIVALS):
            raise BenchError(f"the last run in {results.path} lacks rows or systems; run `deploy/bench.sh page`")

    def rounds(self, row: str, system: str) -> list[Record]:
        return [it for it in self.records if (it["row"], it["system"]) == (row, system)]

    def rate(self, row: str, system: str) -> str:
        rounds = self.rounds(row, system)
        rate, errors = median(rounds, "ops_per_second"), sum(it["errors"] for it in rounds)
        best = max(median(self.rounds(row, it), "ops_per_second") for it in RIVALS)
        return bold_if(system not in RIVALS and rate < best, f"{rate:,.0f}") + (
            f", {errors:,} errors" if errors else ""
        )

    def latency(self, row: str, system: str) -> str:
        rounds = self.rounds(row, system)
        cells = []
        for figure in ("p50_ms", "p99_ms"):
            own, best = median(rounds, figure), min(median(self.rounds(row, it), figure) for it in RIVALS)
            cells.append(bold_if(system not in RIVALS and own > best, number(own)))
        return " and ".join(cells)

    def beside_rivals(self, rows: Iterable[str], cell: Callable[[str, str], str]) -> str:
        versions = {it["system"]: it["column"][1] for it in self.records}
        head = ["work", "clients", *(f"RangeDB, {it}" for it in OURS), *(versions[it] for it in RIVALS)]
        lines = [[ROWS[row].title, str(ROWS[row].clients), *(cell(row, it) for it in OURS + RIVALS)] for row in rows]
        return table(head, lines)

    def comparison(self) -> str:
        last = self.records[-1]
        text = f"Operations a second, as medians of {last['round']} rounds of {last['seconds']:g} s:\n\n"
        text += self.beside_rivals(RATE_ROWS, self.rate)
        if "p99_ms" in last:
            text += "\n\nMedian and 99th percentile of the latency, in ms, with all attempts of a transfer:\n\n"
            text += self.beside_rivals(LATENCY_ROWS, self.latency)
        return text

    def many_ranges(self) -> str:
        systems, lines = (*OURS, MANY), []
        for row in contention.MANY_RANGES_ROWS:
            if self.rounds(row, MANY):
                times = [number(median(self.rounds(row, it), "servers_cpu_us")) for it in systems]
                lines.append([ROWS[row].title, self.rate(row, MANY), *times])
        return table(["work", f"a second, {MANY}", *(f"µs, {it}" for it in systems)], lines)


def bold_if(is_loss: bool, text: str) -> str:
    return f"**{text}**" if is_loss else text


def failovers(results: Results) -> str:
    gaps = {what: results.rounds(failover.title(what), "server") for what in failover.FAULTS}
    lines = [[what, number(median(rounds, "figure"))] for what, rounds in gaps.items() if rounds]
    return table(["the server is", "longest time without a write, s"], lines)


def overload(results: Results) -> str:
    records = [it for it in results.last_run("other") if it["system"] == "server" and it["row"].startswith("batches ")]
    if not records:
        return ""
    work = records[0]["row"].partition(": ")[0]

    def line(title: str, is_share: bool = False) -> list[str]:
        rounds = results.rounds(f"{work}: {title}", "server")
        figure = median(rounds, "figure")
        return [title, bold_if(is_share and figure < 100, f"{number(figure)} {rounds[0]['unit']}")]

    lines = [
        line("served, of the capacity", is_share=True),
        line("99th percentile of served calls"),
        line("calls neither served nor refused"),
        line("rate afterwards, of the capacity", is_share=True),
    ]
    return table([work, "result"], lines)


def write(results: Results) -> None:
    rates = Contention(results)
    sections = {
        "the comparison": rates.comparison(),
        "many ranges": rates.many_ranges(),
        "the failovers": failovers(results),
        "the overload": overload(results),
        "the gigabytes": life_markdown(results),
    }
    replace_sections(PAGE, sections)
    replace_sections(README, {"the comparison": rates.beside_rivals(README_ROWS, rates.rate)})


def replace_sections(page: Path, sections: dict[str, str]) -> None:
    """A section without results loses its old figures, which belong to another run."""
    text = page.read_text()
    for name, body in sections.items():
        before, begin, rest = text.partition(BEGIN.format(name))
        _old, end, after = rest.partition(END)
        if not end:
            raise BenchError(f"{page} lacks the lines {BEGIN.format(name)} and {END}")
        if not body:
            say(f"there are no results for {name}")
        text = f"{before}{begin}\n\n{body or 'Not measured in this run.'}\n\n{END}{after}"
    page.write_text(text)
    say(f"wrote {page}")
