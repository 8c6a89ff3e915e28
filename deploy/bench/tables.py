"""Markdown tables of stored results. A part without results has an empty one."""

import math
from collections.abc import Callable, Iterable

import contention
import languages
import large
import life
import scale
import splits
from postgres import Postgres
from programs import LANGUAGES
from results import Record, Results, median, select, uncertainty

NOTHING = "-"
ROWS = {row.name: row for row in contention.ROWS}
MAIN_ROWS = ("plain-get", "plain-put", "plain-batch", "plain-scan", "transfer-64", "transfer-1")
RATE_ROWS = (*MAIN_ROWS, "hot-64", "hot-16", "hot-1", "queue")
LATENCY_ROWS = ("plain-get", "plain-put", "transfer-1", "hot-64")
# Rows of the part `large`, with titles that need no further explanation.
README_ROWS = {
    "get-uniform": "get a key",
    "put-uniform": "put a key",
    "batch-uniform": "put ten keys atomically",
    "scan-uniform": "scan 100 neighbouring keys",
    "transfer-uniform": "read and write two keys in a transaction",
    "transfer-zipfian": "the same, with frequent conflicts on hot keys",
    large.IMPORT: "import a sorted file (keys a second)",
}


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


def rate_text(rate: float, errors: int) -> str:
    return f"{rate:,.0f}, {errors:,} errors" if errors else f"{rate:,.0f}"


def with_captions(tables: dict[str, str]) -> str:
    return "\n\n".join(f"{caption}\n\n{body}" for caption, body in tables.items() if body)


def of_parts(results: Results, parts: Iterable[str]) -> str:
    return with_captions({f"## {part}": of_part(results, part) for part in parts})


def of_part(results: Results, part: str) -> str:
    if part == contention.PART:
        return Comparison(results).markdown()
    if part == large.PART:
        return LargeTables(results).markdown()
    if part == languages.PART:
        return ClientTables(results).markdown()
    if part == scale.PART:
        return with_captions({"Operations a second:": scale_rates(results), "In detail:": scale_costs(results)})
    return life_markdown(results) if part == life.PART else medians(results.last_run(part))


def medians(records: list[Record]) -> str:
    rows, columns = (list(dict.fromkeys(it[name] for it in records)) for name in ("row", "system"))

    def cell(rounds: list[Record]) -> str:
        return number(median(rounds, "figure")) if rounds else NOTHING

    return table(["what", *columns], [[row, *(cell(select(records, row, it)) for it in columns)] for row in rows])


def last_scale_runs(results: Results) -> dict[str, dict[int, Record]]:
    """For each workload and size, the record of the last run of that workload."""
    runs = {}
    for work in scale.ROWS:
        if found := [it for it in results.records if (it["part"], it["row"]) == (scale.PART, work.name)]:
            last = [it for it in found if it["run"] == found[-1]["run"]]
            last.sort(key=lambda it: it["servers"])
            runs[work.title] = {it["servers"]: it for it in last}
    return runs


def scale_rates(results: Results) -> str:
    def cell(by_size: dict[int, Record], size: int) -> str:
        if size not in by_size:
            return NOTHING
        record = by_size[size]
        factor = f" ({record['factor']:.2f} ×)" if "factor" in record else ""
        return rate_text(record["ops_per_second"], record["errors"]) + factor

    runs = last_scale_runs(results)
    sizes = sorted({size for it in runs.values() for size in it})
    lines = [[title, *(cell(by_size, it) for it in sizes)] for title, by_size in runs.items()]
    return table(["work", *(f"{it} servers" for it in sizes)], lines)


def scale_costs(results: Results) -> str:
    def cells(it: Record) -> list[str]:
        costs = it["servers_cpu_us"], it["client_frames"] + it["peer_frames"], it["syncs"], it["wakeups"]
        return [
            f"{len(it['busy_servers'])} of {it['servers']}",
            str(len(it["groups"])) if "groups" in it else NOTHING,
            str(len(it["ranges"])),
            "no" if it["settled_seconds"] is None else f"{it['settled_seconds']:.0f}",
            str(it["clients"]),
            f"{min(it['uses'])} to {max(it['uses'])}",
            *map(number, costs),
        ]

    head = ["work", "busy servers", "groups", "ranges", "settled, s", "clients", "use, %"]
    head += ["µs", "frames", "syncs", "wake-ups"]
    runs = last_scale_runs(results)
    return table(head, [[title, *cells(it)] for title, sizes in runs.items() for it in sizes.values()])


