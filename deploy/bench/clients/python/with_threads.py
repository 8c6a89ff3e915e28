"""The blocking Python program of the benchmark of clients. Each caller is a thread."""

import json
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from random import randrange

import psycopg
import rangedb
import works
from works import BALANCE, KEYS, SETUP, SPAN, TEXT, key


class RangeDB:
    """All callers share the client."""

    def __init__(self) -> None:
        self.db = rangedb.Client(SETUP["address"])

    def get(self) -> None:
        assert len(self.db.get(key(randrange(KEYS)))) >= len(TEXT)

    def put(self) -> None:
        self.db.put(key(works.odd_account()), works.document(BALANCE, TEXT))

    def transfer(self) -> None:
        keys = [key(it) for it in works.two_even_accounts()]

        def move(txn: rangedb.Transaction) -> None:
            for account, value, change in zip(keys, txn.get_many(keys), (-1, 1)):
                txn.put(account, works.with_change(value, change))

        self.db.transact(move)

    def scan(self) -> None:
        first = randrange(KEYS - SPAN)
        assert len(list(self.db.range(start=key(first), end=key(first + SPAN), limit=SPAN))) == SPAN

    def query(self) -> None:
        first = randrange(KEYS - SPAN)
        [row] = self.db.query(works.QUERY, [key(first), key(first + SPAN)])
        assert row["n"] == SPAN


class Postgres:
    """Each caller has a connection, which prepares its statements."""

    def __init__(self) -> None:
        self.connection = psycopg.connect(SETUP["address"], autocommit=True, prepare_threshold=0)
        self.execute = psycopg.RawCursor(self.connection).execute

    def get(self) -> None:
        assert len(self.execute(works.POSTGRES_GET, [randrange(KEYS)]).fetchone()[1]) >= len(TEXT)

    def put(self) -> None:
        self.execute(works.POSTGRES_PUT, [works.odd_account(), BALANCE, TEXT])

    def transfer(self) -> None:
        accounts = works.two_even_accounts()
        with self.connection.transaction():
            assert len(self.execute(works.POSTGRES_LOCK, accounts).fetchall()) == 2
            self.execute(works.POSTGRES_MOVE, accounts)

    def scan(self) -> None:
        assert len(self.execute(works.POSTGRES_SCAN, [randrange(KEYS - SPAN)]).fetchall()) == SPAN

    def query(self) -> None:
        first = randrange(KEYS - SPAN)
        assert self.execute(works.POSTGRES_QUERY, [first, first + SPAN]).fetchone()[0] == SPAN


def repeat(operation: Callable[[], None], end: float) -> int:
    count = 0
    while time.monotonic() < end:
        operation()
        count += 1
    return count


def main() -> None:
    most = SETUP["callers_max"]
    stores = [RangeDB()] * most if SETUP["system"] == "rangedb" else [Postgres() for _ in range(most)]
    with ThreadPoolExecutor(most) as threads:
        for order in map(json.loads, sys.stdin):
            end = time.monotonic() + order["seconds"]
            callers = [threads.submit(repeat, getattr(it, order["work"]), end) for it in stores[: order["callers"]]]
            print(sum(it.result() for it in callers), flush=True)


if __name__ == "__main__":
    main()
