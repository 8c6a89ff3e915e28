"""Imports real CSV files by one command each, and compares the answers to everyday questions with those of SQLite.

The argument is the folder with the files of the PyPI package vega_datasets. SQLite converts the cells itself, by the
declared types of its columns.
"""

import csv
import json
import math
import sqlite3
import sys
from pathlib import Path

import harness

# The file, the flags for its keys, and its columns of numbers.
TABLES = {
    "weather/": ("seattle-weather.csv", "", "precipitation temp_max temp_min wind"),
    "stocks/": ("stocks.csv", "--key-column symbol --key-column date", "price"),
    "airports/": ("airports.csv", "--key-column iata", "latitude longitude"),
    "riots/": ("la-riots.csv", "", "age latitude longitude"),
}
QUESTIONS = """
SELECT max(temp_max), min(temp_min) FROM "weather/";
SELECT count(*) FROM "weather/" WHERE temp_max > 30;
SELECT date, temp_max FROM "weather/" LIMIT 12;
SELECT date, precipitation FROM "weather/" ORDER BY precipitation DESC, date LIMIT 5;
SELECT weather, count(*) days FROM "weather/" GROUP BY weather ORDER BY days DESC;
SELECT DISTINCT weather FROM "weather/" ORDER BY 1;
SELECT substr(date, 1, 4) year, round(sum(precipitation), 1) FROM "weather/" GROUP BY year ORDER BY year;
SELECT CAST(substr(date, 6, 2) AS INTEGER) AS month, avg(temp_max) FROM "weather/" GROUP BY 1 ORDER BY 2 DESC;
SELECT date, temp_max - temp_min AS spread FROM "weather/" ORDER BY spread DESC, date LIMIT 3;
SELECT date, temp_max * 9 / 5 + 32 FROM "weather/" WHERE date BETWEEN '2015/07/01' AND '2015/07/07' ORDER BY date;
SELECT 100.0 * sum(CASE WHEN precipitation > 0 THEN 1 ELSE 0 END) / count(*) FROM "weather/";
SELECT CASE WHEN temp_min < 0 THEN 'frost' WHEN temp_max > 25 THEN 'hot' ELSE 'mild' END kind, count(*)
    FROM "weather/" GROUP BY kind ORDER BY kind;
SELECT upper(weather), round(avg(wind), 2) FROM "weather/" GROUP BY weather HAVING count(*) > 100 ORDER BY 1;
SELECT count(*), count(DISTINCT symbol), count(DISTINCT date) FROM "stocks/";
SELECT symbol, min(price), max(price), avg(price) FROM "stocks/" GROUP BY symbol ORDER BY symbol;
SELECT symbol, max(price) / min(price) growth FROM "stocks/" GROUP BY symbol ORDER BY growth DESC;
SELECT symbol, price FROM "stocks/" WHERE date = 'Jan 1 2010' ORDER BY price DESC;
SELECT substr(date, -4) AS year, avg(price) FROM "stocks/" WHERE symbol = 'AAPL' GROUP BY year ORDER BY year;
SELECT DISTINCT symbol FROM "stocks/" WHERE price > 200 ORDER BY symbol;
SELECT date, price FROM "stocks/" WHERE symbol IN ('IBM', 'MSFT') ORDER BY price DESC, date LIMIT 5 OFFSET 5;
SELECT symbol FROM "stocks/" GROUP BY symbol HAVING avg(price) < 50 ORDER BY symbol;
SELECT iata, name, latitude FROM "airports/" WHERE iata IN ('SEA', '0E0', '0E8') ORDER BY iata;
SELECT state, count(*) n FROM "airports/" GROUP BY state ORDER BY n DESC, state LIMIT 10;
SELECT count(DISTINCT state), count(city) FROM "airports/";
SELECT name, latitude FROM "airports/" ORDER BY latitude DESC LIMIT 3;
SELECT count(*) FROM "airports/" WHERE name ILIKE '%INTERNATIONAL%';
SELECT name FROM "airports/" WHERE name LIKE '%,%' OR name LIKE '%"%' ORDER BY name;
SELECT iata FROM "airports/" WHERE lower(city) = 'chicago' ORDER BY iata;
SELECT iata FROM "airports/" ORDER BY abs(latitude - 47.6) + abs(longitude + 122.3) LIMIT 5;
SELECT name, length(name) FROM "airports/" ORDER BY length(name) DESC, name LIMIT 3;
SELECT city, state, count(*) FROM "airports/" GROUP BY city, state HAVING count(*) >= 5 ORDER BY city, state;
SELECT count(*), count(age), avg(age) FROM "riots/";
SELECT neighborhood, coalesce(age, -1) FROM "riots/" WHERE age IS NULL;
SELECT count(*) AS weather FROM "weather/" GROUP BY weather ORDER BY weather DESC;
SELECT max(price) symbol FROM "stocks/" GROUP BY symbol HAVING symbol > 'B' ORDER BY 1;
SELECT avg(NULLIF(precipitation, 0)), count(nullif(weather, 'sun')) FROM "weather/";
SELECT age FROM "riots/" ORDER BY age NULLS LAST
"""


def load(sqlite, table, path, numbers):
    with path.open(newline="", encoding="utf-8") as file:
        names, *rows = csv.reader(file)
    columns = ", ".join(f"{name} {'REAL' if name in numbers else 'TEXT'}" for name in names)
    sqlite.execute(f'CREATE TABLE "{table}" ({columns})')
    cells = ", ".join(["nullif(?, '')"] * len(names))
    sqlite.executemany(f'INSERT INTO "{table}" VALUES ({cells})', rows)


def is_same(ours, theirs):
    if isinstance(ours, list):
        return len(ours) == len(theirs) and all(map(is_same, ours, theirs))
    # SQLite may round a sum after each term.
    if isinstance(ours, int | float) and isinstance(theirs, float):
        return math.isclose(ours, theirs, rel_tol=1e-12)
    return ours == theirs


def main(folder):
    sqlite, questions, wrong = sqlite3.connect(":memory:"), QUESTIONS.split(";"), []
    with harness.database() as db:
        for prefix, (name, flags, numbers) in TABLES.items():
            db.cli("import", folder / name, "--prefix", prefix, "--infer-types", *flags.split())
            load(sqlite, prefix, folder / name, numbers.split())
        for sql in questions:
            code, out, errors = db.run("rangedb-cli", "query", "--output", "json", sql)
            ours = [list(json.loads(line).values()) for line in out.splitlines()]
            theirs = sqlite.execute(sql.replace("ILIKE", "LIKE")).fetchall()
            if code != 0 or not theirs or not is_same(ours, theirs) or "notice:" in errors:
                wrong.append(f"{sql}\n{errors}RangeDB: {ours}\nSQLite:  {theirs}")
    assert not wrong, "\n".join(wrong)
    print(f"{len(questions)} questions about {len(TABLES)} files have the answers of SQLite")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
