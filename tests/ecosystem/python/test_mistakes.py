"""Calls that are probably mistakes, and locks that are lost or dropped: each gets a warning or an error."""

import asyncio
import contextlib
import itertools
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
import rangedb
from launcher import wait_until
from rangedb import AsyncClient, Client, Condition, Conflict, InvalidArgument, LockLost, RangeDBError

LIMIT = 60
HOUR = 3600

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")


@contextlib.contextmanager
def warns(text):
    """The block has one warning, which names a line of this file."""
    with pytest.warns(RuntimeWarning, match=text) as caught:
        yield
    assert [(it.category, it.filename) for it in caught] == [(rangedb.RangeDBWarning, __file__)]


def test_a_lock_refuses_a_second_block(client, prefix):
    lock = client.lock(prefix, ttl=HOUR)
    with lock:
        pass
    with pytest.raises(RangeDBError, match="already used"), lock:
        pytest.fail("the block runs without the lock")
    leadership = client.elect(prefix).campaign("me", ttl=HOUR)
    leadership.resign()
    with pytest.raises(LockLost), leadership:
        pytest.fail("the block runs without the lock")


def test_a_lock_admits_one_of_several_threads(client, prefix):
    lock, inside = client.lock(prefix, ttl=HOUR), []

    def work(_):
        with contextlib.suppress(RangeDBError), lock:
            inside.append(lock.held)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(4)))
    assert inside == [True]


def test_asynchronous_locks_and_holds_refuse_a_second_block(database, prefix):
    async def main():
        async with AsyncClient(database.address) as db:
            for once in (await db.lock(prefix + "a", ttl=HOUR), db.lock(prefix + "b", ttl=HOUR), db.hold("test")):
                async with once:
                    pass
                with pytest.raises(RangeDBError, match="already used"):
                    async with once:
                        pytest.fail("the block runs without it")

    asyncio.run(main())


def test_a_block_that_has_lost_its_lock_raises(lossy, client, prefix):
    with pytest.raises(LockLost), client.lock(prefix, ttl=HOUR):
        client.delete_range(prefix=prefix)
    with pytest.raises(KeyError), client.lock(prefix, ttl=HOUR):
        client.delete_range(prefix=prefix)
        raise KeyError("the error of the block says more")
    with client.elect(prefix).campaign("me", ttl=HOUR) as leadership:
        client.delete_range(prefix=prefix)
        with pytest.raises(LockLost):
            leadership.resign()
    with pytest.raises(LockLost), client.lock(prefix, ttl=HOUR) as lock:
        client.delete_range(prefix=prefix)
        lock.put(prefix, "the error suffices")
    with Client(lossy.address) as through:
        with through.lock(prefix, ttl=HOUR):
            # The repeated release finds no keys.
            lossy.responses_lost["Conditional"] = 1
        lossy.requests_lost["Put"] = 1 << 30
        with pytest.raises(LockLost), through.lock(prefix, ttl=1) as lock:
            lock.wait_lost(LIMIT)


def test_a_block_that_stalls_its_event_loop_beyond_the_time_to_live_raises(database, client, prefix):
    async def main():
        async with AsyncClient(database.address) as db, db.lock(prefix, ttl=2):
            client.lock(prefix, ttl=HOUR, timeout=LIMIT).release()
            overlaps.append(True)

    overlaps = []
    with pytest.raises(LockLost):
        asyncio.run(main())
    assert overlaps


def test_a_conditional_is_true_if_it_has_succeeded(database, client, prefix):
    def take(db, name):
        return db.conditional([Condition(prefix, exists=False)], {prefix: name})

    async def main():
        async with AsyncClient(database.address) as db:
            return await take(db, "eve")

    assert take(client, "ann")
    assert not take(client, "bob") and not asyncio.run(main())


def test_a_range_or_a_stream_of_rows_is_true_if_it_has_items(database, client, prefix):
    sql = f'SELECT _key FROM "{prefix}"'
    assert not client.range(prefix=prefix) and not client.query_stream(sql)
    client.put(prefix, "{}")
    for items in (client.range(prefix=prefix), client.query_stream(sql)):
        assert items and len(list(items)) == 1 and items

    async def main():
        async with AsyncClient(database.address) as db:
            assert await db.range(prefix=prefix) and not await db.range(prefix=prefix + "x")
            for unread in (db.range(prefix=prefix), (await db.begin()).range(prefix=prefix), db.query_stream(sql)):
                with pytest.raises(RangeDBError, match="not read yet"):
                    bool(unread)

    asyncio.run(main())


def test_a_second_pass_over_a_range_or_a_stream_of_rows_raises(database, client, prefix):
    sql = f'SELECT _key FROM "{prefix}"'
    client.put(prefix, "{}")
    for items in (client.range(prefix=prefix), client.query_stream(sql)):
        first = iter(items)
        assert [len(list(itertools.islice(first, 5))) for _ in range(2)] == [1, 0]
        with pytest.raises(RangeDBError, match="already read"):
            list(items)

    async def main():
        async with AsyncClient(database.address) as db:
            for items in (db.range(prefix=prefix), db.query_stream(sql)):
                assert len([it async for it in items]) == 1
                with pytest.raises(RangeDBError, match="already read"):
                    _ = [it async for it in items]

    asyncio.run(main())


def test_the_lock_of_a_thread_that_has_ended_expires(client, prefix):
    def work():
        lock = client.lock(prefix, ttl=3)
        assert lock.held

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        thread = threading.Thread(target=work)
        thread.start()
        thread.join()
    client.lock(prefix, timeout=LIMIT).release()
    assert ["dropped without a release" in str(it.message) for it in caught] == [True]


