"""Explicit and pessimistic transactions, batches with two branches, and holds."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import grpc
import pytest
from launcher import wait_until
from lossy import LossyGateway
from rangedb import AsyncClient, Client, Condition, Conflict, InvalidArgument, _hold, _range
from rangedb.v1 import admin_pb2, admin_pb2_grpc
from rangedb.v1.transactions_pb2 import AcquireRequest, RenewRequest, RollbackRequest

LIMIT = 60


def test_an_explicit_transaction_commits_once_or_reports_its_conflict(client, prefix):
    winner, loser = client.begin(), client.begin()
    assert loser.get(prefix) is None
    loser.put(prefix + "other", "lost")
    winner.put(prefix, "won")
    assert client.get(prefix) is None
    assert client.commit(winner) == client.get_entry(prefix).version
    with pytest.raises(Conflict):
        client.commit(loser)
    for wrong in (lambda: client.commit(winner), lambda: client.transact(client.commit)):
        with pytest.raises(InvalidArgument):
            wrong()
    assert client.count(prefix=prefix) == 1


@pytest.mark.parametrize("also", [None, "get", "check", "delete"])
def test_reads_without_conflict_see_the_snapshot_and_are_not_checked(client, prefix, also):
    hot, own = prefix + "hot", prefix + "own"
    client.put(hot, "old")
    txn = client.begin()
    client.put(hot, "new")
    txn.put(own, "own")
    assert txn.get(hot, conflict=False) == b"old"
    assert txn.get_many([hot, own], conflict=False) == [b"old", b"own"]
    assert [entry.value for entry in txn.range(prefix=prefix, conflict=False)] == [b"old", b"own"]
    if also:
        getattr(txn, also)(hot)
    with pytest.raises(Conflict) if also else contextlib.nullcontext():
        client.commit(client.resume(client.save(txn)))


def test_only_false_makes_a_read_without_conflict(client, prefix):
    txn = client.begin()
    txn.get(prefix, conflict=None)
    client.put(prefix, "new")
    txn.put(prefix + "own", "own")
    with pytest.raises(Conflict):
        client.commit(txn)


@pytest.mark.parametrize("pessimistic", [False, True])
def test_async_reads_without_conflict_need_one_run(database, client, prefix, pessimistic):
    async def run(txn):
        assert await txn.get(prefix, conflict=False) is None
        client.put(prefix, "new")
        assert await txn.get_many([prefix], conflict=False) == [None]
        assert await txn.range(prefix=prefix, conflict=False) == []
        txn.put(prefix + "own", "own")

    async def main():
        async with AsyncClient(database.address) as db:
            await db.transact(run, pessimistic=pessimistic)

    asyncio.run(main())
    assert client.get(prefix + "own") == b"own"


def test_a_conditional_applies_one_of_its_branches(client, prefix):
    absent = [Condition(prefix, exists=False)]
    for succeeded, value in ((True, b"first"), (False, b"again")):
        outcome = client.conditional(absent, {prefix: "first"}, otherwise={prefix: "again"})
        assert outcome.succeeded == succeeded and client.get_entry(prefix)[1:3] == (value, outcome.version)
    assert not client.conditional(absent, {prefix: None}).succeeded and client.get(prefix) == b"again"


def test_contending_pessimistic_transactions_lose_no_update(client, prefix):
    keys = [prefix + "a", prefix + "b"]

    def add(txn):
        for key in keys:
            txn.put(key, str(int(txn.get(key) or 0) + 1))

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda step: client.transact(add, for_update=keys[::step], timeout=LIMIT), [1, -1] * 4))
    assert client.get_many(keys) == [b"8", b"8"]


def test_a_pessimistic_transaction_checks_the_reads_that_it_has_not_locked(client, rival, prefix):
    def copy(txn):
        if (value := txn.get(prefix + "source")) is None:
            rival.put(prefix + "source", "new")
        txn.put(prefix, value or "stale")

    client.transact(copy, for_update=[prefix])
    assert client.get(prefix) == b"new"


@pytest.mark.parametrize("isolation", ["serializable", "snapshot", "read_committed"])
def test_a_pessimistic_transaction_is_applied_once_despite_lost_answers(lossy, client, prefix, isolation):
    async def add(txn):
        txn.put(prefix, (await txn.get(prefix) or b"") + b"x")

    async def main():
        async with AsyncClient(lossy.address) as through:
            await through.transact(add, isolation=isolation, pessimistic=True)

    lossy.responses_lost.update(Acquire=1, TakeSnapshot=1, Commit=1)
    asyncio.run(main())
    assert client.get(prefix) == b"x" and not any(lossy.responses_lost.values())


@pytest.mark.parametrize("is_async", [False, True])
def test_locked_keys_are_read_and_written_without_a_call(database, client, prefix, is_async):
    keys = [prefix + "b", prefix + "a"]
    client.put(keys[0], "old")

    def move(txn):
        assert txn.get_many(keys) == [b"old", None] and txn.get_for_update(keys[1]) is None
        txn.put(keys[1], txn.get(keys[0]))
        txn.delete(keys[0])

    async def move_async(txn):
        txn.put(keys[1], await txn.get(keys[0]))
        txn.delete(keys[0])

    async def main():
        async with AsyncClient(proxy.address) as through:
            await through.transact(move_async, for_update=keys)

    with LossyGateway(database.address, passes_metadata=True) as proxy, Client(proxy.address) as through:
        proxy.responses_lost["Commit"] = 1
        asyncio.run(main()) if is_async else through.transact(move, for_update=keys)
    calls = [name.rpartition("/")[2] for name, _ in proxy.requests]
    assert [it for it in calls if it not in ("Begin", "Renew")] == ["Acquire", "Commit", "Commit"]
    assert client.get_many(keys) == [None, b"old"]


@pytest.mark.parametrize("locks_first", [False, True])
def test_a_pessimistic_transaction_deletes_more_than_an_answer_holds(client, prefix, locks_first):
    keys = [f"{prefix}{number:02}" for number in range(56)]
    for key in keys:
        client.put(key, bytes(1 << 20), timeout=LIMIT)

    def delete(txn):
        for key in keys:
            txn.delete(key)

    client.transact(delete, pessimistic=True, for_update=keys * locks_first, timeout=LIMIT)
    assert client.count(prefix=prefix) == 0


@pytest.mark.parametrize("shared_limit_max", [4, 0], ids=["shared", "streamed"])
def test_a_range_at_read_committed_continues_at_its_version(client, rival, prefix, monkeypatch, shared_limit_max):
    monkeypatch.setattr("rangedb._share._RANGE_LIMIT_MAX", shared_limit_max)
    keys = [f"{prefix}{number}".encode() for number in range(4)]
    for key in keys:
        client.put(key, bytes(1 << 20), timeout=LIMIT)
    next_page = _range._StoredEntries._next_page

    async def next_page_and_break(entries):
        page = await next_page(entries)
        if entries._stream:
            entries._stream.cancel()
        entries._stream = None
        rival.delete(keys[-1])
        return page

    monkeypatch.setattr(_range._StoredEntries, "_next_page", next_page_and_break)
    entries = client.begin(isolation="read_committed").range(prefix=prefix, limit=len(keys))
    assert [entry.key for entry in entries] == keys


def test_keys_are_locked_although_their_values_exceed_a_response(database, client, prefix, monkeypatch):
    keys = [prefix + name for name in "abc"]
    for key in keys:
        client.put(key, bytes(4_000))
    monkeypatch.setattr("rangedb._gateways._OPTIONS", (("grpc.max_receive_message_length", 10_000),))
    with LossyGateway(database.address, passes_metadata=True) as proxy, Client(proxy.address) as small:
        small.transact(lambda txn: txn.put(keys[2], str(len(txn.get(keys[1])))), for_update=keys)
    assert client.get(keys[2]) == b"4000"
    assert [len(it.writes) for it in proxy.requests_of("Acquire", AcquireRequest)] == [3, 1, 1, 1]


def test_locks_precede_the_function_are_renewed_and_end_with_its_failure(lossy, client, prefix):
    def fail(txn):
        assert lossy.requests_of("Acquire", AcquireRequest)[0].writes[0].key == prefix.encode()
        txn.put(prefix, "v")
        wait_until("a renewal", lambda: lossy.requests_of("Renew", RenewRequest), LIMIT)
        raise KeyError

    with Client(lossy.address) as through, pytest.raises(KeyError):
        through.transact(fail, for_update=[prefix])
    wait_until("the rollback", lambda: lossy.requests_of("Rollback", RollbackRequest), LIMIT)
    assert client.get(prefix) is None


def test_a_hold_is_renewed_until_its_block_ends(database, client, prefix, monkeypatch):
    def holds():
        with grpc.insecure_channel(database.address) as channel:
            listed = admin_pb2_grpc.AdminStub(channel).ListHolds(admin_pb2.ListHoldsRequest(), timeout=LIMIT)
        return [hold for hold in listed.holds if hold.purpose == prefix]

    monkeypatch.setattr(_hold, "_RENEWAL_PAUSE", 0.05)
    client.put(prefix, "old")
    with client.hold(prefix) as version:
        client.put(prefix, "new")
        [first] = holds()
        wait_until("a renewal", lambda: holds()[0].expires_ms > first.expires_ms, LIMIT)
        assert [hold.version for hold in holds()] == [version] and client.get(prefix, at=version) == b"old"
    assert not holds()


def test_a_branch_reads_keys_as_they_are_before_its_writes(client, prefix):
    absent, other = [Condition(prefix, exists=False)], prefix + "other"
    client.put(other, "1")
    for expected in ([None, b"1"], [b"new"]):
        outcome = client.conditional(absent, {prefix: "new"}, reads=[prefix, other], otherwise_reads=[prefix])
        assert [entry and entry.value for entry in outcome.entries] == expected
        assert outcome == (outcome.succeeded, outcome.version)


@pytest.mark.parametrize("changed", [None, "read", "span/new", "checked"])
def test_a_resumed_transaction_keeps_its_snapshot_writes_and_conflicts(database, client, prefix, changed):
    client.put(prefix + "deleted", "1")
    txn = client.begin()
    txn.get(prefix + "read")
    txn.range(prefix=prefix + "span/")
    txn.check(prefix + "checked")
    txn.put(prefix + "put", "", ttl=600)
    txn.delete(prefix + "deleted")
    saved = client.save(txn)
    client.put(prefix + (changed or "unrelated"), "1")
    with Client(database.address) as other:
        for wrong in (lambda: client.commit(txn), lambda: other.resume(saved[:-1]), lambda: other.resume(bytes(4))):
            with pytest.raises(InvalidArgument):
                wrong()
        resumed = other.resume(saved)
        assert resumed.get_many([prefix + "put", prefix + "deleted"]) == [b"", None]
        if changed:
            assert other.resume(saved).get(prefix + changed) is None
            with pytest.raises(Conflict):
                other.commit(resumed)
        else:
            version = other.commit(resumed)
            put, deleted = client.get_entries([prefix + "put", prefix + "deleted"])
            assert put.version == version and put.ttl and deleted is None


@pytest.mark.parametrize("isolation", ["serializable", "snapshot", "read_committed"])
def test_keys_that_are_locked_during_the_function_lose_no_update(database, client, prefix, isolation):
    keys = [prefix + "b", prefix + "a"]

    async def add(txn):
        *values, step = await asyncio.gather(*map(txn.get_for_update, keys), txn.get(prefix))
        for key, value in zip(keys, values):
            txn.put(key, str(int(value or 0) + int(step)))
        return await txn.get_for_update(keys[0])

    async def main():
        async with AsyncClient(database.address) as db:
            runs = [db.transact(add, pessimistic=True, isolation=isolation, timeout=LIMIT) for _ in range(4)]
            return await asyncio.gather(*runs)

    client.put(prefix, "2")
    assert sorted(asyncio.run(main())) == [b"2", b"4", b"6", b"8"]
    assert client.get_many(keys) == [b"8", b"8"]


def test_the_victim_of_a_deadlock_runs_again_even_if_it_ignores_the_conflict(client, prefix):
    keys, locked = [prefix + "a", prefix + "b"], set()

    def append(first, second):
        def run(txn):
            txn.put(first, (txn.get_for_update(first) or b"") + b"x")
            locked.add(first)
            wait_until("both locks", lambda: len(locked) == 2, LIMIT)
            with contextlib.suppress(Conflict):
                txn.put(second, (txn.get_for_update(second) or b"") + b"x")

        client.transact(run, pessimistic=True, timeout=LIMIT)

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(append, keys, keys[::-1]))
    assert client.get_many(keys) == [b"xx", b"xx"]


def test_a_pessimistic_transaction_need_not_lock_and_no_other_can(lossy, client, prefix):
    lossy.responses_lost["Commit"] = 1000
    with Client(lossy.address, timeout=5) as through:
        through.transact(lambda txn: txn.put(prefix, "1"), pessimistic=True)
    assert client.transact(lambda txn: txn.range(prefix=prefix), pessimistic=True)[0].value == b"1"
    with pytest.raises(InvalidArgument, match="pessimistic"):
        client.transact(lambda txn: txn.get_for_update(prefix))


def test_the_snapshot_of_for_update_precedes_the_function(client, rival, prefix):
    def copy(txn):
        txn.check(prefix + "source")
        if (value := client.get(prefix + "source")) is None:
            rival.put(prefix + "source", "new")
        txn.put(prefix, value or "stale")

    client.transact(copy, for_update=[prefix], timeout=LIMIT)
    assert client.get(prefix) == b"new"


def test_threads_of_one_transaction_do_not_lock_with_the_same_token(lossy, prefix):
    both = threading.Barrier(2, timeout=LIMIT)

    def event():
        # Both threads are now asking for their turn.
        both.wait()
        return type(runtime).event(runtime)

    def run(txn):
        with mock.patch.object(runtime, "event", event), ThreadPoolExecutor(2) as threads:
            list(threads.map(txn.get_for_update, [prefix + "a", prefix + "b"]))

    with Client(lossy.address) as through:
        runtime = through._gateways.runtime
        through.transact(run, pessimistic=True, timeout=LIMIT)
    calls = {(it.token, it.writes[0].key) for it in lossy.requests_of("Acquire", AcquireRequest)}
    assert len(dict(calls)) == len(calls) >= 2


def test_keys_are_locked_in_the_order_of_the_calls_although_one_is_cancelled(lossy, prefix):
    keys = [(prefix + name).encode() for name in "abcd"]

    async def run(txn):
        async def first_and_last():
            await txn.get_for_update(keys[0])
            await txn.get_for_update(keys[3])

        calls = [first_and_last(), *map(txn.get_for_update, keys[1:3])]
        first, cancelled, third = map(asyncio.create_task, calls)
        asyncio.get_running_loop().call_soon(cancelled.cancel)
        await asyncio.gather(first, third)

    async def main():
        async with AsyncClient(lossy.address) as through:
            await through.transact(run, pessimistic=True, timeout=LIMIT)

    asyncio.run(main())
    locked = dict.fromkeys(it.writes[0].key for it in lossy.requests_of("Acquire", AcquireRequest))
    assert list(locked) == [keys[0], *keys[2:]]
