"""Sorted results: cursors give each row once, and an index or the key spares a query the rows beyond its limit.

The pages of a result come from two gateways in turn, with and without indexes, while rows are written and ranges split.
Together they must be what SQLite had before the first page.
"""

import argparse
import contextlib
import itertools
import json
import random
import sqlite3
import sys

from harness import Database
from launcher import Launcher, scratch_folder, wait_until

ROWS = 400
SPLITS_MAX = 24
FIELDS = ["id", "level", "mixed", "big", "pad"]
TERMS = ["id", "level", "mixed", "big", "_key", "level + id % 3"]
FILTERS = ["", "", "WHERE level = 2", "WHERE id > 300", "WHERE level IN (0, 3)", "WHERE id % 3 = 0"]


@contextlib.contextmanager
def two_gateways():
    with scratch_folder() as folder:
        launcher = Launcher(folder)
        try:
            placement = launcher.start_placement().address
            launcher.start_node("node", placement)
            gateways = [launcher.start_gateway(f"gateway-{number}", placement) for number in range(2)]
            launcher.wait_for_health(*gateways)
            yield [Database(folder, it.address, it.http) for it in gateways]
            launcher.check_no_panic()
        finally:
            launcher.kill()


def query(db, sql, **members):
    status, text = db.post(json.dumps({"sql": sql, **members}))
    assert status == 200, f"{sql}: {text}"
    return json.loads(text)


def create_indexes(db, prefix, *indexes):
    for wait in ([], ["--wait"]):
        for name in indexes:
            fields = (f"--field={it}" for it in name.split("-"))
            db.cli("admin", "indexes", "create", name, "--prefix", prefix, *fields, *wait)


class Table:
    """The same rows in RangeDB and in SQLite."""

    def __init__(self, db, generator):
        self.db, self.random, self.sqlite = db, generator, sqlite3.connect(":memory:")
        self.sqlite.execute(f'CREATE TABLE "t/" (_key PRIMARY KEY, {", ".join(FIELDS)})')
        self.splits = generator.sample(range(1, ROWS), SPLITS_MAX)
        self.write(range(ROWS))

    def row(self):
        """Long texts and large numbers share their entries in an index. The longest values are not parsed for it."""
        choice, below = self.random.choice, self.random.randrange
        mixed = choice([None, below(9), below(9) - 4.5, choice(["", "a", "é"]), "z" * 300 + str(below(9))])
        pad = "p" * self.random.choices([0, 4000, 300_000], [300, 60, 1])[0]
        return [below(1000), choice([None, 0, 1, 2, 3]), mixed, 2**62 + below(5000), pad]

    def write(self, numbers, deleted=0.0):
        operations = []
        for key in (f"t/{it:03}" for it in numbers):
            self.sqlite.execute('DELETE FROM "t/" WHERE _key = ?', [key])
            if self.random.random() < deleted:
                operations.append({"op": "delete", "key": key})
            else:
                row = self.row()
                self.sqlite.execute('INSERT INTO "t/" VALUES (?, ?, ?, ?, ?, ?)', [key, *row])
                operations.append({"op": "put", "key": key, "value": json.dumps(dict(zip(FIELDS, row)))})
        status, text = self.db.post(json.dumps({"writes": operations}), "/batch")
        assert status == 200, text

    def split(self):
        if self.splits:
            self.db.cli("admin", "ranges", "split", "--at", f"t/{self.splits.pop():03}", "--wait")

    def answer(self, sql):
        return [list(row) for row in self.sqlite.execute(sql)]


def random_sorted(generator):
    """A query without a limit, and the term by which SQLite has to break its ties."""
    choice = generator.choice

    def order(*terms):
        forms = ["", "", "", " DESC", " DESC", " DESC", " NULLS LAST", " DESC NULLS FIRST"]
        return f'FROM "t/" {{}} ORDER BY {", ".join(it + choice(forms) for it in terms)}'

    where, kind = choice(FILTERS), generator.randrange(10)
    if kind == 0:
        return "SELECT mixed, count(*) " + order("count(*)").format(f"{where} GROUP BY mixed"), "mixed"
    if kind == 1:
        return "SELECT DISTINCT level, mixed " + order("mixed").format(where), "level"
    terms = ["_key"] if kind == 2 else generator.sample(TERMS, choice([1, 1, 2]))
    return f"SELECT _key, {choice(FIELDS)} " + order(*terms).format(where), "_key"


def pages(gateways, sql, no_index=lambda: False):
    cursor = ""
    for db in itertools.cycle(gateways):
        page = query(db, sql, cursor=cursor, no_index=no_index())
        yield page
        if not (cursor := page.get("cursor")):
            return


