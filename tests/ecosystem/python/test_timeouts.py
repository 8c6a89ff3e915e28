"""Servers that hang or start late, and waits that are interrupted."""

import asyncio
import contextlib
import inspect
import os
import signal
import threading
import time
from collections import deque
from concurrent.futures import Future
from pathlib import Path
from unittest import mock

import pytest
from launcher import Launcher, free_address, wait_until
from rangedb import AsyncClient, Client, Condition, OutcomeUnknown, RangeDBError, Unavailable
from rangedb.v1.key_value_pb2 import CommitStatusRequest

LIMIT = 60
HOUR = 3600
# These methods of a client send no request.
LOCAL = {"close", "save", "resume", "elect"}


def freeze(gateway):
    gateway.signal(signal.SIGSTOP)
    threads = Path(f"/proc/{gateway.process.pid}/task")

    def has_stopped():
        # Each thread stops by itself, and may end instead.
        with contextlib.suppress(OSError):
            return all("(stopped)" in it.read_text() for it in threads.glob("*/status"))

    wait_until("the stop", has_stopped, LIMIT)


def in_thread(call, *arguments):
    """The thread is a daemon, so that a call that hangs does not keep the tests from ending."""
    future = Future()

    def run():
        try:
            future.set_result(call(*arguments))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


@contextlib.contextmanager
def times_out(name, times):
    began = time.monotonic()
    with pytest.raises((Unavailable, OutcomeUnknown)) as raised:
        yield
    assert "TLS" not in str(raised.value)
    times[name] = time.monotonic() - began


def check_times(times):
    slowest = max(times, key=times.get)
    print(f"speed: the slowest call at a frozen server: {slowest}, {times[slowest]:.2f} s, bound 3 s")
    if os.environ.get("RANGEDB_TEST_SPEED") == "1":
        assert times[slowest] <= 3


def all_calls(db, key, held, released, leadership, reader, writer):
    """Every call with one second, for both kinds of clients. The timeout of the client is never reached."""
    unknown = OutcomeUnknown(CommitStatusRequest(key=b"k", transaction_id=1).SerializeToString())
    election, sql = db.elect(key + "free"), 'SELECT * FROM "a"'
    with_timeout = {
        "get": (db.get, key),
        "get_entry": (db.get_entry, key),
        "get_many": (db.get_many, [key]),
        "get_entries": (db.get_entries, [key]),
        "range": (db.range, key, key + "z"),
        "count": (db.count, key, key + "z"),
        "query": (db.query, sql),
        "query_stream": (db.query_stream, sql),
        "watch": (db.watch, key),
        "put": (db.put, key, "v"),
        "set_ttl": (db.set_ttl, key, HOUR),
        "delete": (db.delete, key),
        "delete_range": (db.delete_range, key, key + "z"),
        "increment": (db.increment, key),
        "batch": (db.batch, {key: "v"}),
        "conditional": (db.conditional, [Condition(key, exists=True)], {}),
        "transact": (db.transact, lambda txn: txn.get(key)),
        "transact_versioned": (db.transact_versioned, lambda txn: txn.get(key)),
        "begin": (db.begin,),
        "commit": (db.commit, writer),
        "commit_status": (db.commit_status, unknown),
        "channel": (db.channel,),
        "hold": (db.hold, "test"),
        "lock": (db.lock, key + "free"),
        "try_lock": (db.try_lock, key + "free"),
        "campaign": (election.campaign, "me"),
        "leader": (election.leader,),
        "observe": (election.observe,),
        "resign": (leadership.resign,),
        "release": (released.release,),
        "lock.put": (held.put, key, "v"),
        "lock.delete": (held.delete, key),
        "lock.batch": (held.batch, {key: "v"}),
        "lock.transact": (held.transact, print),
    }
    assert {name for name in dir(db) if not name.startswith("_")} - LOCAL <= set(with_timeout)
    calls = {name: lambda call=call: call[0](*call[1:], timeout=1) for name, call in with_timeout.items()}
    calls["transaction.get"] = lambda: reader.get(key)
    calls["transaction.get_many"] = lambda: reader.get_many([key])
    calls["transaction.range"] = lambda: reader.range(prefix=key)
    return calls


def test_every_call_keeps_its_timeout_at_a_frozen_server(gateways, prefix):
    times = {}

    def check(name, call):
        with times_out(name, times):
            result = call()
            next(result) if hasattr(result, "__next__") else result.__enter__()

    with Client(gateways[0].address, timeout=HOUR) as db, db.watch(prefix + "quiet") as changes:
        locks = [db.lock(prefix + name, ttl=HOUR) for name in "ab"] + [db.elect(prefix).campaign("me", ttl=HOUR)]
        reader, writer = db.resume(db.save(db.begin()), timeout=1), db.begin()
        writer.put(prefix, "v")
        calls = all_calls(db, prefix, *locks, reader, writer)
        freeze(gateways[0])
        running = [in_thread(check, *named) for named in calls.items()]
        assert changes.poll(1) is None
        for call in running:
            call.result(LIMIT)
    check_times(times)


