"""Calls that are probably mistakes, and locks that are lost or dropped: each gets a warning or an error."""

import asyncio
import contextlib
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
import rangedb
from launcher import wait_until
from rangedb import AsyncClient, Client, Conflict, LockLost, RangeDBError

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


def test_a_block_that_has_lost_its_lock_warns(lossy, client, prefix):
    with warns("was lost"), client.lock(prefix, ttl=HOUR):
        client.delete_range(prefix=prefix)
    with pytest.raises(LockLost), client.lock(prefix, ttl=HOUR) as lock:
        client.delete_range(prefix=prefix)
        lock.put(prefix, "the error suffices")
    with Client(lossy.address) as through:
        with through.lock(prefix, ttl=HOUR):
            # The repeated release finds no keys.
            lossy.responses_lost["Conditional"] = 1
        lossy.requests_lost["Put"] = 1 << 30
        with warns("was lost"), through.lock(prefix, ttl=1) as lock:
            lock.wait_lost(LIMIT)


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


def test_none_as_a_version_warns(client, prefix):
    client.put(prefix, "1", if_absent=True, if_version=None)
    for write in (
        lambda **condition: client.put(prefix, "2", **condition),
        lambda **condition: client.set_ttl(prefix, HOUR, **condition),
        lambda **condition: client.delete(prefix, **condition),
    ):
        with warns("if_absent=True"):
            assert write(if_version=None)
        assert write() < write(if_version=rangedb.ANY_VERSION)


def test_a_warning_appears_once_for_a_line(client, prefix):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("default")
        for _ in range(3):
            client.put(prefix, "1", if_version=None)
    assert len(caught) == 1


def test_none_as_a_prefix_key_or_cursor_warns(client, prefix):
    sql = f'SELECT _key FROM "{prefix}" LIMIT 1'
    for text, call in [
        ("prefix=None", lambda: client.range(prefix=None)),
        ("prefix=None", lambda: client.count(prefix=None)),
        ("prefix=None", lambda: client.begin().range(prefix=None, limit=1)),
        ("prefix=None", lambda: client.watch(None).close()),
        ("key=None", lambda: client.watch(key=None).close()),
        ("cursor=None", lambda: client.query(sql, cursor=None)),
    ]:
        with warns(text):
            call()
    client.range(), client.range(prefix=""), client.count(prefix, prefix + "z", prefix=None), client.query(sql)
    client.watch(None, key=prefix).close(), client.watch(prefix, key=None).close()


def test_a_lone_positional_start_warns(database, client, prefix):
    client.batch({prefix + "a/1": "", prefix + "b/1": ""})
    for reader in (client, client.begin()):
        with warns(r"range\(prefix=key\)"):
            assert len(list(reader.range(prefix + "a/", limit=2))) == 2
        assert len(list(reader.range(start=prefix + "a/", limit=2))) == 2
        assert len(list(reader.range(prefix + "a/", prefix + "b"))) == 1
    with warns(r"count\(prefix=key\)"):
        client.count(prefix)

    async def main():
        async with AsyncClient(database.address) as db:
            for call in (db.range, db.count, (await db.begin()).range):
                with warns("prefix=key"):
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


def test_a_conflict_with_the_keys_of_a_lock_names_them(client, prefix):
    name = prefix[-9:-1]
    with client.lock(name, ttl=HOUR) as lock:

        def run(txn):
            txn.put(name + "/total", str(len(txn.range(prefix=name + "/"))))
            client.set_ttl(name + "/.lock/lease", HOUR)

        with pytest.raises(Conflict, match=f"`{name}/.lock/lease`"):
            lock.transact(run, timeout=0)


def test_a_closed_watch_or_query_warns_in_a_second_block(client, prefix):
    for stream in (client.watch(prefix), client.query_stream(f'SELECT _key FROM "{prefix}"')):
        with stream:
            pass
        with warns("is closed"), stream:
            assert list(stream) == []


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
