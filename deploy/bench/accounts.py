"""The data of the parts `clients` and `large`. An account has a number, a balance and a random text.

RangeDB stores it as a JSON object of the size of a value, PostgreSQL as a row, and MongoDB as a document."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from mongodb import MongoDB
from postgres import Postgres
from results import Record
from settings import BenchError, Settings
from systems import System

type Database = System | Postgres | MongoDB

BALANCE = 1000
DOCUMENT = f'{{"balance":{BALANCE},"text":"%s"}}'
KEYS_MIN = 200
# A new table lets the rows be frozen, and the index be built by sorting.
COPY = (
    "DROP TABLE IF EXISTS accounts",
    "CREATE TABLE accounts (id bigint, balance bigint, text text)",
    "COPY accounts FROM STDIN (FREEZE)",
)


def check_sizes(settings: Settings) -> None:
    if min(settings.keys) < KEYS_MIN or text_length(settings) < 2:
        raise BenchError(f"RANGEDB_BENCH_KEYS must be at least {KEYS_MIN}, and RANGEDB_BENCH_VALUE at least 28")


def text_length(settings: Settings) -> int:
    return settings.value_bytes - len(DOCUMENT % "")


def random_text(length: int) -> str:
    return random.randbytes(length // 2 + 1).hex()[:length]


def setup(settings: Settings, keys: int, callers_max: int) -> Record:
    """The first line of a program's input, without the system and its address."""
    return {"keys": keys, "text": random_text(text_length(settings)), "callers_max": callers_max}


@contextmanager
def file_for(database: Database, numbers: range) -> Iterator[Path]:
    """A line for each account, in the order of their keys."""
    line = f"accounts/%010d\t{DOCUMENT}\n" if isinstance(database, System) else f"%d\t{BALANCE}\t%s\n"
    file, length = database.processes.data / "accounts.tsv", text_length(database.settings)
    with file.open("w") as output:
        output.writelines(line % (it, random_text(length)) for it in numbers)
    yield file
    file.unlink()


def load(database: Database, file: Path) -> None:
    """Returns when two copies are durable, and the accounts can be found by their keys. PostgreSQL's accounts are
    replaced; the others keep theirs."""
    match database:
        case System():
            database.cli("import", file, "--format", "tsv")
        case Postgres():
            with file.open("rb") as rows:
                database.query(*COPY, stdin=rows)
            database.query("ALTER TABLE accounts ADD PRIMARY KEY (id)", "ANALYZE accounts")
        case MongoDB():
            database.call("import", file)


def check_total(database: Database, keys: int) -> None:
    match database:
        case System():
            total = database.cli("--timeout", "2m", "query", 'SELECT sum(balance) AS total FROM "accounts/"')["total"]
        case Postgres():
            total = database.query("SELECT sum(balance) FROM accounts")
        case MongoDB():
            total = database.call("total")
    if int(total) != keys * BALANCE:
        raise BenchError(f"the balances in {database.name} have a total of {total} instead of {keys * BALANCE}")
