"""Calls that share a Pipeline have the results and guarantees of separate calls."""

import asyncio
import signal
from unittest import mock

import pytest
from rangedb import AsyncClient, ConditionFailed, NotANumber, PermissionDenied, RangeDBError


def test_concurrent_calls_share_a_stream_and_fail_separately(database, client, prefix):
    async def main():
        async with AsyncClient(database.address, pipeline=True, timeout=60) as db:
            # The first call is repeated after the gateway has named its cluster.
            await db.get(prefix)
            stub = db._gateways._create_gateways()[0].key_value
            with mock.patch.object(stub, "Pipeline", wraps=stub.Pipeline) as spy:
                cancelled, *reads = [asyncio.create_task(db.get(key)) for key in [prefix, *values]]
                asyncio.get_running_loop().call_soon(cancelled.cancel)
                assert await asyncio.gather(*reads) == list(values.values())
                assert spy.call_count == 2
            calls = [db.put(prefix, "2", if_absent=True), db.increment(prefix), db.get("_/x"), db.delete(prefix + "0")]
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            assert list(map(type, outcomes)) == [ConditionFailed, NotANumber, PermissionDenied, int]
            assert outcomes[0].value == await db.get(prefix, max_age=60) == b"text"
            assert await db.get_many([prefix + "0", prefix + "1"]) == [None, b"1"]
            assert await db.get(prefix + "0", at=version) == b"0"

    values = {f"{prefix}{n}": str(n).encode() for n in range(300)}
    version = client.batch({prefix: "text", **values})
    asyncio.run(main())


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_increments_count_once_although_their_gateway_fails(gateways, client, prefix, fault):
    async def count(db, serving):
        for _ in range(5):
            sums.append(await db.increment(prefix))
            if len(sums) == 30:
                serving.signal(fault)

    async def main():
        async with AsyncClient([it.address for it in gateways], pipeline=True, timeout=30) as db:
            serving = gateways[db._gateways._current]
            try:
                await asyncio.gather(*(count(db, serving) for _ in range(20)))
            finally:
                serving.kill()

    sums = []
    asyncio.run(main())
    assert sorted(sums) == list(range(1, 101)) and client.get(prefix) == b"100"


def test_an_operation_leaves_the_gateway_time_to_report_its_failure(database, prefix):
    async def main():
        async with AsyncClient(database.address, pipeline=True) as db:
            stub = db._gateways._create_gateways()[0].key_value
            send = stub.Pipeline

            def noting(requests, timeout):
                [request] = requests
                margins_ms.append(timeout * 1000 - request.operations[0].timeout_ms)
                return send(iter([request]), timeout=timeout)

            stub.Pipeline = noting
            await db.put(prefix, "1")

    margins_ms = []
    asyncio.run(main())
    assert margins_ms[0] > 10


def test_closing_the_client_ends_calls_that_are_not_sent_yet(database, prefix):
    async def main():
        db = AsyncClient(database.address, pipeline=True, timeout=60)
        with pytest.raises(RangeDBError, match="closed"):
            await asyncio.wait_for(asyncio.gather(db.get(prefix), db.close()), 30)

    asyncio.run(main())