class Comparison:
    """Only the last run of the part `contention`, because the figures of different runs cannot be compared."""

    def __init__(self, results: Results) -> None:
        self.records = results.last_run(contention.PART)
        headings = {it["system"]: it.get("heading", it["system"]) for it in self.records}
        self.headings = {it: headings[it] for it in contention.SYSTEMS if it in headings}

    def is_complete(self) -> bool:
        return all(select(self.records, row, system) for row in RATE_ROWS for system in contention.SYSTEMS)

    def of_etcd(self, own: Record, figure: str) -> float:
        """Of the same row. Without such a figure, every comparison with the result is false."""
        rounds = select(self.records, own["row"], "etcd")
        return median(rounds, figure) if rounds else math.nan

    def rate(self, rounds: list[Record]) -> str:
        rate = median(rounds, "ops_per_second")
        is_loss = self.of_etcd(rounds[0], "ops_per_second") > rate
        return bold_if(is_loss, rate_text(rate, sum(it["errors"] for it in rounds)))

    def latency(self, rounds: list[Record]) -> str:
        def cell(figure: str) -> str:
            own = median(rounds, figure)
            return bold_if(self.of_etcd(rounds[0], figure) < own, number(own))

        return f"{cell('p50_ms')} and {cell('p99_ms')}"

    def processor_time(self, rounds: list[Record]) -> str:
        return number(median(rounds, "servers_cpu_us"))

    def table(self, rows: Iterable[str], cell: Callable[[list[Record]], str], shows_rounds: bool = False) -> str:
        lines = []
        for row in rows:
            groups = [select(self.records, row, it) for it in self.headings]
            if count := max(map(len, groups), default=0):
                error = uncertainty([it for rounds in groups for it in rounds])
                last = f"{count}, ± {100 * error:.0f} %" if shows_rounds and count > 1 else NOTHING
                cells = [cell(it) if it else NOTHING for it in groups]
                lines.append([ROWS[row].title, str(ROWS[row].clients), *cells, last])
        return table(["work", "clients", *self.headings.values(), "rounds"], lines)

    def markdown(self) -> str:
        if not self.records:
            return ""
        rates = f"Operations a second, as medians of rounds of {self.records[-1]['seconds']:g} s"
        latencies = "Median and 99th percentile of the latency, in ms, with all attempts of a transfer:"
        return with_captions(
            {
                f"{rates}, and the standard error of their ratios:": self.table(RATE_ROWS, self.rate, True),
                latencies: self.table(LATENCY_ROWS, self.latency),
                "Processor time of all servers for an operation, in µs:": self.table(MAIN_ROWS, self.processor_time),
            }
        )


class LargeTables:
    """The last run of each system in the part `large`, so that one can be repeated after a failure. Systems that were
    last measured with other sizes than the latest one are left out."""

    def __init__(self, results: Results) -> None:
        runs = {it: results.last_run(large.PART, it) for it in large.SYSTEMS}
        self.sizes = {name: it[name] for it in results.last_run(large.PART)[-1:] for name in large.SIZES}
        self.runs = {system: run for system, run in runs.items() if run and self.sizes.items() <= run[0].items()}
        self.headings = [run[0]["heading"] for run in self.runs.values()]

    def rounds(self, row: str, system: str) -> list[Record]:
        return select(self.runs.get(system, []), row, system)

    def is_complete(self) -> bool:
        return all(self.rounds(row, system) for row in [*large.ROWS, large.CHECK] for system in large.SYSTEMS)

    def median(self, row: str, system: str, figure: str) -> float:
        """Without such a figure, every comparison with the result is false."""
        return median(rounds, figure) if (rounds := self.rounds(row, system)) else math.nan

    def rate(self, row: str, system: str) -> str:
        rate, used = (self.median(row, system, it) for it in ("ops_per_second", "servers_cpu_us"))
        rivals = large.SYSTEMS if system == "server" else ()
        is_slower = any(self.median(row, it, "ops_per_second") > rate for it in rivals)
        is_dearer = any(self.median(row, it, "servers_cpu_us") < used for it in rivals)
        return f"{bold_if(is_slower, f'{rate:,.0f}')} ({bold_if(is_dearer, number(used))} µs)"

    def ratio(self, row: str) -> str:
        own, other = (self.median(row, it, "ops_per_second") for it in ("server", "postgres"))
        return NOTHING if math.isnan(own + other) else f"{own / max(1, other):.2f} ×"

    def details(self, row: str, system: str) -> str:
        rates = sorted({round(it["ops_per_second"]) for it in self.rounds(row, system)})
        spread = f"{rates[0]:,} to {rates[-1]:,}" if len(rates) > 1 else f"{rates[0]:,}"
        return f"{spread} ({number(self.median(row, system, 'cpu_us'))} µs)"

    def lines(self, cell: Callable[[str, str], str]) -> dict[str, list[str]]:
        cells = {row: [cell(row, it) if self.rounds(row, it) else NOTHING for it in self.runs] for row in large.ROWS}
        return {row: [large.ROWS[row], *line] for row, line in cells.items() if set(line) - {NOTHING}}

    def rates(self) -> str:
        if not self.runs:
            return ""
        corner = f"{self.sizes['callers']} callers on {self.sizes['keys']:,} keys"
        lines = [[*line, self.ratio(row)] for row, line in self.lines(self.rate).items()]
        return table([corner, *self.headings, "RangeDB / PostgreSQL"], lines)

    def headline(self) -> str:
        """The table of the README. The results must be complete."""
        lines = []
        for row, title in README_ROWS.items():
            rates = {it: self.median(row, it, "ops_per_second") for it in self.runs}
            ratio = f"**{self.ratio(row)}, slower**" if rates["server"] < rates["postgres"] else self.ratio(row)
            lines.append([title, *(f"{it:,.0f}" for it in rates.values()), ratio])
        caption = "Operations a second of {callers} callers, on {keys:,} keys with values of {value_bytes:,} bytes:"
        head = ["operation", *self.headings, "RangeDB / PostgreSQL"]
        return with_captions({caption.format(**self.sizes): table(head, lines)})

    def markdown(self) -> str:
        if not self.runs:
            return ""
        count = max(it.get("round", 1) for run in self.runs.values() for it in run)
        rates = (
            f"Operations a second, and the processor time of all three servers for one, with values of "
            f"{self.sizes['value_bytes']:,} bytes.\nThey are medians of {count} rounds of {self.sizes['seconds']:g} s"
        )
        if ranges := [it["ranges"] for it in self.runs.get("server", []) if "ranges" in it]:
            rates += f", in which RangeDB had {'at most ' * (max(ranges) > 1)}{splits.name_of(max(ranges))}"
        details = "The slowest and the fastest round, and the processor time of the calling program for an operation:"
        lines = list(self.lines(self.details).values())
        return with_captions({f"{rates}:": self.rates(), details: table(["work", *self.headings], lines)})


