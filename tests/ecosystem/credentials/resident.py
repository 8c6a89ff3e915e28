"""An application that keeps a watch and a lock; `residents.py` describes its lines. Arguments: its kind and name."""

import asyncio
import os
import sys

from rangedb import AsyncClient, AsyncTransaction, Client, RangeDBError, Transaction

KIND, NAME = sys.argv[1:]
KEY, LOCK = f"values/{NAME}", f"locks/{NAME}"
LOGIN = ("bob", os.environ["PASSWORD"]) if "PASSWORD" in os.environ else None


def run_blocking() -> None:
    def write(txn: Transaction) -> None:
        if pauses:
            input(pauses.pop())
        txn.put(KEY, line)

    with Client(login=LOGIN) as db, db.lock(LOCK, ttl=30) as lock, db.watch(key=KEY) as changes:
        outcome = "ok"
        while line := input(f"{outcome}\n"):
            outcome, pauses = "ok", ["ok\n"] if line == "pause" else []
            try:
                if line != "watch":
                    lock.transact(write)
                assert next(changes).value == line.encode()
            except RangeDBError as error:
                outcome = repr(error)


async def run_async() -> None:
    async def write(txn: AsyncTransaction) -> None:
        if pauses:
            await asyncio.to_thread(input, pauses.pop())
        txn.put(KEY, line)

    db = AsyncClient(login=LOGIN, pipeline=True)
    async with db, db.lock(LOCK, ttl=30) as lock, db.watch(key=KEY) as changes:
        outcome = "ok"
        while line := await asyncio.to_thread(input, f"{outcome}\n"):
            outcome, pauses = "ok", ["ok\n"] if line == "pause" else []
            try:
                if line != "watch":
                    await lock.transact(write)
                assert (await changes.__anext__()).value == line.encode() == await db.get(KEY)
            except RangeDBError as error:
                outcome = repr(error)


if KIND == "asyncio":
    asyncio.run(run_async())
else:
    run_blocking()
