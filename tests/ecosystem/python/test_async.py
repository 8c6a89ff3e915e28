"""`AsyncClient`: its interface, cancellation, and failover. The scenarios cover its operations."""

import asyncio
import functools
import gc
import inspect
import os
import signal

import flask
import grpc
import pytest
import rangedb
from rangedb import AsyncClient, InvalidArgument, LockTimeout, RangeDBError, Unavailable
from rangedb._asyncio import AsyncioStream
from rangedb.v1.errors_pb2 import RETRY_ADVICE_NEVER, VersionTooOld
from scripted import ScriptedGateway, response

LIMIT = 60
MEBIBYTE = 1 << 20
PROTOCOLS = {"__enter__": "__aenter__", "__exit__": "__aexit__", "__next__": "__anext__", "__iter__": "__aiter__"}


def in_event_loop(test):
    """Runs a test with a time limit. It must leave no task behind, and asyncio must report no error."""

    async def checked(arguments):
        reported = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
        await asyncio.wait_for(test(**arguments), LIMIT)
        if others := asyncio.all_tasks() - {asyncio.current_task()}:
            assert not (await asyncio.wait(others, timeout=LIMIT))[1]
        gc.collect()
        assert reported == []

    return functools.wraps(test)(lambda **arguments: asyncio.run(checked(arguments)))


async def cancel_after(turns, work):
    """Cancels work after this many turns of the event loop. Returns its task, which has ended."""
    task = asyncio.ensure_future(work)
    for _ in range(turns):
        await asyncio.sleep(0)
    was_running = task.cancel()
    await asyncio.wait([task])
    assert task.cancelled() == was_running, "a cancellation is neither swallowed nor invented"
    return task


async def take_with_cancellations(iterator, count):
    found, turns = [], 0
    while len(found) < count:
        task = await cancel_after(turns, iterator.__anext__())
        turns = turns * 2 + 1 if task.cancelled() else 0
        found += [] if task.cancelled() else [task.result()]
    return found


def surface(kind):
    def arguments(member):
        parameters = inspect.signature(member).parameters.values() if callable(member) else ()
        return [(parameter.name, parameter.kind, parameter.default) for parameter in parameters]

    return {name: arguments(member) for name, member in inspect.getmembers(kind) if not name.startswith("_")}


@pytest.mark.parametrize("name", ["Client", "Transaction", "Watch", "Lock", "Leadership", "Election"])
def test_the_async_client_has_all_that_the_client_has(name):
    blocking, asynchronous = getattr(rangedb, name), getattr(rangedb, f"Async{name}")
    assert surface(asynchronous) == surface(blocking)
    for plain, awaited in PROTOCOLS.items():
        assert hasattr(asynchronous, awaited) == hasattr(blocking, plain)
    if name == "Client":
        assert list(inspect.signature(asynchronous).parameters) == [*inspect.signature(blocking).parameters, "pipeline"]


def test_a_client_belongs_to_the_event_loop_of_its_first_call(database):
    client = AsyncClient(database.address)
    first = asyncio.new_event_loop()
    try:
        first.run_until_complete(client.get("k"))
        with pytest.raises(RangeDBError, match="another event loop"):
            asyncio.run(client.get("k"))
        first.run_until_complete(client.close())
    finally:
        first.close()


def test_a_global_client_serves_async_views_of_flask(database, prefix, caplog):
    """Flask closes the event loop after each request."""
    client, app = AsyncClient(database.address), flask.Flask("shop")
    app.testing = True

    @app.get("/")
    async def visit():
        async with client.lock(prefix):
            return str((await asyncio.gather(client.increment(prefix), client.get(prefix)))[0])

    def open_files_after(counts):
        assert [int(app.test_client().get("/").text) for _ in counts] == list(counts)
        return len(os.listdir("/dev/fd"))

    assert open_files_after(range(1, 3)) + 10 > open_files_after(range(3, 23))
    asyncio.run(client.close())
    assert not caplog.records