def test_a_dropped_lock_warns_at_its_line(client, prefix):
    with warns("dropped without a release, and is held until the thread"):
        client.lock(prefix)


def test_none_as_a_version_is_refused(client, prefix):
    client.put(prefix, "1", if_absent=True, if_version=None)
    for write in (
        lambda **condition: client.put(prefix, "2", **condition),
        lambda **condition: client.set_ttl(prefix, HOUR, **condition),
        lambda **condition: client.delete(prefix, **condition),
    ):
        before = client.get_entry(prefix).version
        with pytest.raises(InvalidArgument, match="if_absent=True"):
            write(if_version=None)
        assert client.get_entry(prefix).version == before
        assert write() < write(if_version=rangedb.ANY_VERSION)


def test_none_as_a_prefix_or_key_is_refused(client, prefix):
    for call in [
        lambda: client.range(prefix=None),
        lambda: client.count(prefix=None),
        lambda: client.begin().range(prefix=None, limit=1),
        lambda: client.watch(None).close(),
        lambda: client.watch(key=None).close(),
    ]:
        with pytest.raises(InvalidArgument, match="is None"):
            call()
    client.range(), client.range(prefix=""), client.count(prefix, prefix + "z", prefix=None)
    client.watch(None, key=prefix).close(), client.watch(prefix, key=None).close()


def test_none_as_a_cursor_is_the_first_page(client, prefix):
    client.batch({f"{prefix}{number:02}": "{}" for number in range(25)})
    sql, cursor, rows = f'SELECT _key FROM "{prefix}" LIMIT 10', None, []
    while not rows or cursor:
        page = client.query(sql, cursor=cursor)
        rows, cursor = rows + page.rows, page.cursor
    assert len(rows) == 25 and client.query(sql).cursor is None


def test_a_lone_positional_start_is_refused(database, client, prefix):
    client.batch({prefix + "a/1": "", prefix + "b/1": ""})
    for reader in (client, client.begin()):
        for start in (prefix + "a/", ""):
            with pytest.raises(InvalidArgument, match=r"range\(prefix=key\)"):
                reader.range(start, limit=2)
        assert len(list(reader.range(start=prefix + "a/", limit=2))) == 2
        assert len(list(reader.range(prefix + "a/", "", limit=2))) == 2
        assert len(list(reader.range(prefix + "a/", prefix + "b"))) == 1
    with pytest.raises(InvalidArgument, match=r"count\(prefix=key\)"):
        client.count(prefix)

    async def main():
        async with AsyncClient(database.address) as db:
            for call in (db.range, db.count, (await db.begin()).range):
                with pytest.raises(InvalidArgument, match="prefix=key"):
                    await call(b"\xff")

    asyncio.run(main())


def test_a_range_has_a_version_also_if_it_is_empty(database, client, prefix):
    empty = client.range(prefix=prefix)
    assert list(empty) == []
    version = client.put(prefix, "1")
    with client.watch(prefix, after_version=empty.version) as changes:
        assert next(changes).version == version
    unread = client.range(prefix=prefix)
    assert unread.version >= version
    client.delete(prefix)
    assert [entry.version for entry in unread] == [version]
    assert min(reader.range(prefix=prefix, limit=0).version for reader in (client, client.begin())) > version

    async def main():
        async with AsyncClient(database.address) as db:
            entries = db.range(prefix=prefix, at=version)
            with pytest.raises(RangeDBError, match="no version yet"):
                _ = entries.version
            assert (await entries).version == entries.version == version

    asyncio.run(main())


def test_a_conflict_with_the_keys_of_a_lock_names_them(client, rival, prefix):
    name = prefix[-9:-1]
    with client.lock(name, ttl=HOUR) as lock:

        def run(txn):
            txn.put(name + "/total", str(len(txn.range(prefix=name + "/"))))
            rival.set_ttl(name + "/.lock/lease", HOUR)

        with pytest.raises(Conflict, match=f"`{name}/.lock/lease`"):
            lock.transact(run, timeout=0)


def test_a_closed_watch_or_query_refuses_a_second_block(client, prefix):
    for stream in (client.watch(prefix), client.query_stream(f'SELECT _key FROM "{prefix}"')):
        with stream:
            pass
        with pytest.raises(RangeDBError, match="is closed"), stream:
            pytest.fail("the block finds no items")


def test_a_second_reader_of_an_iterator_is_refused(database, client, prefix):
    with client.watch(prefix) as changes, ThreadPoolExecutor(2) as threads:
        readers = [threads.submit(next, changes) for _ in range(2)]
        [refused] = wait_until("a refusal", lambda: [it for it in readers if it.done()], LIMIT)
        version = client.put(prefix, "1")
        assert "another thread" in str(refused.exception())
        assert [it.result(LIMIT).version for it in readers if it is not refused] == [version]

    async def main():
        async with AsyncClient(database.address) as db:
            entries = db.range(prefix=prefix)
            return await asyncio.gather(entries.__anext__(), entries.__anext__(), return_exceptions=True)

    entry, refusal = asyncio.run(main())
    assert entry.version == version and isinstance(refusal, RangeDBError)


def test_an_endless_timeout_is_accepted(database, prefix):
    with Client(database.address, timeout=float("inf")) as db, db.watch(prefix) as changes:
        assert db.put(prefix, "1") == next(changes).version
        with pytest.raises(rangedb.InvalidArgument, match="timeout"):
            db.batch({prefix: "2"}, timeout=float("nan"))
