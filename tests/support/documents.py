"""The manual whose programs the tests run: today's, or the released one in the folder `RANGEDB_TEST_MANUAL`.

A released manual is judged by exit codes and results. The texts of messages may have changed since.
"""

import os
import re
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
MANUAL = Path(os.environ.get("RANGEDB_TEST_MANUAL", REPOSITORY))
IS_RELEASED = MANUAL != REPOSITORY


def read(path: str) -> str:
    return (MANUAL / path).read_text(encoding="utf-8")


def blocks(page: str, language: str) -> list[str]:
    """`language` is a regular expression."""
    return re.findall(rf"^```(?:{language})\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
