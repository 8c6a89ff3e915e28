"""The examples of docs/develop. Those of one language are one program, and all languages have the same results."""

import re

from database import Database
from documents import MANUAL, blocks

FIRST_PAGE = "keys-and-transactions"
# Its examples are programs of their own, which start a database.
FIXTURES = "testing"
STORED = {
    "seats/1": None,
    "seats/2": "ann",
    "guests/bob": "admitted",
    "sessions/42": "ann",
    "reports/today": "done",
    "schedule/next": "02:00",
    "orders/1": '{"total": 250}',
    "stock/apples": "3",
}
# The entry of a range read, the row of a query, and the change of a watch.
PRINTED = (r"seats/1.*ann", r"^orders/1 250$", r"(?i)put.*stock/apples")


def examples(language: str) -> list[str]:
    """The first one connects, and the others use its names."""
    pages = sorted((MANUAL / "docs/develop").glob("*.md"), key=lambda page: (page.stem != FIRST_PAGE, page))
    texts = [page.read_text(encoding="utf-8") for page in pages if page.stem != FIXTURES]
    return [block for text in texts for block in blocks(text, language)]


def needs_transaction(example: str) -> bool:
    return "txn." in example and "transact(" not in example


def check_results(database: Database, printed: str) -> None:
    stored = database.values()
    assert {key: stored.get(key) for key in STORED} == STORED
    assert database.entries()["sessions/42"]["expires_in_ms"] > 60_000, "the time to live was not extended"
    for pattern in PRINTED:
        assert re.search(pattern, printed, re.MULTILINE), printed
