"""Calls that begin together share requests, and keep the results and guarantees of separate calls."""

import asyncio
import collections
import contextlib
import re
import signal
import threading
from concurrent import futures

import grpc
import pytest
from launcher import fetch, wait_until
from rangedb import (
    AsyncClient,
    Client,
    ConditionFailed,
    Conflict,
    NotANumber,
    PermissionDenied,
    RangeDBError,
    Unavailable,
)
from rangedb.v1 import key_value_pb2 as wire
from test_async import LIMIT, in_event_loop

TASKS = 64
SHARE = "/rangedb.v1.KeyValue/Share"


@contextlib.contextmanager
def counted(gateway):
    """What a gateway gets during the block: calls by their method, `shares`, and the operations `shared` in them."""

    def read():
        metrics, counts = fetch(f"http://{gateway.http}/metrics"), collections.Counter()
        for method, value in re.findall(r'^rangedb_gateway_requests_total\{.*method="(\w+)".*\} (\d+)$', metrics, re.M):
            counts[method] += int(value)
        for name, series in (("shares", "share_requests"), ("shared", "pipeline_operations")):
            counts[name] = int(re.search(rf"^rangedb_gateway_{series}_total (\d+)$", metrics, re.M)[1])
        return counts

    before, during = read(), collections.Counter()
    yield during
    during.update(read() - before)


class Proxy(grpc.GenericRpcHandler):
    """Forwards all calls. `calls` has their methods, `lists` the operations of each Share, and `cancelled` is set when
    a client cancels one. It withholds the results of keys that end in `withheld`, and then waits or `breaks`."""

    def __init__(self, address, has_share=True, breaks=False):
        self.calls, self.lists, self.puts, self.cancelled = [], [], [], threading.Event()
        self._has_share, self._breaks = has_share, breaks
        self._channel = grpc.insecure_channel(address)
        self._server = grpc.server(futures.ThreadPoolExecutor(TASKS), handlers=[self])
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"

    def __enter__(self):
        self._server.start()
        return self

    def __exit__(self, *_):
        self._server.stop(None).wait()
        self._channel.close()

    def service(self, details):
        self.calls.append(details.method.rpartition("/")[2])
        if details.method == SHARE:
            return grpc.unary_stream_rpc_method_handler(self._share) if self._has_share else None
        return grpc.unary_stream_rpc_method_handler(lambda *call: self._forward(details.method, *call))

    def _forward(self, method, request, context):
        if method.endswith("/Put"):
            self.puts.append(wire.PutRequest.FromString(request))
        try:
            yield from self._channel.unary_stream(method)(request, timeout=LIMIT)
        except grpc.RpcError as error:
            context.set_trailing_metadata(error.trailing_metadata())
            context.abort(error.code(), error.details())

    def _share(self, request, context):
        self.lists.append(operations := wire.PipelineRequest.FromString(request).operations)
        withheld = {it.tag for it in operations if (it.get.key or it.put.key).endswith(b"withheld")}
        if withheld:
            context.add_callback(self.cancelled.set)
        for response in map(wire.PipelineResponse.FromString, self._forward(SHARE, request, context)):
            if results := [it for it in response.results if it.tag not in withheld]:
                yield wire.PipelineResponse(results=results).SerializeToString()
        if withheld and self._breaks:
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "a status that would be final for a plain call")
        if withheld:
            self.cancelled.wait(LIMIT)


@pytest.fixture
def proxy(database):
    with Proxy(database.address) as proxy:
        yield proxy


@contextlib.asynccontextmanager
async def connected(address):
    """The first call of a client is repeated after the gateway has named its cluster."""
    async with AsyncClient(address, timeout=LIMIT) as db:
        await db.begin()
        yield db


async def outlast_cancelled_calls(database):
    """gRPC would report their ends to the event loop of the next test."""
    async with connected(database.address):
        pass


def transfer(source, target):
    async def run(txn):
        have, others = await txn.get_many([source, target])
        txn.put(source, str(int(have or 0) - 1))
        txn.put(target, str(int(others or 0) + 1))

    return run