class ClientTables:
    """Only the last run of the part `clients`."""

    def __init__(self, results: Results) -> None:
        self.records = results.last_run(languages.PART)
        self.rounds: dict[tuple[object, ...], list[Record]] = {}
        for it in self.records:
            self.rounds.setdefault((it["keys"], it["language"], it["callers"], it["row"], it["system"]), []).append(it)

    def medians(self, case: tuple[object, ...], rival: str, figure: str) -> list[float]:
        """Of RangeDB and of the rival. Empty unless both were measured."""
        both = [self.rounds.get((*case, system)) for system in (languages.RANGEDB, rival)]
        return [median(it, figure) for it in both] if all(both) else []

    def rate(self, *case: object) -> str:
        if not (both := self.medians(case, Postgres.name, "ops_per_second")):
            return NOTHING
        own, other = both
        return f"{bold_if(own < other, f'{own:,.0f}')} · {other:,.0f} ({own / max(1, other):.2f} ×)"

    def processor_time(self, *case: object) -> str:
        both = self.medians(case, Postgres.name, "cpu_us")
        return f"{bold_if(both[0] > both[1], number(both[0]))} · {number(both[1])}" if both else NOTHING

    def table(self, keys: int, cell: Callable[..., str]) -> str:
        lines = [
            [f"{language.title} · {language.driver}", str(callers)]
            + [cell(keys, name, callers, work) for work in languages.WORKS]
            for callers in sorted({it["callers"] for it in self.records}, reverse=True)
            for name, language in LANGUAGES.items()
        ]
        return table(["program", "callers", *languages.WORKS], [it for it in lines if set(it[2:]) != {NOTHING}])

    def previous(self) -> str:
        lines = []
        for keys, name, callers, work, system in self.rounds:
            both = system == languages.PREVIOUS and self.medians((keys, name, callers, work), system, "cpu_us")
            if both:
                case = [LANGUAGES[name].title, f"{keys:,}", str(callers)]
                lines.append([*case, *map(number, both), f"{both[0] / both[1]:.2f}"])
        return table(["program", "keys", "callers", "this release", languages.PREVIOUS, "ratio"], lines)

    def markdown(self) -> str:
        tables = {}
        for keys in sorted({it["keys"] for it in self.records}, reverse=True):
            rounds = f"medians of {max(it['round'] for it in self.records)} rounds of {self.records[-1]['seconds']:g} s"
            rates = f"Operations a second on {keys:,} keys, RangeDB · PostgreSQL, as {rounds}:"
            used = f"Processor time of the program for an operation on {keys:,} keys, in µs:"
            tables |= {rates: self.table(keys, self.rate), used: self.table(keys, self.processor_time)}
        return with_captions(tables | {"Processor time of the program for a get, in µs:": self.previous()})


def bold_if(is_loss: bool, text: str) -> str:
    return f"**{text}**" if is_loss else text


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