def test_a_watch_of_a_closed_event_loop_says_so(database, prefix):
    client = AsyncClient(database.address)

    async def begin():
        return await client.watch(key=prefix)

    changes = asyncio.run(begin())
    with pytest.raises(RangeDBError, match="event loop that is closed"):
        asyncio.run(changes.poll(30))
    assert asyncio.run(client.get(prefix)) is None
    asyncio.run(client.close())


@in_event_loop
async def test_a_plain_function_is_refused(database, prefix):
    async with AsyncClient(database.address) as client:
        with pytest.raises(InvalidArgument, match="async def"):
            await client.transact(lambda txn: txn.put(prefix, "v"))
        assert await client.get(prefix) is None


@in_event_loop
async def test_a_cancelled_transaction_is_applied_as_a_whole_or_not_at_all(database, prefix):
    async def copy(txn):
        a, b = await asyncio.gather(txn.get(prefix + "a"), txn.get(prefix + "b"))
        assert a == b
        txn.put(prefix + "a", (a or b"") + b"x")
        txn.put(prefix + "b", (b or b"") + b"x")

    async def cancel_itself(txn):
        txn.put(prefix + "never", "v")
        asyncio.current_task().cancel()
        await txn.get(prefix + "a")

    async with AsyncClient(database.address) as client:
        turns = 0
        while (task := await cancel_after(turns, client.transact(copy))).cancelled():
            turns += turns // 2 + 1
        task.result()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(client.transact(cancel_itself))
        a, b = [entry async for entry in client.range(prefix=prefix)]
        assert a.value == b.value != b""


@in_event_loop
async def test_cancelled_iterations_lose_nothing(database, prefix):
    keys = [f"{prefix}{number}".encode() for number in range(6)]
    async with AsyncClient(database.address) as client, client.watch(prefix, keys_only=True) as changes:
        assert (await cancel_after(5, changes.__anext__())).cancelled()
        # Too large for one page.
        await client.batch({key: b"1" * MEBIBYTE for key in keys})
        entries = client.range(prefix=prefix)
        assert [entry.key for entry in await take_with_cancellations(entries, len(keys))] == keys
        assert [entry async for entry in entries] == []
        assert [change.key for change in await take_with_cancellations(changes, len(keys))] == keys


@in_event_loop
async def test_a_cancelled_read_of_the_last_page_does_not_end_a_range_early():
    class EndedCall:
        """Its last response arrives together with the cancellation of the reader."""

        async def read(self):
            await asyncio.sleep(0)
            reader.cancel()
            return grpc.aio.EOF if reader.done() else response(1)

        def cancel(self):
            return False

    stream = AsyncioStream(EndedCall())
    reader = asyncio.create_task(stream.read())
    await asyncio.wait([reader])
    assert reader.cancelled()
    with pytest.raises(grpc.RpcError):
        await stream.read()


@in_event_loop
async def test_closing_ends_the_waits_of_other_tasks_without_cancelling_them(database, prefix):
    async def collect(changes):
        return [change async for change in changes]

    async with AsyncClient(database.address) as client:
        changes = await client.watch(prefix + "quiet")
        iteration = asyncio.create_task(collect(changes))
        lock = await client.lock(prefix, ttl=600)
        await changes.close()
        assert await iteration == []
        waits = [asyncio.create_task(work) for work in (collect(client.watch(prefix + "quiet")), client.lock(prefix))]
        with pytest.raises(LockTimeout):
            await client.lock(prefix, timeout=0.1)
        waits.append(asyncio.create_task(client.get(prefix)))
        await asyncio.sleep(0)
    for wait in waits:
        with pytest.raises(RangeDBError, match="closed"):
            await wait
    assert not lock.held


@in_event_loop
async def test_a_cancelled_holder_releases_its_lock(database, prefix):
    holding = asyncio.Event()

    async def hold(client):
        async with client.lock(prefix, ttl=600):
            holding.set()
            await asyncio.Event().wait()

    async with AsyncClient(database.address) as client:
        holder = asyncio.create_task(hold(client))
        await holding.wait()
        # The later cancellations hit the release.
        while holder.cancel():
            await asyncio.sleep(0)
    async with AsyncClient(database.address) as client:
        assert not await client.range(prefix=prefix)


