"""The stored results: one JSON object a line, appended as soon as it is measured.

A run replaces the earlier measurements of the rows and systems that it repeats, and leaves the others."""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from settings import BenchError, say

Record = dict[str, Any]


class Results:
    def __init__(self, folder: Path) -> None:
        self.path = folder / "results.jsonl"
        self.run = datetime.now(timezone.utc).isoformat(timespec="milliseconds")
        self.failures: list[str] = []
        lines = self.path.read_text().splitlines() if self.path.exists() else []
        self.records: list[Record] = [json.loads(line) for line in lines]

    def add(self, part: str, row: str, system: str, **figures: object) -> None:
        record = {"run": self.run, "part": part, "row": row, "system": system, **figures}
        self.records.append(record)
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            file.write(json.dumps(record) + "\n")

    @contextmanager
    def attempt(self, what: str) -> Iterator[None]:
        """Notes a failure of the block, so that the run goes on."""
        try:
            yield
        except Exception as error:
            self.failures.append(f"{what}: {error if isinstance(error, BenchError) else repr(error)}")
            say(self.failures[-1])

    def rows(self, part: str) -> list[str]:
        return list(dict.fromkeys(record["row"] for record in self.records if record["part"] == part))

    def last_run(self, part: str) -> list[Record]:
        found = [record for record in self.records if record["part"] == part]
        return [record for record in found if record["run"] == found[-1]["run"]]

    def rounds(self, row: str, system: str, run: str | None = None) -> list[Record]:
        """The measurements of one run; by default of the last one that has any."""
        found = [record for record in self.records if (record["row"], record["system"]) == (row, system)]
        return [record for record in found if record["run"] == (run or found[-1]["run"])]


@dataclass(frozen=True)
class Ratio:
    """The median and the quartiles of the ratios of single rounds. A slow minute hardly changes those."""

    low: float
    median: float
    high: float

    @staticmethod
    def of(rounds: list[Record], base: list[Record], figure: Callable[[Record], float]) -> Ratio | None:
        """None if no round of a run has both measurements."""

        def by_round(records: list[Record]) -> dict[tuple[str, int], float]:
            return {(it["run"], it.get("round", place)): figure(it) for place, it in enumerate(records, 1)}

        divisors = by_round(base)
        ratios = [value / divisors[key] for key, value in by_round(rounds).items() if divisors.get(key)]
        if not ratios:
            return None
        return Ratio(*(statistics.quantiles(ratios, method="inclusive") if len(ratios) > 1 else ratios * 3))


def median(rounds: list[Record], figure: str) -> float:
    return float(statistics.median(record[figure] for record in rounds))
