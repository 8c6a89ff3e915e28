"""The stored results: one JSON object a line, appended as soon as it is measured."""

import json
import math
import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from settings import BenchError, say

Record = dict[str, Any]


class Results:
    def __init__(self, folder: Path) -> None:
        self.path = folder / "results.jsonl"
        self.run = datetime.now(UTC).isoformat(timespec="milliseconds")
        self.failures: list[str] = []
        lines = self.path.read_text().splitlines() if self.path.exists() else []
        self.records: list[Record] = [json.loads(line) for line in lines]

    def add(self, part: str, row: str, system: str, **figures: object) -> None:
        record = {"run": self.run, "part": part, "row": row, "system": system, **figures}
        self.records.append(record)
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            file.write(json.dumps(record) + "\n")

    def add_figure(self, part: str, title: str, column: str, figure: float) -> None:
        self.add(part, title, column, figure=figure)
        say(f"{column}: {title}: {figure:,.2f}")

    @contextmanager
    def attempt(self, what: str) -> Iterator[None]:
        """Notes a failure of the block, so that the run goes on."""
        try:
            yield
        except Exception as error:
            self.failures.append(f"{what}: {error if isinstance(error, BenchError) else repr(error)}")
            say(self.failures[-1])

    def last_run(self, part: str, system: str | None = None) -> list[Record]:
        found = [it for it in self.records if it["part"] == part and system in (None, it["system"])]
        return [record for record in found if record["run"] == found[-1]["run"]]


def select(records: list[Record], row: str, system: str) -> list[Record]:
    return [it for it in records if (it["row"], it["system"]) == (row, system)]


def uncertainty(records: list[Record]) -> float:
    """Of the rounds of one row: the largest relative standard error of a system's rate divided by the first system's.
    The ratios are those of single rounds, which a slow minute hardly changes."""
    rates: dict[str, dict[int, float]] = {}
    for it in records:
        rates.setdefault(it["system"], {})[it["round"]] = math.log(max(1, it["ops_per_second"]))
    first, *others = rates.values()
    ratios = [[other[number] - first[number] for number in other.keys() & first] for other in others]
    series = ratios or [list(first.values())]
    return max(statistics.stdev(it) / math.sqrt(len(it)) if len(it) > 1 else math.inf for it in series)


def median(rounds: list[Record], figure: str) -> float:
    return float(statistics.median(record[figure] for record in rounds))
