"""Writes batches through the Python client until it is killed. `measure.py` gives the arguments."""

import asyncio
import random
import sys

from rangedb import AsyncClient, RangeDBError

# Each has a connection of its own.
CONNECTIONS = 8


async def write(db, batch_keys, keys, value):
    while True:
        try:
            await db.batch({f"/bench/{key:010}": value for key in random.sample(range(keys), batch_keys)})
        except RangeDBError:
            await asyncio.sleep(0.01)


async def main(address, *load):
    clients, batch_keys, keys, value_bytes = map(int, load)
    dbs, value = [AsyncClient(address) for _ in range(CONNECTIONS)], random.randbytes(value_bytes)
    await asyncio.gather(*(write(dbs[it % CONNECTIONS], batch_keys, keys, value) for it in range(clients)))


asyncio.run(main(*sys.argv[1:]))
