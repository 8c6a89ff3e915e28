"""Transactions that read many keys commit beside busy writers."""

import asyncio
import concurrent.futures
import contextlib
import random
import threading

from lossy import LossyGateway
from rangedb import AsyncClient, Client
from rangedb.v1.transactions_pb2 import BeginAgainRequest

KEYS = 2000
WRITERS = 16
ATTEMPTS_MAX = 10
TIMEOUT = 60


@contextlib.contextmanager
def writers(client, keys):
    """Each writes before, during and after the block, and none fails."""
    started, done = threading.Barrier(WRITERS + 1, timeout=TIMEOUT), threading.Event()

    def write():
        client.put(random.choice(keys), "before")
        started.wait()
        while not done.is_set():
            client.put(random.choice(keys), "during")
        client.put(random.choice(keys), "after")

    with concurrent.futures.ThreadPoolExecutor(WRITERS) as pool:
        running = [pool.submit(write) for _ in range(WRITERS)]
        try:
            started.wait()
            yield
        finally:
            done.set()
    for writer in running:
        writer.result()


def test_a_transaction_that_reads_a_busy_prefix_commits(database, prefix):
    keys, attempts = [f"{prefix}{number:04}" for number in range(KEYS)], []

    def read(txn):
        attempts.append(type(txn))
        assert attempts.count(type(txn)) <= ATTEMPTS_MAX
        txn.put(keys[0], "read")
        return txn.range(prefix=prefix)

    async def read_with_asyncio():
        async with AsyncClient(database.address, timeout=TIMEOUT) as client:
            return await client.transact(read, timeout=TIMEOUT)

    with Client(database.address, timeout=TIMEOUT) as client:
        client.batch(dict.fromkeys(keys, "v"))
        with writers(client, keys):
            assert len(client.transact(read, timeout=TIMEOUT)) == KEYS
            assert len(asyncio.run(read_with_asyncio())) == KEYS


def test_the_run_after_three_losses_asks_for_a_reservation(database, prefix):
    key, attempts = f"{prefix}key", []
    with Client(database.address) as rival, LossyGateway(database.address) as proxy, Client(proxy.address) as client:

        def lose_three_times(txn):
            attempts.append(txn.get(key))
            if len(attempts) <= 3:
                rival.put(key, "rival")
            txn.put(key, "won")

        client.transact(lose_three_times)
        assert rival.get(key) == b"won"
        assert [it.lost_attempts for it in proxy.requests_of("BeginAgain", BeginAgainRequest)] == [3]
