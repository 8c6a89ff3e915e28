"""Transactions that would lose every run fail or warn, and a very first write has an id."""

import asyncio
import contextlib
import subprocess
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
from launcher import ENVIRONMENT, program, wait_until
from rangedb import AsyncClient, Client, InvalidArgument, OutcomeUnknown, RangeDBWarning

pytestmark = pytest.mark.filterwarnings("error::rangedb.RangeDBWarning")

HELPERS = {
    "transact": lambda db, key: db.transact(lambda txn: txn.put(key, "1"), timeout=1),
    "for_update": lambda db, key: db.transact(lambda txn: txn.put(key, "1"), for_update=[key], timeout=1),
    "increment": lambda db, key: db.increment(key, timeout=1),
    "delete_range": lambda db, key: db.delete_range(prefix=key, timeout=1),
}


@pytest.mark.parametrize("helper", HELPERS)
@pytest.mark.parametrize("locks", [False, True])
def test_a_nested_write_is_refused_before_it_is_sent(client, prefix, helper, locks):
    def order(txn):
        txn.get(prefix)
        HELPERS[helper](client, prefix)

    client.put(prefix, "0")
    with pytest.raises(InvalidArgument, match="conflicts with itself"):
        client.transact(order, for_update=[prefix] * locks)
    assert client.get(prefix) == b"0"


def test_a_nested_write_is_not_repeated_if_the_key_is_read_later(client, prefix):
    with pytest.raises(InvalidArgument, match="is not undone"):
        client.transact(lambda txn: (client.increment(prefix), txn.range(prefix=prefix), txn.put(prefix + "order", "")))
    assert client.get_many([prefix, prefix + "order"]) == [b"1", None]


def test_a_transaction_fails_also_if_its_function_ignores_the_refusal(client, prefix):
    def order(txn):
        txn.put(prefix + "order", txn.get(prefix) or "")
        with contextlib.suppress(InvalidArgument):
            client.transact(lambda _: client.increment(prefix))

    with pytest.raises(InvalidArgument, match="was not sent"):
        client.transact(order, timeout=0)
    assert client.count(prefix=prefix) == 0


def test_other_keys_increments_and_other_threads_are_not_refused(client, prefix):
    def run(txn):
        txn.increment(prefix + "sum")
        client.increment(prefix + "sum")
        if txn.get(prefix) is None:
            thread.submit(client.put, prefix, "1").result()

    with ThreadPoolExecutor(1) as thread:
        client.transact(run)
    client.transact(lambda txn: txn.get_for_update(prefix), pessimistic=True)
    assert client.get(prefix + "sum") == b"3"


def test_only_a_task_of_the_function_is_refused(database, prefix):
    async def main():
        async def rival():
            await has_read.wait()
            await db.put(prefix, "rival")

        async def order(txn):
            await txn.get(prefix)
            has_read.set()
            await other
            await asyncio.gather(db.batch({prefix: "nested"}))

        async with AsyncClient(database.address) as db:
            has_read, other = asyncio.Event(), asyncio.create_task(rival())
            with pytest.raises(InvalidArgument, match="conflicts with itself"):
                await db.transact(order)
            assert await db.get(prefix) == b"rival"

    asyncio.run(main())


def test_the_first_conflict_with_a_renewal_warns(client, prefix):
    def scan(txn):
        counts.append(len(seen))
        if len(counts) == 1:
            lease, _token = txn.range(prefix=prefix + "ledger/")
            wait_until("a renewal", lambda: client.get_entry(lease.key).version > lease.version)
        txn.put(prefix + "total", "0")

    counts = []
    with client.lock(prefix + "ledger", ttl=4) as lock, warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always", RangeDBWarning)
        lock.transact(scan)
    assert counts == [0, 1] and "name the lock outside" in str(seen[0].message)


def test_the_status_of_a_very_first_write_is_answered(client, lossy, prefix):
    lossy.responses_lost.update(Put=1000, CommitStatus=1000)
    with Client(lossy.address) as db:
        with pytest.raises(OutcomeUnknown) as unknown:
            db.put(prefix, "1", timeout=1)
        lossy.responses_lost.clear()
        assert db.commit_status(unknown.value) == client.get_entry(prefix).version


def test_the_first_write_of_the_command_line_has_an_id_without_a_seen_version(client, lossy, prefix):
    # The proxy drops the metadata that has the seen version.
    lossy.responses_lost["Increment"] = 1
    command = [program("rangedb-cli"), "increment", prefix, "--endpoints", lossy.address, "--timeout", "60s"]
    subprocess.run(command, env=ENVIRONMENT, check=True)
    assert client.get(prefix) == b"1"
