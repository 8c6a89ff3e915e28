"""Markdown tables of the medians of stored results, for the terminal."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Collection
from dataclasses import dataclass
from operator import itemgetter

import contention
import defaults
import etcd_api
import growth
import life
import nodes
import ranges
import replication
from rates import CEILINGS, ROWS
from results import Ratio, Record, Results, median
from settings import STORAGE_CONFIGURATIONS

COLUMNS = {"separate": "separate processes", "server": "three `server`"}
# The columns of the processor time: the system, and the kind of process.
KINDS = {
    "placement": ("separate", "placement"),
    "nodes": ("separate", "node"),
    "gateway": ("separate", "gateway"),
    "client": ("separate", "client"),
    "three `server`": ("server", "server"),
    "etcd": ("etcd", "etcd"),
    "client of etcd": ("etcd", "client"),
}
NOTHING = "-"


@dataclass(frozen=True)
class Comparison:
    """One row of the rates. Only systems that were measured are keys."""

    title: str
    clients: int
    rounds: dict[str, list[Record]]
    # Relative to etcd in the same run.
    ratios: dict[str, Ratio]


def comparisons(results: Results, part: str = "rates", columns: Collection[str] = COLUMNS) -> list[Comparison]:
    usual = [row.name for row in ROWS + etcd_api.ROWS + defaults.ROWS + ranges.ROWS]
    others = {"watch", etcd_api.WATCH.name, *(row.name for row in CEILINGS)}
    stored = [name for name in results.rows(part) if name not in others]
    found = []
    for name in sorted(stored, key=lambda name: usual.index(name) if name in usual else len(usual)):
        rounds = {system: results.rounds(name, system) for system in (*columns, "etcd")}
        rounds = {system: records for system, records in rounds.items() if records}
        if not rounds:
            continue
        ratios = {}
        for system in rounds.keys() & columns:
            last = rounds[system][-1]
            etcd = results.rounds(last["etcd_row"], "etcd", last["run"])
            if ratio := Ratio.of(rounds[system], etcd, itemgetter("ops_per_second")):
                ratios[system] = ratio
        last = next(iter(rounds.values()))[-1]
        found.append(Comparison(last["title"], last["clients"], rounds, ratios))
    return found


def table(head: list[str], rows: list[list[str]]) -> str:
    """Leaves out empty columns, and aligns the others, so that a terminal shows them well."""
    if not rows:
        return ""
    columns = [column for column in zip(head, *rows) if any(cell != NOTHING for cell in column[1:])]
    columns = [(column[0], "---", *column[1:]) for column in columns]
    padded = [[cell.ljust(max(map(len, column))) for cell in column] for column in columns]
    return "\n".join(f"| {' | '.join(line)} |" for line in zip(*padded))


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def ratio_text(ratio: float) -> str:
    """A loss is never rounded up to 1."""
    return number(min(ratio, 0.99) if ratio < 1 else ratio)


def with_spread(ratio: Ratio, emphasis: str = "") -> str:
    return f" ({emphasis}{ratio_text(ratio.median)}{emphasis}, {ratio_text(ratio.low)} to {ratio_text(ratio.high)})"


def rate(row: Comparison, system: str) -> str:
    rounds = row.rounds.get(system)
    if not rounds:
        return NOTHING
    text = f"{median(rounds, 'ops_per_second'):,.0f}"
    if system in row.ratios:
        ratio = row.ratios[system]
        text += with_spread(ratio, "**" if ratio.median < 1 else "")
    errors = sum(record["errors"] for record in rounds)
    return f"{text}, {errors:,} errors" if errors else text


def latency(rounds: list[Record] | None) -> str:
    return f"{number(median(rounds, 'p50_ms'))} and {number(median(rounds, 'p99_ms'))}" if rounds else NOTHING


def processor_time(row: Comparison, system: str, kind: str) -> str:
    rounds = row.rounds.get(system)
    return number(statistics.median(record["cpu_us"][kind] for record in rounds)) if rounds else NOTHING


def method(rows: list[Comparison]) -> str:
    def distinct(values: list[object]) -> str:
        return " or ".join(str(value) for value in dict.fromkeys(values) if value is not None)

    groups = [rounds for row in rows for rounds in row.rounds.values()]
    figures = {
        name: distinct([rounds[-1][name] for rounds in groups])
        for name in ("seconds", "value_bytes", "processors", "etcd_version")
    }
    text = (
        f"Medians of {distinct([len(rounds) for rounds in groups])} rounds of {figures['seconds']} s on "
        f"{figures['processors']} processors, with values of {figures['value_bytes']} bytes"
    )
    text += ", and with splits by load" if any(rounds[-1]["split_by_load"] for rounds in groups) else ""
    return f"{text}, beside etcd {figures['etcd_version']}." if figures["etcd_version"] else f"{text}."


def other_work(results: Results) -> str:
    rows = []
    watches = [latency(results.rounds("watch", system)) for system in (*COLUMNS, "etcd")]
    if any(cell != NOTHING for cell in watches):
        rows.append(["from a write's answer to its event, median and 99th percentile, ms", *watches])
    for title in results.rows("other"):
        groups = [results.rounds(title, system) for system in COLUMNS]
        cells = [f"{number(median(it, 'figure'))} {it[-1]['unit']}" if it else NOTHING for it in groups]
        rows.append([title, *cells, NOTHING])
    return table(["work", *COLUMNS.values(), "etcd"], rows)


def figure_rows(results: Results, part: str, columns: Collection[str]) -> list[list[str]]:
    def cell(rounds: list[Record]) -> str:
        return number(median(rounds, "figure")) if rounds else NOTHING

    return [[row, *(cell(results.rounds(row, it)) for it in columns)] for row in results.rows(part)]


def growth_section(results: Results) -> dict[str, str]:
    rows = figure_rows(results, growth.PART, growth.FACTORS)
    return {"Growth, with separate processes:": table(["size and work", *growth.FACTORS], rows)}


def storage(results: Results) -> str:
    rows = figure_rows(results, "storage", STORAGE_CONFIGURATIONS)
    rows.sort(key=lambda row: int(row[0].partition(" ")[0].replace(",", "")))
    return table(["work", *(f"`{name}`" for name in STORAGE_CONFIGURATIONS)], rows)


def queries_section(results: Results) -> dict[str, str]:
    def rows(columns: list[str]) -> list[list[str]]:
        groups = {title: [results.rounds(title, it) for it in columns] for title in results.rows("queries")}
        return [
            [title, *(number(median(it, "figure")) if it else NOTHING for it in rounds)]
            for title, rounds in groups.items()
            if any(rounds)
        ]

    measured = {record["system"] for record in results.records if record["part"] == "queries"}
    sizes = sorted(measured - {"puts"}, key=lambda size: (len(size), size))
    return {
        "Queries on one `server`, with JSON values of about 100 bytes:": table(["work", *sizes], rows(sizes)),
        "Puts of such values into that `server`:": table(["work", "figure"], rows(["puts"])),
    }


def replication_section(results: Results) -> dict[str, str]:
    rows = [[it, number(median(results.rounds(it, "server"), "figure"))] for it in results.rows(replication.PART)]
    caption = "Replication between two clusters of three `server`, each on half of the processors:"
    return {caption: table(["what", "result"], rows)}


def etcd_api_section(results: Results) -> dict[str, str]:
    rows, systems = comparisons(results, etcd_api.PART), ("etcd", *COLUMNS)
    cells = [[row.title, str(row.clients), *(rate(row, system) for system in systems)] for row in rows]
    delays = [latency(results.rounds(etcd_api.WATCH.name, system)) for system in systems]
    if any(cell != NOTHING for cell in delays):
        cells.append([f"{etcd_api.WATCH.title}, median and 99th percentile, ms", "1", *delays])
    caption = f"Through etcd's API, with one client for all systems. {method(rows)}\nOperations a second:"
    return {caption: table(["work", "clients", "etcd", *COLUMNS.values()], cells)}


def defaults_section(results: Results) -> dict[str, str]:
    rows, systems = comparisons(results, defaults.PART), ("etcd", *COLUMNS)
    cells = [[row.title, str(row.clients), *(rate(row, system) for system in systems)] for row in rows]
    caption = f"With the default settings of all systems. {method(rows)}\nOperations a second:"
    return {caption: table(["work", "clients", "etcd", *COLUMNS.values()], cells)}


def range_columns(results: Results) -> list[str]:
    """The numbers of ranges in the last run."""
    records = [record for record in results.records if record["part"] == ranges.PART and record["ranges"]]
    counts = {record["ranges"] for record in records if record["run"] == records[-1]["run"]}
    return [ranges.name_of(count) for count in sorted(counts)]


def growing(groups: list[list[Record]], figure: Callable[[Record], float]) -> list[str]:
    """The median of each group, and in brackets relative to that of the group before it in the same run."""
    cells = [number(statistics.median(map(figure, rounds))) if rounds else NOTHING for rounds in groups]
    for index, (before, rounds) in enumerate(zip(groups, groups[1:]), 1):
        if ratio := Ratio.of(rounds, before, figure):
            cells[index] += with_spread(ratio)
    for index, rounds in enumerate(groups):
        errors = sum(record["errors"] for record in rounds)
        cells[index] += f", {errors:,} errors" if errors else ""
    return cells


def ranges_markdown(results: Results) -> str:
    columns = range_columns(results)
    rows = comparisons(results, ranges.PART, columns)

    def cells(row: Comparison, figure: Callable[[Record], float]) -> list[str]:
        return growing([row.rounds.get(it, []) for it in columns], figure)

    rates = [[it.title, str(it.clients), rate(it, "etcd"), *cells(it, itemgetter("ops_per_second"))] for it in rows]
    times = [[it.title, str(it.clients), *cells(it, lambda record: record["cpu_us"]["node"])] for it in rows]
    busiest = []
    for row in nodes.ROWS:
        groups = [results.rounds(row.name, name) for name in nodes.FACTORS]
        for kind in ("node", "gateway", "placement") if any(groups) else ():
            busiest.append([row.title, kind, *growing(groups, lambda it, kind=kind: it["busiest_cpu_us"][kind])])
    return sections_text(
        {
            f"{method(rows)}\nOperations a second, and in brackets relative to the next smaller number of ranges:": (
                table(["work", "clients", "etcd", *columns], rates)
            ),
            "Processor time of all nodes for each operation, in µs:": table(["work", "clients", *columns], times),
            "Processor time of the busiest process of each kind for each operation, in µs. Three times the nodes have "
            "three times the gateways and clients:": table(["work", "process", *nodes.FACTORS], busiest),
            "Splits, failovers and idle ranges:": (
                table(["what", *COLUMNS.values()], figure_rows(results, ranges.FIGURES, COLUMNS))
            ),
        }
    )


def sections_text(sections: dict[str, str]) -> str:
    return "\n\n".join(f"{caption}\n\n{body}" for caption, body in sections.items() if body)


def markdown(results: Results) -> str:
    rows, systems = comparisons(results), ("etcd", *COLUMNS)
    head = ["work", "clients", "etcd", *COLUMNS.values()]
    rates = [[row.title, str(row.clients), *(rate(row, system) for system in systems)] for row in rows]
    latencies = [[row.title, str(row.clients), *(latency(row.rounds.get(it)) for it in systems)] for row in rows]
    times = [[row.title, str(row.clients), *(processor_time(row, *it) for it in KINDS.values())] for row in rows]
    ceilings = [(row.title, results.rounds(row.name, "echo")) for row in CEILINGS]
    ceilings_rows = [[title, number(median(rounds, "ops_per_second"))] for title, rounds in ceilings if rounds]
    counts = [[it, number(median(results.rounds(it, "dev"), "figure"))] for it in results.rows("instructions")]
    sections = {
        f"{method(rows)}\nOperations a second, and in brackets relative to etcd; losses are bold:": table(head, rates),
        "The ceilings of the machine:": table(["what", "a second"], ceilings_rows),
        "Median and 99th percentile of the latency, in ms:": table(head, latencies),
        "Processor time for each operation, in µs:": table(["work", "clients", *KINDS], times),
        **etcd_api_section(results),
        **defaults_section(results),
        "Other work:": other_work(results),
        "One `server` with each way to store data, and values of 100 bytes:": storage(results),
        **growth_section(results),
        **queries_section(results),
        **replication_section(results),
        "Instructions for each operation, with one replica:": table(["work", "instructions"], counts),
    }
    return sections_text(sections)


def contention_markdown(results: Results) -> str:
    """Only the last run, because the figures of different runs cannot be compared."""
    records = results.last_run(contention.PART)
    if not records:
        return ""
    last = records[-1]
    columns = sorted({(*it["column"], it["system"]) for it in records})
    lines = []
    for row in contention.ROWS:
        measured = [results.rounds(row.name, system, last["run"]) for _, _, system in columns]
        if any(measured):
            lines.append([row.title, str(row.clients), *(contention_cell(row, rounds) for rounds in measured)])
    return (
        f"Medians of {last['round']} rounds of {last['seconds']} s on {last['processors']} processors.\n"
        "Operations a second, and in brackets the lost attempts for each commit:\n\n"
        + table(["work", "clients", *(heading for _, heading, _ in columns)], lines)
    )


def contention_cell(row: contention.Row, rounds: list[Record]) -> str:
    if not rounds:
        return NOTHING
    operations, conflicts, errors = (sum(it[name] for it in rounds) for name in ("operations", "conflicts", "errors"))
    text = f"{median(rounds, 'ops_per_second'):,.0f}"
    if row.work == "queue":
        text = f"first {median(rounds, 'start_ops_per_second'):,.0f}, last {median(rounds, 'end_ops_per_second'):,.0f}"
    if row.work == "transfer" and row.clients > 1 and operations:
        text += f" ({number(conflicts / operations)})"
    return f"{text}, {errors:,} errors" if errors else text


def life_markdown(results: Results) -> str:
    """Only the last run, because its stages follow from each other."""
    records = results.last_run(life.PART)
    if not records:
        return ""
    last = records[-1]
    head = ["stage", "s", "MB/s", "processor, s", "p99 and longest, s", "failed", "written", "stalled, s", "MiB"]
    return (
        f"{last['keys']:,} keys with values of {last['value_bytes']:,} bytes ({number(last['data_bytes'] / 2**30)} "
        f"GiB), on {last['processors']} processors. Latencies and failed calls are the application's.\n"
        "*Written* is the most that one server wrote, relative to the data, and *MiB* the most memory of one:\n\n"
        + table(head, [life_row(it) for it in records])
    )


def life_row(stage: Record) -> list[str]:
    return [
        stage["row"],
        number(stage["seconds"]),
        number(stage["mb_per_second"]) if "mb_per_second" in stage else NOTHING,
        number(stage["cpu_seconds"]),
        f"{number(stage['p99_seconds'])} and {number(stage['longest_seconds'])}",
        str(stage["failed"]),
        number(max(sum(it.values()) for it in stage["written_bytes"].values()) / stage["data_bytes"]),
        number(stage["stalled_seconds"]),
        f"{stage['memory_bytes'] >> 20:,}",
    ]
