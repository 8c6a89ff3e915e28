"""The asyncio program of the benchmark of clients. Each caller is a task."""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from random import randrange

import asyncpg
import rangedb
import works
from works import BALANCE, KEYS, SETUP, SPAN, TEXT, key


class RangeDB:
    """All callers share the client."""

    def __init__(self, db: rangedb.AsyncClient) -> None:
        self.db = db

    async def get(self) -> None:
        assert len(await self.db.get(key(randrange(KEYS)))) >= len(TEXT)

    async def put(self) -> None:
        await self.db.put(key(works.odd_account()), works.document(BALANCE, TEXT))

    async def transfer(self) -> None:
        keys = [key(it) for it in works.two_even_accounts()]

        async def move(txn: rangedb.AsyncTransaction) -> None:
            for account, value, change in zip(keys, await txn.get_many(keys), (-1, 1)):
                txn.put(account, works.with_change(value, change))

        await self.db.transact(move)

    async def scan(self) -> None:
        first = randrange(KEYS - SPAN)
        assert len(await self.db.range(start=key(first), end=key(first + SPAN), limit=SPAN)) == SPAN

    async def query(self) -> None:
        first = randrange(KEYS - SPAN)
        [row] = await self.db.query(works.QUERY, [key(first), key(first + SPAN)])
        assert row["n"] == SPAN


class Postgres:
    """Each caller has a connection, which prepares its statements."""

    def __init__(self, db: asyncpg.Connection) -> None:
        self.db = db

    async def get(self) -> None:
        assert len((await self.db.fetchrow(works.POSTGRES_GET, randrange(KEYS)))[1]) >= len(TEXT)

    async def put(self) -> None:
        await self.db.execute(works.POSTGRES_PUT, works.odd_account(), BALANCE, TEXT)

    async def transfer(self) -> None:
        accounts = works.two_even_accounts()
        async with self.db.transaction():
            assert len(await self.db.fetch(works.POSTGRES_LOCK, *accounts)) == 2
            await self.db.execute(works.POSTGRES_MOVE, *accounts)

    async def scan(self) -> None:
        assert len(await self.db.fetch(works.POSTGRES_SCAN, randrange(KEYS - SPAN))) == SPAN

    async def query(self) -> None:
        first = randrange(KEYS - SPAN)
        assert await self.db.fetchval(works.POSTGRES_QUERY, first, first + SPAN) == SPAN


async def repeat(operation: Callable[[], Awaitable[None]], end: float) -> int:
    count = 0
    while time.monotonic() < end:
        await operation()
        count += 1
    return count


async def main() -> None:
    address, most = SETUP["address"], SETUP["callers_max"]
    if SETUP["system"] == "rangedb":
        stores = [RangeDB(rangedb.AsyncClient(address))] * most
    else:
        stores = [Postgres(await asyncpg.connect(address)) for _ in range(most)]
    while line := await asyncio.to_thread(sys.stdin.readline):
        order = json.loads(line)
        end = time.monotonic() + order["seconds"]
        counts = await asyncio.gather(*(repeat(getattr(it, order["work"]), end) for it in stores[: order["callers"]]))
        print(sum(counts), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