@in_event_loop
async def test_a_cancelled_acquisition_leaves_no_lock(lossy, client, prefix):
    lossy.responses_lost["Conditional"] = 1 << 30
    async with AsyncClient(lossy.address) as through:
        acquisition = asyncio.create_task(through.lock(prefix, ttl=600))
        while not await asyncio.to_thread(list, client.range(prefix=prefix)):
            pass
        acquisition.cancel()
        lossy.responses_lost.clear()
        await asyncio.wait([acquisition])
    assert acquisition.cancelled() and not client.range(prefix=prefix)


@in_event_loop
async def test_a_break_leaves_no_call_open(database, prefix):
    async with AsyncClient(database.address) as client:
        before = asyncio.all_tasks()
        async for _ in client.elect(prefix).observe():
            break
        gc.collect()
        # gRPC has a task for each open call.
        await asyncio.gather(*(asyncio.all_tasks() - before))


@in_event_loop
async def test_failed_calls_do_not_keep_the_connection_of_a_replaced_certificate(database, prefix, request):
    """A call keeps its connection as long as it exists, and the garbage collector may run much later."""

    def ended_calls():
        return {it for it in gc.get_objects() if issubclass(type(it), grpc.aio.Call) and it.done()}

    request.addfinalizer(gc.enable)
    gc.disable()
    of_other_tests = ended_calls()
    async with AsyncClient(database.address) as client, client.watch(key=prefix) as changes:
        # The watch does this when it finds new credentials.
        changes._stream.cancel()
        await client.put(prefix, "value")
        assert (await anext(changes)).value == b"value"
        while ended_calls() - of_other_tests:
            await asyncio.sleep(0.05)


@in_event_loop
async def test_leaders_are_observed(database, prefix):
    async with AsyncClient(database.address) as client:
        election = client.elect(prefix)
        leaders = election.observe()
        assert await take_with_cancellations(leaders, 1) == [None]
        async with election.campaign("ann") as ann:
            assert await take_with_cancellations(leaders, 1) == [(b"ann", ann.token)]
        assert await leaders.__anext__() is None
        await leaders.aclose()
        assert [leader async for leader in leaders] == []


@in_event_loop
async def test_calls_and_watches_continue_when_their_gateway_is_killed(gateways, prefix):
    writers, rounds = 3, 10

    async def count(txn):
        txn.put(prefix, str(int(await txn.get(prefix) or 0) + 1))

    async def write(client):
        for _ in range(rounds):
            await client.transact(count, timeout=LIMIT)

    async with AsyncClient([gateway.address for gateway in gateways]) as client, client.watch(prefix) as changes:
        work = asyncio.gather(*(write(client) for _ in range(writers)))
        values = []
        async for change in changes:
            values.append(int(change.value))
            if len(values) == 3:
                next(gateway for gateway in gateways if gateway.address == changes._gateway.address).kill()
            if len(values) == writers * rounds:
                break
        await work
        assert values == list(range(1, writers * rounds + 1))
        assert int(await client.get(prefix)) == writers * rounds


@in_event_loop
async def test_a_watch_does_not_wait_for_a_frozen_gateway_beyond_its_timeout(gateways, prefix):
    gateways[0].signal(signal.SIGSTOP)
    async with AsyncClient(gateways[0].address, timeout=0.2) as client:
        with pytest.raises(Unavailable):
            await client.watch(prefix)


@in_event_loop
async def test_a_watch_resumes_after_whole_transactions_although_its_caller_is_cancelled():
    old = {"retry": RETRY_ADVICE_NEVER, "version_too_old": VersionTooOld(oldest_version=70)}
    first = [response(5), response(6, ("a", 6)), response(0, ("b", 7))]
    with ScriptedGateway((first, None), ([response(7, ("b", 7), ("c", 7))], old)) as gateway:
        async with AsyncClient(gateway.address) as client, client.watch(after_version=4) as changes:
            found = await take_with_cancellations(changes, 3)
            with pytest.raises(rangedb.VersionTooOld):
                await changes.__anext__()
    assert [change.key for change in found] == [b"a", b"b", b"c"]
    assert [request.after_version for request in gateway.requests] == [4, 6]
    assert gateway.cluster_ids == [None, "c1"]
