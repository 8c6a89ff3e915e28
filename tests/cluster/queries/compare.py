"""Random queries must give the rows that SQLite gives for the same JSON, with indexes and without them.

`debian` is the package index of this machine, and `generated` has few rows of mixed types, also some that are not JSON.
The keys are in several ranges.
"""

import argparse
import json
import math
import random
import re
import sqlite3
import subprocess
import sys
from collections import Counter
from datetime import UTC, datetime, timedelta

import harness
from random_expressions import FORMS, ExpressionGenerator
from random_queries import Field, Generator, type_of

SAMPLE_ROWS = 300
SORTED_ROWS_MAX = 10_000
# So many queries on generated rows cover every form with an index and over several ranges.
FULL_RUN_QUERIES = 4000
# A field with more values is not grouped, so that the results of two fields stay small.
GROUP_VALUES_MAX = 70
PLAIN_NUMBER = re.compile(r"\s*[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?\s*", re.ASCII)


class Debian:
    prefix = "/packages/"
    paths = "package version section priority architecture maintainer multi_arch source homepage size installed_size"
    indexes = ["package", "maintainer", "section installed_size", "size", "source", "priority multi_arch"]
    splits = ["g", "libc", "libn", "p"]

    def load(self, db, _random):
        index = subprocess.run(["apt-cache", "dumpavail"], capture_output=True, check=True).stdout
        db.cli("import", "-", "--format", "deb822", "--row-as-json", stdin=index)
        return index.count(b"\nPackage: ") + index.startswith(b"Package: ")

    def query_prefix(self, key, random):
        """All keys for one query in twenty. Most read the packages with the same first letters."""
        letters = 0 if random.random() < 0.05 else random.randint(1, 2) + 2 * key.startswith("/packages/lib")
        return key[: len(self.prefix) + letters]


class Generated:
    prefix = "rows/"
    paths = "id customer.name customer.level price big paid mixed tags[0] text placed"
    indexes = ["id", "customer.name price", "big", "mixed", "text", "paid customer.level"]
    splits = ["02", "047"]
    words = ["", "a", "A", "a b", "it's", "50%", "a_b", "é", "É", "名前", "😀", '"', "\\", "\n", "1", "null", "z" * 300]

    def load(self, db, random):
        values = {f"{self.prefix}{number:04}": self.value(number, random) for number in range(800)}
        db.load(values)
        return len(values)

    def value(self, number, random):
        if random.random() < 0.04:
            return random.choice(["", "not JSON", "7", '"id"', "[1]", "null"])
        row = {
            "id": number,
            "customer": random.choice([{"name": f"c{random.randrange(60)}", "level": random.randrange(4)}] * 9 + [7]),
            "price": random.randrange(-400, 400) / 4,
            "big": random.choice([1, -1]) * (2**62 + random.randrange(50)),
            "paid": random.random() < 0.5,
            "mixed": random.choice([random.randrange(-5, 5), random.randrange(10) / 2, *self.words[:8]]),
            "tags": random.sample(self.words, random.randint(0, 2)),
            "text": random.choice(self.words) + random.choice(self.words),
            "placed": self.time(random),
        }
        kept = {name: None if random.random() < 0.05 else it for name, it in row.items() if random.random() < 0.9}
        return json.dumps(kept, ensure_ascii=random.random() < 0.5, indent=random.choice([None, None, 1]))

    def time(self, random: random.Random) -> str:
        time = datetime(2023, 12, 1) + timedelta(seconds=random.randrange(500 * 86_400))
        zones = ["", "Z", ".25Z", "+05:30", "-0800", "+13"]
        return random.choice([time.date().isoformat(), *(time.isoformat(random.choice("T ")) + it for it in zones)])

    def query_prefix(self, key, random):
        return key[: len(self.prefix) + random.choice([0, 0, 0, 2, 3])]


def plain_number(text: str | None) -> float | None:
    return float(text) if text and PLAIN_NUMBER.fullmatch(text) else None


