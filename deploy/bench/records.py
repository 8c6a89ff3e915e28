"""Checks the number of imported records."""

from __future__ import annotations

from settings import BenchError

# A call that is too slow for the usual timeout is measured too.
PATIENT = ("--timeout", "10m")


def check_count(what: str, found: object, expected: int) -> None:
    if str(found) != str(expected):
        raise BenchError(f"{what} has {found} records instead of {expected}")
