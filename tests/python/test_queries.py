"""Queries: parameters, exact numbers, options, and errors."""

import asyncio
import json
from decimal import Decimal

import pytest
from rangedb import AsyncClient, Client, InvalidArgument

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
    assert (count("total = $2", BIG - 1), count("total = $2", "1"), count("total = $2", None)) == (0, 0, 0)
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


def test_wrong_queries_and_parameters_are_refused(database):
    with Client(database.address) as client:
        with pytest.raises(InvalidArgument, match="^line 2, column 1: .*HAVING") as refused:
            client.query("SELECT a FROM 'b' GROUP BY a\nHAVING a")
        assert refused.value.field == "sql"
        for parameters in ["a", {"1": "a"}, [float("nan")], [object()], ["\ud800"], ["a", "unused"]]:
            with pytest.raises(InvalidArgument) as refused:
                client.query("SELECT * FROM 'b' WHERE a = $1", parameters)
            assert refused.value.field == "parameters", parameters