WORK = {
    "get": (1, lambda db, key: db.get(key)),
    "put": (1, lambda db, key: db.put(key, "1")),
    "transfer": (2, lambda db, key: db.transact(transfer(key + "a", key + "b"))),
    "scan": (1, lambda db, key: db.range(prefix=key, limit=100)),
}


@pytest.mark.parametrize("work", WORK)
@in_event_loop
async def test_concurrent_callers_make_a_quarter_of_the_requests_at_most(database, prefix, work):
    rounds, (calls, call) = 5, WORK[work]

    async def repeat(key):
        for _ in range(rounds):
            await call(db, key)

    async with connected(database.address) as db:
        with counted(database) as counts:
            await asyncio.gather(*(repeat(f"{prefix}{task}") for task in range(TASKS)))
    operations = sum(counts[it] for it in ("get", "put", "batch_get", "commit", "range"))
    assert operations == TASKS * rounds * calls
    assert counts["shares"] + max(operations - counts["shared"], 0) <= operations / 4


@in_event_loop
async def test_a_lone_call_is_plain_and_a_transfer_takes_two_calls(proxy, client, prefix):
    def read_twice(txn):
        txn.put(prefix + "c", txn.range(prefix=prefix, limit=1)[0].value + txn.get(prefix + "b"))

    async with connected(proxy.address) as db:
        await db.get(prefix)
        await db.transact(transfer(prefix + "a", prefix + "b"))
    with Client(proxy.address) as blocking:
        blocking.transact(read_twice)
    assert proxy.calls == ["Begin", "Get", "Share", "Commit", "Share", "Get", "Commit"]
    assert [entry.value for entry in client.range(prefix=prefix)] == [b"-1", b"1", b"-11"]


@in_event_loop
async def test_concurrent_first_reads_wait_for_one_token_which_a_failed_read_gets_too(proxy, prefix):
    async def run(txn):
        return await asyncio.gather(txn.get("_/x"), txn.get(prefix), txn.get_many([prefix]), return_exceptions=True)

    async with connected(proxy.address) as db:
        denied, *found = await db.transact(run)
    assert isinstance(denied, PermissionDenied) and found == [None, [None]]
    [first], [get, batch_get] = proxy.lists
    assert first.HasField("begin") and proxy.calls == ["Begin", "Share", "Share"]
    assert get.get.context.transaction == batch_get.batch_get.context.transaction != b""


def test_the_first_read_of_a_later_run_has_the_retry_token(proxy, rival, prefix):
    def lose_once(txn):
        if txn.get(prefix) is None:
            rival.put(prefix, "rival")
        txn.put(prefix, "won")

    with Client(proxy.address) as db:
        db.transact(lose_once)
    assert [bool(first.begin.retry_token) for [first] in proxy.lists] == [False, True]


@in_event_loop
async def test_a_run_that_raises_during_its_first_read_releases_its_reservation(proxy, rival, prefix):
    reads = []

    async def lose_three_times_and_raise(txn):
        reads.append(read := asyncio.create_task(txn.range(prefix=prefix, limit=10)))
        if len(reads) == 4:
            # Lets the read start.
            await asyncio.sleep(0)
            raise LookupError
        await read
        await asyncio.to_thread(rival.put, prefix + "read", "rival")
        txn.put(prefix + "written", "lost")

    async with connected(proxy.address) as db:
        with pytest.raises(LookupError):
            await db.transact(lose_three_times_and_raise, timeout=LIMIT)
        assert not reads[-1].done()
        await reads[-1]
    assert proxy.calls[-2:] == ["Share", "Rollback"]


def test_a_read_through_the_client_begins_the_transaction_of_its_function(client, rival, prefix):
    seen = []

    def add(txn):
        seen.append(int(client.get(prefix) or 0))
        if len(seen) == 1:
            rival.increment(prefix, 10)
        txn.put(prefix, str(seen[-1] + 1))

    client.transact(add)
    assert seen == [0, 10] and client.get(prefix) == b"11"


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_range_with_a_small_limit_reads_on_after_its_first_page(client, prefix, in_transaction):
    keys = [f"{prefix}{number}".encode() for number in range(6)]
    client.batch(dict.fromkeys(keys, bytes(1 << 20)), timeout=LIMIT)

    def read(source):
        return [entry.key for entry in source.range(prefix=prefix, limit=10)]

    assert (client.transact(read, timeout=LIMIT) if in_transaction else read(client)) == keys


