"""Transactions that read many keys commit beside busy writers."""

import asyncio
import concurrent.futures
import contextlib
import random
import threading

from lossy import LossyGateway
from rangedb import AsyncClient, Client, Conflict
from rangedb.v1.transactions_pb2 import BeginRequest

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


def test_each_run_passes_the_newest_retry_token(database, prefix):
    key, attempts = f"{prefix}key", []
    with Client(database.address) as rival, LossyGateway(database.address) as proxy, Client(proxy.address) as client:

        def lose_three_times(txn):
            attempts.append(txn.get(key))
            if len(attempts) == 3:
                raise Conflict("this one has no retry token")
            if len(attempts) < 3:
                rival.put(key, "rival")
            txn.put(key, "won")

        client.transact(lose_three_times)
        assert rival.get(key) == b"won"
        first, second, third, fourth = [it.retry_token for it in proxy.requests_of("Begin", BeginRequest)]
        assert not first
        assert len({first, second, third}) == 3
        assert fourth == third