def split_part(text: str | None, delimiter: str | None, position: int | None) -> str | None:
    if text is None or delimiter is None or position is None:
        return None
    parts = text.split(delimiter) if delimiter else [text]
    return parts[position - (position > 0)] if abs(position) <= len(parts) else ""


def date_trunc(unit: str, text: str | None) -> str | None:
    if text is None:
        return None
    time = datetime.fromisoformat(text)
    time = time.astimezone(UTC) if time.tzinfo else time
    day = datetime(time.year, time.month, time.day)
    starts = {
        "hour": day.replace(hour=time.hour),
        "day": day,
        "week": day - timedelta(days=day.weekday()),
        "month": day.replace(day=1),
        "quarter": day.replace(month=(day.month - 1) // 3 * 3 + 1, day=1),
        "year": day.replace(month=1, day=1),
    }
    return starts[unit].isoformat() + "Z"


def add_functions(sqlite: sqlite3.Connection) -> None:
    """What feature level 6 does differently from SQLite."""
    sqlite.create_function("plain_number", 1, plain_number)
    sqlite.create_function("split_part", 3, split_part)
    sqlite.create_function("date_trunc", 2, date_trunc)
    sqlite.create_function("lower", 1, lambda text: text and text.lower())
    sqlite.create_function("upper", 1, lambda text: text and text.upper())


def copy_to_sqlite(db, data):
    """SQLite gets the stored texts, and extracts the fields itself."""
    sqlite = sqlite3.connect(":memory:")
    sqlite.executescript("PRAGMA case_sensitive_like = ON; CREATE TABLE stored (key TEXT, value TEXT)")
    lines = db.cli("export", "--prefix", data.prefix).split("\n")[:-1]
    sqlite.executemany("INSERT INTO stored VALUES (:key, :value)", map(json.loads, lines))
    columns = ["json_extract(json, '$.tags') AS tags"]
    for number, path in enumerate(data.paths.split()):
        value, kind = (f"{function}(json, '$.{path}')" for function in ("json_extract", "json_type"))
        columns.append(f"{value} AS f{number}")
        columns.append(f"CASE WHEN {kind} IN ('integer', 'real') THEN {value} END AS f{number}_number")
        columns.append(f"CASE WHEN {kind} = 'text' THEN {value} END AS f{number}_text")
    source = "SELECT key, CASE WHEN json_valid(value) THEN value END AS json FROM stored"
    sqlite.executescript(f"""
        CREATE TABLE rows AS SELECT key, {", ".join(columns)} FROM ({source});
        CREATE INDEX by_key ON rows (key);
        DROP TABLE stored""")
    return sqlite


def generator_for(sqlite, data, random, tests_types):
    keys = [key for (key,) in sqlite.execute("SELECT key FROM rows ORDER BY key")]
    fields, groupable = [Field("_key", "key", random.sample(keys, SAMPLE_ROWS))], []
    for number, path in enumerate(data.paths.split()):
        values = [it for (it,) in sqlite.execute(f"SELECT f{number} FROM rows WHERE f{number} NOT NULL ORDER BY key")]
        # SQLite has no booleans.
        sample = [bool(it) if path == "paid" else it for it in random.choices(values, k=SAMPLE_ROWS)]
        fields.append(Field(path, f"f{number}", sample, len(set(map(type_of, values))) > 1))
        groupable += fields[-1:] * (len(set(values)) <= GROUP_VALUES_MAX)
    prefixes = [data.query_prefix(key, random) for key in fields[0].values]
    return Generator(random, fields, groupable, prefixes, tests_types)


def is_same(ours, theirs):
    if isinstance(ours, float) and isinstance(theirs, float):
        return math.isclose(ours, theirs, rel_tol=1e-14)
    return ours == theirs


def compares_a_period_with_other_text(db, query) -> bool:
    """RangeDB refuses that, as in `nullif(date_trunc(…), 'a')`."""
    if "date_trunc" not in query.ours:
        return False
    status, text = db.post(json.dumps({"sql": query.ours, "parameters": query.parameters}))
    return status == 400 and "date_trunc() is compared as text" in text


def check(db, query, expected, no_index):
    """Returns the statistics of the query."""
    status, text = db.post(json.dumps({"sql": query.ours, "parameters": query.parameters, "no_index": no_index}))
    context = f"\n{query.ours}\nparameters {query.parameters}, no_index {no_index}\nSQLite: {query.theirs}"
    assert status == 200, text + context
    answer = json.loads(text)
    for number, (ours, theirs) in enumerate(zip(answer["rows"], expected)):
        is_equal = len(ours) == len(theirs) and all(map(is_same, ours, theirs))
        assert is_equal, f"row {number} is {ours}, and in SQLite {theirs}{context}"
    assert len(answer["rows"]) == len(expected), f"{len(answer['rows'])} rows, and in SQLite {len(expected)}{context}"
    assert not (no_index and answer["statistics"]["indexes"]), f"an index was used{context}"
    return answer["statistics"]


def prepare(db, data, generator, tests_types=True):
    """Loads both databases. Returns SQLite, and the generators of queries without and with expressions."""
    written = data.load(db, generator)
    db.cli("admin", "config", "set", "range_merge_size", "0B")
    for key in data.splits:
        db.cli("admin", "ranges", "split", "--at", data.prefix + key, "--wait")
    creations = [
        ["admin", "indexes", "create", f"index-{number}", "--prefix", data.prefix, *(f"--field={it}" for it in paths)]
        for number, paths in enumerate(map(str.split, data.indexes), start=1)
    ]
    for creation in creations:
        db.cli(*creation)
    sqlite = copy_to_sqlite(db, data)
    for creation in creations:
        db.cli(*creation, "--wait")
    assert sqlite.execute("SELECT count(*) FROM rows").fetchone() == (written,)
    plain = generator_for(sqlite, data, generator, tests_types)
    size = "SELECT count(*) FROM rows WHERE key >= :prefix AND key < :prefix || char(0x10FFFF)"
    small = [it for it in plain.prefixes if sqlite.execute(size, {"prefix": it}).fetchone()[0] <= SORTED_ROWS_MAX]
    return sqlite, [plain, ExpressionGenerator(plain, small)]


def compare(db, data, count, seed):
    sqlite, generators = prepare(db, data, random.Random(seed))
    add_functions(sqlite)
    needs_all_forms = isinstance(data, Generated) and count >= FULL_RUN_QUERIES
    seen, used, missing = Counter(), set(), FORMS if needs_all_forms else []
    refused = 0
    # A rare form may not occur among the first `count` random queries.
    for number in range(5 * count):
        if number >= count and not missing:
            break
        query = generators[number % 2].query()
        if compares_a_period_with_other_text(db, query):
            refused += 1
            continue
        expected = sqlite.execute(query.theirs).fetchall()
        statistics = check(db, query, expected, no_index=False)
        check(db, query, expected, no_index=True)
        indexes = set(statistics["indexes"]) - {"_key"}
        used |= indexes
        seen["used an index"] += bool(indexes)
        seen["read several ranges"] += statistics["ranges"] > 1
        seen["returned several rows"] += len(expected) > 1
        if expected and indexes and statistics["ranges"] > 1:
            missing = [it for it in missing if not re.search(it, query.ours, re.DOTALL)]
    assert not missing, f"never with an index over several ranges: {missing}"
    assert refused <= count // 100, f"{refused} queries were refused"
    print(f"{count - refused} queries are equal to SQLite {sqlite3.sqlite_version}: {dict(seen)}")
    assert min(seen.values()) >= count // 40 and len(used) > len(data.indexes) // 2, f"too few cases; used {used}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", choices=["debian", "generated"])
    parser.add_argument("--queries", type=int, default=FULL_RUN_QUERIES)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    arguments = parser.parse_args()
    print(f"{arguments.data}: --seed {arguments.seed}", file=sys.stderr)
    with harness.database() as db:
        compare(db, Debian() if arguments.data == "debian" else Generated(), arguments.queries, arguments.seed)


if __name__ == "__main__":
    main()