def check_paging(gateways, count, generator):
    table, used, total = Table(gateways[0], generator), set(), 0
    create_indexes(table.db, "t/", "id", "mixed", "big", "level", "level-mixed")
    for number in range(count):
        (sql, tie), offset = random_sorted(generator), generator.choice([0, 0, 5])
        expected, rows, versions = table.answer(f"{sql}, {tie}")[offset:], [], set()
        limit = max(1, len(expected) // generator.randint(2, 9))
        sql += f" LIMIT {limit} OFFSET {offset}"
        for page in pages(gateways, sql, lambda: generator.random() < 0.2):
            assert page["rows"] == expected[len(rows) :][:limit], f"{sql}: wrong after {len(rows)} rows"
            if not rows and number % max(8, count // SPLITS_MAX) == 0:
                table.split()
            table.write(generator.sample(range(ROWS), 3), deleted=0.2)
            rows, total = rows + page["rows"], total + 1
            versions.add(page["version"])
            used.update(page["statistics"]["indexes"])
        assert len(rows) == len(expected) and len(versions) == 1, sql
        extremes = [f"{generator.choice(['min', 'max'])}({generator.choice(TERMS)})" for _ in range(1 + number % 3)]
        sql = f'SELECT {", ".join(extremes)} FROM "t/" {generator.choice(FILTERS)}'
        assert query(table.db, sql)["rows"] == table.answer(sql), sql
    assert len(used) >= 3, used
    print(f"{count} results in {total} pages are equal to SQLite, with the indexes {sorted(used)}")


def check_cursors(gateways):
    db, texts = gateways[0], ["a", *("b" * 40_000 + it for it in "123"), "c", "d"]
    db.load({f"long/{9 - number}": text for number, text in enumerate(texts)})
    sql = 'SELECT _value FROM "long/" ORDER BY _value LIMIT 1'
    found = list(pages(gateways, sql))
    assert [it["rows"] for it in found] == [[[it]] for it in texts] + [[]]
    assert all(len(it["cursor"]) < 250 for it in found[:-1]), "a cursor holds a long value"
    cursor = found[0]["cursor"]
    for other, wrong in [
        (sql.replace("LIMIT", "DESC LIMIT"), cursor),
        (sql, cursor[:-4]),
        (sql, "é"),
        (sql, "A" * 60_000),
    ]:
        status, text = db.post(json.dumps({"sql": other, "cursor": wrong}))
        assert status == 400 and "belongs to another query" in text, text
    for whole in [sql[:-1] + "0", sql + "0", "EXPLAIN " + sql]:
        assert not query(db, whole, cursor="").get("cursor"), whole


def check_rows_examined(gateways, count, generator):
    db, numbers = gateways[0], generator.sample(range(count), count)
    for quarter in (1, 2, 3):
        db.cli("admin", "ranges", "split", "--at", f"n/{count * quarter // 4:07}", "--wait")
    db.load({f"n/{at:07}": f'{{"n":{number}}}' for at, number in enumerate(numbers)})
    create_indexes(db, "n/", "n")
    explain = 'EXPLAIN SELECT n FROM "n/" ORDER BY n LIMIT 10'
    wait_until("all ranges use the index", lambda: [it[:2] for it in query(db, explain)["rows"]] == [["order", "n"]])
    for clauses, expected in [
        ("ORDER BY n", range(count)),
        ("ORDER BY n DESC", range(count)[::-1]),
        ("WHERE n >= 500 ORDER BY n", range(500, count)),
        ("ORDER BY _key", numbers),
        ("ORDER BY _key DESC", numbers[::-1]),
    ]:
        for first, page in zip((0, 10, 20), pages(gateways, f'SELECT n FROM "n/" {clauses} LIMIT 10')):
            examined, ranges = page["statistics"]["rows_examined"], page["statistics"]["ranges"]
            assert page["rows"] == [[it] for it in expected[first : first + 10]], (clauses, page)
            assert examined <= 10 * ranges and (ranges == 1) == ("_key" in clauses), (clauses, page)
        print(f"{clauses} LIMIT 10 examines {examined} of {count} rows in {ranges} ranges")
    for items, row in [("min(n), max(n)", [0, count - 1]), ("max(_key)", [f"n/{count - 1:07}"])]:
        result = query(db, f'SELECT {items} FROM "n/"')
        assert result["rows"] == [row], result
        assert result["statistics"]["rows_examined"] == len(row) * result["statistics"]["ranges"], result
    for order, expected in [("n", range(count)), ("_key DESC", numbers[::-1])]:
        rare = query(db, f'SELECT n FROM "n/" WHERE n % {count // 2} = 7 ORDER BY {order} LIMIT 10')
        assert rare["rows"] == [[it] for it in expected if it % (count // 2) == 7], rare
        many = query(db, f'SELECT n FROM "n/" ORDER BY {order} LIMIT 10000')
        assert many["rows"] == [[it] for it in expected[:10_000]], order


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--queries", type=int, default=300)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    arguments = parser.parse_args()
    print(f"pages: --seed {arguments.seed}", file=sys.stderr)
    generator = random.Random(arguments.seed)
    with two_gateways() as gateways:
        gateways[0].cli("admin", "config", "set", "range_merge_size", "0B")
        check_cursors(gateways)
        check_paging(gateways, arguments.queries, generator)
        check_rows_examined(gateways, arguments.rows, generator)


if __name__ == "__main__":
    main()
