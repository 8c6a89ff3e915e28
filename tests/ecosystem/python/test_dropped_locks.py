"""A lock stays held if the program does not keep its object."""

import asyncio
import gc
import subprocess
import sys

import pytest
from launcher import Process, wait_until
from rangedb import AsyncClient, Client

TTL = 4
KINDS = ("campaign", "try_lock", "lock")

pytestmark = pytest.mark.filterwarnings("ignore:.*dropped without a release")


def check_renewed(client: Client, names: list[str]) -> None:
    """Waits until each lease is renewed or has expired."""

    def versions() -> list[int]:
        leases = [client.get_entry(f"{name}/.lock/lease") for name in names]
        assert all(leases), "a dropped lock has expired"
        return [lease.version for lease in leases]

    gc.collect()
    first = versions()
    wait_until("the renewals", lambda: all(new > old for new, old in zip(versions(), first)))
    assert not any(client.try_lock(name) for name in names)


def test_a_dropped_lock_is_renewed_while_its_thread_runs(client: Client, prefix: str) -> None:
    client.elect(f"{prefix}campaign").campaign("me", ttl=TTL)
    assert client.try_lock(f"{prefix}try_lock", ttl=TTL)
    assert client.lock(f"{prefix}lock", ttl=TTL).token
    check_renewed(client, [prefix + kind for kind in KINDS])


def test_a_dropped_lock_outlasts_the_task_that_took_it(database: Process, client: Client, prefix: str) -> None:
    async def take(db: AsyncClient) -> None:
        await db.elect(f"{prefix}campaign").campaign("me", ttl=TTL)
        assert await db.try_lock(f"{prefix}try_lock", ttl=TTL)
        assert (await db.lock(f"{prefix}lock", ttl=TTL)).token

    async def main() -> None:
        async with AsyncClient(database.address) as db:
            await asyncio.create_task(take(db))
            await asyncio.to_thread(check_renewed, client, [prefix + kind for kind in KINDS])

    asyncio.run(main())


def test_a_dropped_lock_of_the_main_thread_lasts_until_the_exit(database: Process, client: Client, prefix: str) -> None:
    program = f"""
import sys, threading, rangedb

def work():
    threading.main_thread().join()
    print("working", flush=True)
    sys.stdin.read()

rangedb.Client({database.address!r}).lock({prefix!r}, ttl={TTL})
threading.Thread(target=work).start()
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"working\n"
        check_renewed(client, [prefix])
