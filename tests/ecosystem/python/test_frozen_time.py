"""Calls work, and end at their timeouts, while freezegun stops the clocks of an application's test."""

import socket
import subprocess
import sys

import pytest
from launcher import free_address

# In a process of its own, because the clocks stop for all threads, and a call that hangs must be killed.
PROGRAM = """
import asyncio, sys
from freezegun import freeze_time
from rangedb import AsyncClient, Client, Unavailable

date, key, address, *broken = sys.argv[1:]

async def main():
    async with AsyncClient(address) as db, db.lock(key) as lock, db.watch(key=key) as changes:
        assert await changes.poll(0.05) is None
        await lock.put(key, "2")
        assert (await changes.poll(30)).value == b"2"
    for other in broken:
        async with AsyncClient(other, timeout=0.2) as db:
            errors = await asyncio.gather(db.get(key), db.get(key), return_exceptions=True)
            errors += await asyncio.gather(db.get(key), return_exceptions=True)
            print(*{type(error).__name__ for error in errors})

with freeze_time(date):
    with Client([address, address]) as db:
        db.transact(lambda txn: txn.put(key, "1"), for_update=[key])
        assert [entry.value for entry in db.range(prefix=key)] == [b"1"]
    for other in broken:
        with Client(other, timeout=0.2) as db:
            try:
                db.put(key, "1")
            except Unavailable:
                print("Unavailable")
    asyncio.run(main())
"""


@pytest.mark.parametrize("date", ["2001-01-01", "2101-01-01"])
def test_calls_work_and_time_out_under_freezegun(database, prefix, date):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        broken = [free_address(), f"127.0.0.1:{silent.getsockname()[1]}"]
        command = [sys.executable, "-c", PROGRAM, date, prefix, database.address, *broken]
        assert subprocess.check_output(command, text=True, timeout=30).split() == ["Unavailable"] * 4
