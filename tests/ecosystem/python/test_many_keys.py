"""What the shared scenarios leave out about calls for many keys: Python's forms, and lost responses."""

import asyncio
import pickle

import pytest
from rangedb import AsyncClient, Client, Condition, ConditionFailed, InvalidArgument, OutcomeUnknown
from rangedb.v1.key_value_pb2 import PutRequest


def test_every_asynchronous_range_is_awaited_iterated_or_a_task(database, prefix):
    async def read(source):
        awaited = await source.range(prefix=prefix)
        assert awaited == [entry async for entry in source.range(prefix=prefix)]
        assert awaited == await asyncio.create_task(source.range(prefix=prefix))
        return [entry.value for entry in awaited]

    async def main():
        async with AsyncClient(database.address) as client:
            await client.batch({prefix + "a": "1", prefix + "b": "2"})
            assert await read(client) == await client.transact(read) == [b"1", b"2"]

    asyncio.run(main())


@pytest.mark.parametrize("how", [{"max_age": 60}, {"follower": True}])
def test_reads_at_any_replica_include_own_writes_and_continue_after_a_break(client, prefix, how):
    keys = [prefix + "a", prefix + "b"]
    version = client.batch(dict.fromkeys(keys, "1"))
    assert [entry.version for entry in client.get_entries(keys, **how)] == [version] * 2
    assert client.count(prefix=prefix, **how) == 2
    entries = client.range(prefix=prefix, **how)
    next(entries)
    entries._entries._stream = None
    client.put(prefix + "c", "later")
    assert [entry.key.decode() for entry in entries] == keys[1:]


def test_a_guarded_batch_names_the_condition_that_failed(client, prefix):
    version = client.put(prefix, "1")
    with client.lock(prefix) as lock, pytest.raises(ConditionFailed) as raised:
        lock.batch({prefix: "2"}, conditions=[Condition(prefix, exists=True), Condition(prefix, value="")])
    failed = pickle.loads(pickle.dumps(raised.value))
    assert (failed.index, failed.value, failed.version) == (1, b"1", version)


def test_a_transaction_runs_again_if_a_checked_key_has_changed(client, rival, prefix):
    a, b, runs = prefix + "a", prefix + "b", []

    def run(transaction):
        # The transaction begins with its first read.
        transaction.get(b)
        if not runs:
            rival.put(a, "changed")
        runs.append(transaction)
        transaction.put(b, str(len(runs)))
        transaction.check(a)
        transaction.check(b)

    client.transact(run, isolation="snapshot")
    assert client.get_many([a, b]) == [b"changed", b"2"]


def test_a_range_is_deleted_once_although_all_responses_are_lost(client, lossy, prefix):
    client.put(prefix + "old", "1")
    lossy.responses_lost["DeleteRange"] = 1000
    with Client(lossy.address, timeout=1) as cut_off, pytest.raises(OutcomeUnknown) as raised:
        cut_off.delete_range(prefix=prefix)
    later = client.put(prefix + "new", "2")
    assert client.commit_status(pickle.loads(pickle.dumps(raised.value))) < later
    assert client.get_many([prefix + "old", prefix + "new"]) == [None, b"2"]


def test_likely_mistakes_are_refused(client, prefix):
    for call in (
        lambda: client.delete_range(),
        lambda: client.delete_range(prefix=""),
        lambda: client.delete_range(prefix),
        lambda: client.get_many("key"),
        lambda: client.get(prefix, follower=True, max_age=1),
        lambda: client.watch(prefix, key="a"),
        lambda: client.watch(prefix, kinds="put"),
        lambda: client.batch({prefix: "1"}, conditions={prefix: 7}),
        lambda: Condition(prefix, version=None),
    ):
        with pytest.raises(InvalidArgument):
            call()


@pytest.mark.parametrize("what", [{"version": 0}, {"exists": "false"}])
def test_a_condition_that_can_never_hold_is_refused(what):
    with pytest.raises(InvalidArgument):
        Condition("key", **what)


@pytest.mark.parametrize("wrong", [{"key": 1}, {"": "1"}, [("key", "1")]])
def test_a_wrong_branch_is_refused_also_if_it_is_not_taken(client, prefix, wrong):
    with pytest.raises(InvalidArgument):
        client.conditional([Condition(prefix, exists=False)], {prefix: "1"}, otherwise=wrong)
    assert client.get(prefix) is None


def test_a_stale_read_includes_a_write_that_commit_status_has_confirmed(lossy, client, prefix):
    lossy.responses_lost.update(Put=1000, CommitStatus=1000)
    with Client(lossy.address, timeout=2) as cut_off, pytest.raises(OutcomeUnknown) as raised:
        cut_off.put(prefix, "1")
    lossy.responses_lost.clear()
    later = client.put(prefix + "later", "1")
    with Client(lossy.address) as through:
        assert through.commit_status(raised.value)
        assert through.get_many([prefix], max_age=60) == [b"1"]
        # The confirmed version may be so old that servers could not recognize a retry with it.
        through.put(prefix, "2")
    assert lossy.requests_of("Put", PutRequest)[-1].context.seen_version >= later


def test_a_range_can_be_awaited_again_after_a_cancellation(database, client, prefix):
    async def main():
        async with AsyncClient(database.address) as db:
            entries = db.range(prefix=prefix)
            asyncio.current_task().cancel()
            with pytest.raises(asyncio.CancelledError):
                await entries
            return await entries

    client.put(prefix, "1")
    assert [entry.value for entry in asyncio.run(main())] == [b"1"]