def test_every_awaited_call_keeps_its_timeout_at_a_frozen_server(gateways, prefix):
    times = {}

    async def check(name, call):
        with times_out(name, times):
            result = call()
            if inspect.isawaitable(result):
                await result
            else:
                await (result.__anext__() if hasattr(result, "__anext__") else result.__aenter__())

    async def main():
        async with AsyncClient(gateways[0].address, timeout=HOUR) as db:
            changes = await db.watch(prefix + "quiet")
            locks = [await db.lock(prefix + name, ttl=HOUR) for name in "ab"]
            locks.append(await db.elect(prefix).campaign("me", ttl=HOUR))
            reader, writer = db.resume(db.save(await db.begin()), timeout=1), await db.begin()
            writer.put(prefix, "v")
            calls = all_calls(db, prefix, *locks, reader, writer)
            freeze(gateways[0])
            checks = asyncio.gather(changes.poll(1), *(check(*named) for named in calls.items()))
            assert not any(await asyncio.wait_for(checks, LIMIT))

    asyncio.run(main())
    check_times(times)


@pytest.mark.parametrize("step", ["read", "commit", "lock", "pessimistic commit"])
def test_a_transaction_keeps_its_timeout_if_the_server_freezes_during_it(gateways, prefix, step):
    times, reached = {}, []

    def run(txn):
        if step == "pessimistic commit":
            txn.get_for_update(prefix)
        reached.append(freeze(gateways[0]))
        {"read": txn.get, "lock": txn.get_for_update}.get(step, txn.delete)(prefix)

    def check():
        with times_out(step, times):
            db.transact(run, timeout=1, pessimistic=step not in ("read", "commit"))
        return reached

    with Client(gateways[0].address, timeout=HOUR) as db:
        # On a slow machine the second is over before the function runs.
        wait_until("the function has run", lambda: in_thread(check).result(LIMIT), LIMIT)
    check_times(times)


def test_the_default_timeout_of_a_transaction_does_not_shorten_its_steps(gateways, prefix):
    real, skipped = time.monotonic, []

    def run(txn):
        # The function takes 35 s, and its commit more than the shortest step.
        skipped.append(35)
        txn.put(prefix, "1")
        freeze(gateways[0])
        threading.Timer(2, gateways[0].signal, [signal.SIGCONT]).start()

    clock = mock.Mock(monotonic=lambda: real() + sum(skipped))
    with Client(gateways[0].address, timeout=2 * LIMIT) as db, mock.patch("rangedb._limit.time", clock):
        db.transact(run)
        assert len(skipped) == 1 and db.get(prefix) == b"1"


def test_a_program_may_start_before_its_database(tmp_path):
    launcher, address = Launcher(tmp_path), free_address()
    with launcher.killed_on_failure(), Client(address, timeout=2 * LIMIT) as db:
        written = in_thread(db.put, "k", "v")
        with Client(address, timeout=1) as impatient, pytest.raises(Unavailable, match="refused"):
            impatient.get("k")
        launcher.start_server(address=address)
        assert written.result() > 0
    launcher.kill()


@contextlib.contextmanager
def interrupted():
    """The block must wait until a signal handler raises."""

    def interrupt(*_):
        raise TimeoutError

    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        with pytest.raises(TimeoutError):
            signal.setitimer(signal.ITIMER_REAL, 0.3)
            yield
    finally:
        signal.signal(signal.SIGALRM, before)


def test_a_watch_goes_on_after_a_signal_and_after_a_timeout(client, prefix):
    with client.watch(prefix) as changes:
        with interrupted():
            next(changes)
        version = client.put(prefix, "1")
        assert next(changes).version == version
        assert changes.poll(0.01) is None
        with interrupted():
            changes.poll(LIMIT)
        versions = [client.put(prefix, value) for value in "23"]
        assert [changes.poll(LIMIT).version, next(changes).version] == versions
    with pytest.raises(RangeDBError, match="closed"):
        changes.poll(LIMIT)


def test_the_version_of_a_watch_stays_behind_changes_that_arrive_after_a_timeout(client, prefix):
    halfway, go_on = threading.Event(), threading.Event()

    class Interleaved(deque):
        """Stops the receiving thread after the first change, and lets it finish when the reader sees no other."""

        def append(self, change):
            super().append(change)
            halfway.set()
            go_on.wait(LIMIT)

        def __len__(self):
            length = super().__len__()
            if length == 0 and halfway.is_set():
                go_on.set()
                wait_until("the whole response", lambda: changes._watch._request.after_version >= version, LIMIT)
            return length

    with client.watch(prefix) as changes:
        changes._watch._ready = Interleaved()
        assert changes.poll(0) is None
        version = client.batch({prefix + "a": "1", prefix + "b": "2"})
        # A response without changes ends the thread, and the next poll starts another one.
        early = []
        wait_until("the first change", lambda: early.append(changes.poll(0)) or halfway.is_set(), LIMIT)
        first = early[-1] or changes.poll(0.01)
        go_on.set()
        assert (first or changes.poll(LIMIT)).version == version > changes.version
        assert changes.poll(LIMIT).version == version <= changes.version


def test_a_range_does_not_end_early_after_a_signal(gateways, prefix):
    with Client(gateways[0].address, timeout=LIMIT) as db:
        db.put(prefix, "1")
        entries = db.range(prefix=prefix)
        freeze(gateways[0])
        with interrupted():
            next(entries)
        gateways[0].signal(signal.SIGCONT)
        assert [entry.value for entry in entries] == [b"1"]