@in_event_loop
async def test_lists_have_limits_and_large_operations_are_plain(proxy, prefix):
    async with connected(proxy.address) as db:
        await asyncio.gather(*(db.get(f"{prefix}{n}") for n in range(300)))
        assert sorted(map(len, proxy.lists)) == [44, 256]
        proxy.lists.clear()
        sizes = [15_000] * 20 + [17_000] * 2
        await asyncio.gather(*(db.put(f"{prefix}{n}", bytes(size)) for n, size in enumerate(sizes)))
    assert sorted(len(it) for it in proxy.lists if it[0].HasField("put")) == [3, 17] and len(proxy.puts) == 2


@in_event_loop
async def test_a_put_that_waits_for_a_lock_holds_up_no_other_call(database, prefix):
    async def hold(_txn):
        waiting = asyncio.create_task(db.put(prefix, "after"))
        impatient = db.put(prefix, "never", timeout=0.5)
        small = await asyncio.gather(impatient, db.put(prefix + "a", "1"), db.get(prefix + "b"), return_exceptions=True)
        assert isinstance(small[0], (Conflict, Unavailable)) and small[1] > 0 and small[2] is None
        assert not waiting.done()
        return waiting

    async with connected(database.address) as db, connected(database.address) as holder:
        await (await holder.transact(hold, for_update=[prefix], timeout=LIMIT))
        assert await db.get(prefix) == b"after"


@in_event_loop
async def test_large_values_hold_up_no_small_call(database, prefix):
    async def last_of(*calls):
        ended = []
        tasks = [asyncio.create_task(call) for call in calls]
        for task in tasks:
            task.add_done_callback(ended.append)
        await asyncio.gather(*tasks)
        return tasks.index(ended[-1])

    async with connected(database.address) as db:
        value = bytes(8 << 20)
        assert await last_of(db.put(prefix, value), db.get(prefix + "a"), db.get(prefix + "b")) == 0
        assert await last_of(db.get(prefix), db.get(prefix + "a"), db.get(prefix + "b")) == 0


@in_event_loop
async def test_operations_fail_separately_and_keep_their_options(proxy, client, prefix):
    version = client.batch({prefix: "text", prefix + "a": "old"})
    client.put(prefix + "a", "new")
    async with connected(proxy.address) as db:
        writes = [db.put(prefix, "2", if_absent=True), db.increment(prefix), db.delete(prefix + "b")]
        reads = [db.get("_/x"), db.get(prefix + "a", at=version), db.get(prefix + "a", follower=True)]
        outcomes = await asyncio.gather(*writes, *reads, return_exceptions=True)
    assert list(map(type, outcomes[:4])) == [ConditionFailed, NotANumber, int, PermissionDenied]
    assert [outcomes[0].value, *outcomes[4:]] == [b"text", b"old", b"new"]
    assert set(proxy.calls[1:]) <= {"Begin", "Share"}


@in_event_loop
async def test_each_operation_has_its_own_timeout(database, proxy, prefix):
    async with connected(proxy.address) as db:
        patient = asyncio.create_task(db.get(prefix + "withheld"))
        calls = [db.get(prefix + "withheld", timeout=1), db.get(prefix)]
        impatient, quick = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(impatient, Unavailable) and quick is None
        assert not patient.done() and not proxy.cancelled.is_set()
        patient.cancel()
    await outlast_cancelled_calls(database)
    # The gateway has time left to report a failure.
    [[long, short, _]] = proxy.lists
    assert short.timeout_ms <= 900 < long.timeout_ms


