"""Many callers wait for one lock, in both clients."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from unittest import mock

import pytest
from launcher import wait_until
from rangedb import AsyncClient, Client, LockTimeout, RangeDBError
from rangedb._gateways import Gateways

# Below the time after which a waiter tries out of turn.
LIMIT = 50
HOUR = 3600


@contextmanager
def blocking_turns(address):
    def turn(name, timeout):
        with db.lock(name, ttl=HOUR, timeout=timeout) as lock:
            return lock.token

    with ThreadPoolExecutor(32) as threads, Client(address) as db:
        yield lambda name, timeout=LIMIT: threads.submit(turn, name, timeout)


@contextmanager
def async_turns(address):
    async def turn(name, timeout):
        async with db.lock(name, ttl=HOUR, timeout=timeout) as lock:
            return lock.token

    db, loop = AsyncClient(address), asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    with ExitStack() as stack:
        thread.start()
        stack.callback(loop.close)
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        stack.callback(lambda: asyncio.run_coroutine_threadsafe(db.close(), loop).result())
        yield lambda name, timeout=LIMIT: asyncio.run_coroutine_threadsafe(turn(name, timeout), loop)


@pytest.fixture(params=[blocking_turns, async_turns])
def start_turn(request, database):
    """Starts a caller that acquires a lock and releases it. Its future has the token."""
    with request.param(database.address) as start:
        yield start


def wait_for_places(client, name, count):
    line = name + "/.lock/lease/line/"
    wait_until(f"{count} callers wait", lambda: len(list(client.range(prefix=line))) == count, LIMIT)


def test_an_acquisition_costs_no_more_with_many_waiters(start_turn, client, prefix):
    def calls_of_a_turn(waiters):
        with mock.patch.object(Gateways, "call", autospec=True, side_effect=Gateways.call) as spy:
            with client.lock(prefix, ttl=HOUR):
                turns = [start_turn(prefix) for _ in range(waiters)]
                wait_for_places(client, prefix, waiters)
            assert len({turn.result() for turn in turns}) == waiters
        return sum(call.args[0] is not client._gateways for call in spy.call_args_list) / waiters

    few, many = calls_of_a_turn(4), calls_of_a_turn(32)
    print(f"{few} calls an acquisition with 4 waiters, {many} with 32")
    assert 0 < many <= 2 * few
    assert not client.range(prefix=prefix)


def test_each_gets_its_turn_among_callers_that_ask_again_at_once(start_turn, prefix):
    waiters, served = 8, set()

    def loop(number):
        while len(served) < waiters:
            start_turn(prefix).result()
            served.add(number)

    with ThreadPoolExecutor(waiters) as threads:
        list(threads.map(loop, range(waiters)))
    assert len(served) == waiters


def test_dead_waiters_are_overtaken(start_turn, database, client, prefix):
    with client.lock(prefix, ttl=HOUR):
        # A closed client sends nothing more, so its places stay.
        with blocking_turns(database.address) as start_doomed:
            dead = [start_doomed(prefix) for _ in range(2)]
            wait_for_places(client, prefix, 2)
        assert all(isinstance(turn.exception(), RangeDBError) for turn in dead)
        survivor = start_turn(prefix, None)
        wait_for_places(client, prefix, 3)
    survivor.result(LIMIT)
    assert not client.range(prefix=prefix)


def test_a_waiter_leaves_the_line_at_its_timeout(start_turn, client, prefix):
    with client.lock(prefix, ttl=HOUR):
        assert isinstance(start_turn(prefix, 0.3).exception(), LockTimeout)
        wait_for_places(client, prefix, 0)


@pytest.mark.parametrize("timeout", [0, 0.0005, LIMIT])
def test_a_free_lock_is_acquired_although_a_dead_waiter_was_next(start_turn, client, prefix, timeout):
    client.put(prefix + "/.lock/lease/next", "")
    assert start_turn(prefix, timeout).result()


def test_the_longest_name_needs_no_line(start_turn, prefix):
    turns = [start_turn(prefix.ljust(8192 - len("/.lock/lease"), "n")) for _ in range(3)]
    assert len({turn.result() for turn in turns}) == 3
