"""Gateways at different distances: which one gets the calls, and that a distant waiter keeps its turn."""

import asyncio
import contextlib
import inspect
import math
import os
import re
import socket
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from launcher import wait_until
from lossy import LossyGateway
from rangedb import AsyncClient, Client, LockTimeout, Unavailable
from rangedb.v1.key_value_pb2 import GetRequest

FAR = 0.4
LIMIT = 60


@pytest.fixture
def proxy(database):
    with contextlib.ExitStack() as stack:
        yield lambda delay: stack.enter_context(LossyGateway(database.address, passes_metadata=True, delay=delay))


async def result(call):
    return await call if inspect.isawaitable(call) else call


async def serving(db, proxies):
    """Runs a survey, and returns the proxies that get the next call."""
    key, surveys = os.urandom(8).hex().encode(), db._gateways._surveys
    if surveys.due < math.inf:
        surveys.due = 0
    await result(db.get("k"))
    await surveys._ended.wait(LIMIT)
    await result(db.get(key))
    return [it for it in proxies if key in (request.key for request in it.requests_of("Get", GetRequest))]


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_client_moves_to_a_near_gateway_only_while_that_serves(proxy, kind):
    near, far = both = [proxy(0), proxy(FAR / 2)]

    async def moves(db):
        # On a busy machine a survey may miss the near gateway.
        for _ in range(5):
            if await serving(db, both) == [near]:
                return True
        return False

    async def main(silent):
        db = kind([near.address, far.address, silent], timeout=LIMIT)
        db._gateways._current, near.requests_lost = 1, {"Check": 1}
        assert await serving(db, both) == [far]
        assert await moves(db)
        near.requests_lost = {"Get": 1}
        assert await serving(db, both) == [far]
        assert await moves(db)
        await result(db.close())

    with socket.create_server(("127.0.0.1", 0)) as listener:
        asyncio.run(main(f"127.0.0.1:{listener.getsockname()[1]}"))


def test_equally_near_gateways_share_the_clients(proxy):
    both, used = [proxy(0), proxy(0)], set()
    for _ in range(24):
        with Client([it.address for it in both], timeout=LIMIT) as db:
            used.update(asyncio.run(serving(db, both)))
    assert used == set(both)


def test_a_client_leaves_a_gateway_that_hangs_also_after_a_slow_call(proxy, database):
    endpoints = [proxy(3600).address, database.address]

    def fails_over():
        with Client(endpoints, timeout=3) as db, contextlib.suppress(Unavailable):
            db._gateways._current = 0
            db._gateways.allowance.record(0, FAR)
            return db.get("absent") is None

    # A busy machine may miss the time for the second attempt.
    wait_until("a call succeeds", fails_over, LIMIT)


def test_a_lock_and_its_release_are_one_call_each_and_one_endpoint_is_not_probed(proxy, prefix):
    only = proxy(0.01)
    with Client(only.address) as db:
        db.lock(prefix, ttl=3600).release()
    # The gateway refuses the first call, to name its cluster.
    assert [method for method, _ in only.requests] == ["/rangedb.v1.KeyValue/Conditional"] * 3


def test_a_distant_waiter_names_its_allowance_and_leaves_at_its_timeout(proxy, client, prefix):
    line = prefix + "/.lock/lease/line/"
    with Client(proxy(FAR).address) as far, client.lock(prefix, ttl=3600), client.watch(prefix=line) as places:
        far.get(prefix)
        with pytest.raises(LockTimeout):
            far.lock(prefix, timeout=1.5)
        assert re.search(rb"/\d{20}\+3200$", places.poll(LIMIT).key)
        wait_until("the place is gone", lambda: not client.range(prefix=line), LIMIT)


def test_a_waiter_grants_the_allowance_of_the_place_ahead(client, prefix):
    line = prefix + "/.lock/lease/line/"
    client.put(place := f"{line}{1:020}+3200", "")
    with ThreadPoolExecutor(1) as threads:
        with client.lock(prefix, ttl=3600):
            waiter = threads.submit(client.lock, prefix, timeout=LIMIT)
            wait_until("both wait", lambda: len(list(client.range(prefix=line))) == 2, LIMIT)
        assert not wait([waiter], 1).done
        client.delete(place)
        waiter.result().release()