@in_event_loop
async def test_a_request_is_cancelled_with_its_last_caller_and_has_no_cancelled_call(proxy, prefix):
    async with connected(proxy.address) as db:
        keys = [prefix + name for name in ("unsent", "withheld", "withheld", "quick")]
        unsent, first, last, quick = [asyncio.create_task(db.get(key)) for key in keys]
        asyncio.get_running_loop().call_soon(unsent.cancel)
        assert await quick is None
        assert [it.get.key.decode() for it in proxy.lists[0]] == keys[1:]
        first.cancel()
        await db.get(prefix)
        assert first.cancelled() and not last.done() and not proxy.cancelled.is_set()
        last.cancel()
        assert await asyncio.to_thread(proxy.cancelled.wait, LIMIT)


@in_event_loop
async def test_a_request_is_cancelled_when_its_last_caller_has_its_result(proxy, prefix):
    async with connected(proxy.address) as db:
        impatient, quick = [asyncio.create_task(db.get(prefix + name)) for name in ("withheld", "quick")]
        while not proxy.lists:
            await asyncio.sleep(0)
        impatient.cancel()
        assert await quick is None
        # The request's own timeout is LIMIT.
        assert await asyncio.to_thread(proxy.cancelled.wait, LIMIT / 2)


@in_event_loop
async def test_a_write_without_a_result_is_repeated_under_its_id(database, prefix):
    with Proxy(database.address, breaks=True) as proxy:
        async with connected(proxy.address) as db:
            puts = [db.put(prefix + name, "1", if_absent=True) for name in ("withheld", "answered")]
            version, _ = await asyncio.gather(*puts)
            assert (await db.get_entry(prefix + "withheld")).version == version
    [shared, _], [repeated] = proxy.lists[-1], proxy.puts
    assert repeated.context.retry and repeated.context.request_id == shared.put.context.request_id


@in_event_loop
async def test_a_gateway_without_share_gets_plain_calls(database, client, prefix):
    with Proxy(database.address, has_share=False) as proxy:
        async with connected(proxy.address) as db:
            for _ in range(2):
                await asyncio.gather(db.put(prefix + "c", "1"), db.get(prefix), db.range(prefix=prefix, limit=1))
                await db.transact(transfer(prefix + "a", prefix + "b"))
        assert proxy.calls.count("Share") == 1 and not any(it.context.retry for it in proxy.puts)
        with Client(proxy.address) as blocking:
            for _ in range(2):
                blocking.transact(lambda txn: txn.put(prefix + "c", txn.get(prefix + "c") + b"1"))
        assert proxy.calls.count("Share") == 2
    assert [entry.value for entry in client.range(prefix=prefix)] == [b"-2", b"2", b"111"]


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_increments_count_once_although_their_gateway_fails(gateways, client, prefix, fault):
    async def count(db):
        for _ in range(5):
            sums.append(await db.increment(prefix))
            if len(sums) == 30:
                gateways[db._gateways._current].signal(fault)

    async def main():
        async with AsyncClient([it.address for it in gateways], pipeline=True, timeout=30) as db:
            await asyncio.gather(*(count(db) for _ in range(20)))

    sums = []
    asyncio.run(main())
    assert sorted(sums) == list(range(1, 101)) and client.get(prefix) == b"100"


@pytest.mark.parametrize("calls", [1, 2])
@pytest.mark.parametrize("turns", range(6))
@in_event_loop
async def test_closing_the_client_ends_its_calls_at_every_stage(database, proxy, prefix, calls, turns):
    async with connected(proxy.address) as db:
        waits = [asyncio.create_task(db.transact(lambda txn: txn.get(prefix + "withheld"))) for _ in range(calls)]
        for _ in range(turns):
            await asyncio.sleep(0)
    for wait in waits:
        with pytest.raises(RangeDBError, match="closed"):
            await wait
    await outlast_cancelled_calls(database)


def test_a_client_moves_to_the_gateway_beside_the_leader(database, gateways):
    with Client([*(it.address for it in gateways), database.address], timeout=LIMIT) as db:
        db.get("k")
        surveys = db._gateways._surveys

        def is_beside_leader():
            surveys.due = 0
            db.get("k")
            asyncio.run(surveys._ended.wait(LIMIT))
            return db._gateways._current == 2

        db._gateways._current = 0
        # On a busy machine a survey may take the leader's gateway for a far one.
        wait_until("the client has moved", is_beside_leader, LIMIT)
