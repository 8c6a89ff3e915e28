"""Queries: parameters, exact numbers, options, and errors."""

import asyncio
import json
import signal
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import grpc
import pytest
from rangedb import AsyncClient, Client, InvalidArgument, Unavailable
from rangedb.v1 import queries_pb2, queries_pb2_grpc

BIG = 2**64 + 1
ODD = "x' OR 'a' = 'a\" -- \0é😀"


def test_parameters_and_cells_keep_their_types_and_digits(client, prefix):
    order = {"name": ODD, "total": BIG, "price": 0.1, "paid": True, "items": [{"id": BIG}]}
    binary = prefix.encode() + b"\xff"
    client.batch({f"{prefix}1": json.dumps(order), f"{prefix}2": '{"total": 1}', binary: "9" * 5000})

    def count(condition, value):
        return client.query(f"SELECT count(*) AS n FROM $1 WHERE {condition}", [prefix, value])[0]["n"]

    for name, value in [("name", ODD), ("total", BIG), ("price", 0.1), ("paid", True), ("total", Decimal(BIG))]:
        assert count(f"{name} = $2", value) == 1, name
    assert (count("total = $2", BIG - 1), count("total = $2", None)) == (0, 0)
    with pytest.raises(InvalidArgument, match="`total` has the type number"):
        count("total = $2", "1")
    assert (count("total IN ($2)", {1, BIG}), count("_key = $2", binary)) == (2, 1)

    result = client.query("SELECT _key, _value, total FROM $1", (prefix,))
    assert (result.columns, len(result), result.rows_examined) == (["_key", "_value", "total"], 3, 3)
    assert result[0] == {"_key": f"{prefix}1", "_value": order, "total": BIG}
    assert count("_key = $2", result[2]["_key"]) == 1 and result[2]["_value"] == 10**5000 - 1
    assert list(client.query("SELECT sum(total) FROM $1", [prefix])) == [{"sum(total)": BIG + 1}]


def test_a_query_reads_one_version_at_any_gateway_that_answers(database, client, prefix):
    old = client.put(f"{prefix}a", "1")
    client.put(f"{prefix}a", "2")
    sql = "SELECT _value FROM $1"
    past = client.query(sql, [prefix], at=old, no_index=True, timeout=60)
    assert (past.rows, past.version, past.indexes) == ([{"_value": 1}], old, [])
    assert client.query(sql, [prefix], max_age=3600).rows == [{"_value": 2}]

    async def latest():
        async with AsyncClient(["127.0.0.1:1", database.address]) as db:
            return await db.query(sql, [prefix])

    assert asyncio.run(latest()).rows == [{"_value": 2}]


def test_streams_and_pages_have_all_rows_and_the_notices(database, client, prefix):
    client.batch({f"{prefix}{n:03}": json.dumps({"n": n, "pad": "x" * 1000}) for n in range(300)})
    sql = "SELECT n, pad, N FROM $1"
    whole = client.query(sql, [prefix])
    assert len(whole) == 300 and "`N`" in whole.notices[0] and whole.cursor is None
    with client.query_stream(sql, [prefix]) as rows:
        assert (rows.summary.columns, rows.summary.notices) == (whole.columns, [])
        assert (list(rows), rows.summary.notices) == (whole.rows, whole.notices)
    with client.query_stream(sql, [prefix]) as rows:
        assert next(rows) == whole[0]
    assert next(rows, None) is None

    async def streamed():
        async with AsyncClient(database.address) as db:
            return [row async for row in db.query_stream(sql, [prefix])]

    assert asyncio.run(streamed()) == whole.rows
    paged, cursor = [], ""
    while cursor is not None:
        page = client.query(f"{sql} ORDER BY n DESC LIMIT 110", [prefix], cursor=cursor)
        paged, cursor = paged + page.rows, page.cursor
    assert paged == whole.rows[::-1]


class BreakingGateway(queries_pb2_grpc.QueriesServicer):
    def __init__(self, *results):
        self.results = iter(results)

    def Execute(self, request, context):
        rows = [{"cells": [cell]} for cell in next(self.results)]
        yield queries_pb2.ExecuteResponse(part={"columns": ["a"], "rows": rows})
        context.abort(grpc.StatusCode.UNAVAILABLE, "stopping")


@pytest.mark.parametrize("last, reason", [("12", "stopping"), ("134", "other rows")])
def test_a_broken_stream_repeats_no_row(last, reason):
    with ThreadPoolExecutor(2) as threads:
        server = grpc.server(threads)
        queries_pb2_grpc.add_QueriesServicer_to_server(BreakingGateway("1", "12", last), server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            with Client(f"127.0.0.1:{port}") as client:
                rows = client.query_stream("breaks")
                assert [next(rows), next(rows)] == [{"a": 1}, {"a": 2}]
                with pytest.raises(Unavailable, match=reason):
                    next(rows)
        finally:
            server.stop(None).wait()


def test_wrong_queries_and_parameters_are_refused(database):
    with Client(database.address) as client:
        with pytest.raises(InvalidArgument, match="^line 2, column 1: .*UNION") as refused:
            client.query("SELECT a FROM 'b' GROUP BY a\nUNION")
        assert refused.value.field == "sql"
        for parameters in ["a", {"1": "a"}, [float("nan")], [object()], ["\ud800"], ["a", "unused"]]:
            with pytest.raises(InvalidArgument) as refused:
                client.query("SELECT * FROM 'b' WHERE a = $1", parameters)
            assert refused.value.field == "parameters", parameters


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_a_stream_whose_gateway_fails_continues_at_its_version(gateways, client, prefix, fault):
    client.batch({f"{prefix}{n:02}": "x" * 50_000 for n in range(40)})
    # The result exceeds the buffers of the connection.
    sql = f"SELECT _key, {', '.join(f'_value AS v{n}' for n in range(40))} FROM $1"
    with Client([it.address for it in gateways]) as db, db.query_stream(sql, [prefix], timeout=5) as rows:
        serving = db._gateways._current
        client.delete(f"{prefix}00")
        gateways[serving].signal(fault)
        try:
            # Either the timeout or an unanswered ping ends the stream of a paused gateway.
            assert [row["_key"] for row in rows] == [f"{prefix}{n:02}" for n in range(40)]
            assert db._gateways._current != serving and db.count(prefix=prefix) == 39
        finally:
            gateways[serving].kill()
