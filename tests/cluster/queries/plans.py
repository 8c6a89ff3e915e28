"""Random queries on rows with a few wrong types must have one outcome with every plan, page by page.

An index may give a result where the scan fails, but never the other way round, and two errors are the same. A result is
that of SQLite.
"""

import argparse
import json
import random
import sqlite3
import sys
from collections import Counter
from typing import Any

import compare
import harness
from random_queries import Query

PAGES_MAX = 3
# It has no fields at first, and later only begins like JSON.
BROKEN_KEY = "rows/0500"


class Mixed(compare.Generated):
    def value(self, number: int, random: random.Random) -> str:
        """One row in a hundred has text or a boolean for a number."""
        if self.prefix + f"{number:04}" == BROKEN_KEY:
            return "not JSON"
        if number % 100 != 77:
            return super().value(number, random)
        row = {"id": number, "price": number / 4, "customer": {"name": "c1", "level": 1}}
        name = random.choice(["id", "price"])
        return json.dumps(row | {name: random.choice([str(row[name]), str(row[name]), "n/a"])})


def outcome(db: harness.Database, query: Query, no_index: bool) -> tuple[list[Any], str | None, bool]:
    """The rows of the first pages, the error that has ended them, and whether an index was used."""
    pages, cursor, is_indexed = [], "", False
    while cursor is not None and len(pages) < PAGES_MAX:
        request = {"sql": query.ours, "parameters": query.parameters, "no_index": no_index, "cursor": cursor}
        status, text = db.post(json.dumps(request))
        answer = json.loads(text)
        if status != 200:
            assert (status, answer.get("field")) == (400, "data"), (query, text)
            return pages, answer["detail"], is_indexed
        pages.append(answer["rows"])
        cursor, is_indexed = answer.get("cursor"), is_indexed or bool(answer["statistics"]["indexes"])
    return pages, None, is_indexed


def check(db: harness.Database, sqlite: sqlite3.Connection, query: Query) -> str:
    """Returns the kind of the outcome."""
    pages, error, is_indexed = outcome(db, query, no_index=False)
    scanned_pages, scan_error, _ = outcome(db, query, no_index=True)
    context = f"\n{query}\nindex: {error} after {pages!s:.500}\nscan: {scan_error} after {scanned_pages!s:.500}"
    assert pages[: len(scanned_pages)] == scanned_pages and error in (None, scan_error), context
    assert scan_error or pages == scanned_pages, context
    if pages:
        expected = sqlite.execute(query.theirs).fetchall()
        assert len(pages[0]) == len(expected), context
        assert all(all(map(compare.is_same, *rows)) for rows in zip(pages[0], expected)), context
    if error or scan_error:
        return "an error" if error else "an error of the scan alone"
    return "a result from an index" if is_indexed else "a result"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--queries", type=int, default=3000)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    arguments = parser.parse_args()
    print(f"plans: --seed {arguments.seed}", file=sys.stderr)
    seen: Counter[str] = Counter()
    with harness.database() as db:
        sqlite, [generator, _] = compare.prepare(db, Mixed(), random.Random(arguments.seed), tests_types=False)
        for number in range(arguments.queries):
            if number == arguments.queries * 3 // 4:
                db.load({BROKEN_KEY: '{"id": 500'})
            seen[check(db, sqlite, generator.query())] += 1
    print(f"{arguments.queries} queries have one outcome with every plan: {dict(seen)}")
    assert min(seen["an error"], seen["a result from an index"]) >= arguments.queries // 40, "too few cases"


if __name__ == "__main__":
    main()
