"""Imports generated records, and checks their number."""

from __future__ import annotations

import base64
import random
import time
from pathlib import Path

from results import Record
from settings import BenchError
from systems import System, wait_until_quiet

RECORD_VALUE_BYTES = 256
# A call that is too slow for the usual timeout is measured too.
PATIENT = ("--timeout", "10m")


def check_count(what: str, found: object, expected: int) -> None:
    if str(found) != str(expected):
        raise BenchError(f"{what} has {found} records instead of {expected}")


def write_records(path: Path, prefix: str, count: int, value_bytes: int) -> None:
    """Writes keys in random order, with random text as values."""
    generator = random.Random(count)
    numbers = list(range(count))
    generator.shuffle(numbers)
    with path.open("wb") as file:
        for number in numbers:
            value = base64.b64encode(generator.randbytes(value_bytes * 3 // 4))
            file.write(b"%b%010d\t%b\n" % (prefix.encode(), number, value))


def timed(system: System, *arguments: object) -> tuple[Record, float]:
    wait_until_quiet([system])
    began = time.monotonic()
    return system.cli(*arguments), time.monotonic() - began


def import_records(system: System, prefix: str, count: int, value_bytes: int) -> float:
    path = system.processes.data / "records.tsv"
    write_records(path, prefix, count, value_bytes)
    _, seconds = timed(system, "import", path, "--format", "tsv")
    path.unlink()
    return seconds
