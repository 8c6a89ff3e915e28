"""Queries and counts skip the keys of a lock that lies among the data, and no others."""

from __future__ import annotations

import json
import subprocess
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from launcher import ENVIRONMENT, WAIT_SECONDS, Process, fetch, program, wait_until
from rangedb import Client


def command(database: Process, *words: str) -> str:
    line = [program("rangedb-cli"), "--endpoints", database.address, *words]
    return subprocess.check_output(line, env=ENVIRONMENT, text=True, timeout=WAIT_SECONDS)


@pytest.fixture
def orders(client: Client, prefix: str) -> Iterator[str]:
    """Three orders, and a lock with a waiter. The holder's value looks like an order with a wrong type."""
    client.batch({f"{prefix}{n}": json.dumps({"total": n}) for n in (1, 2, 3)})
    with ThreadPoolExecutor(1) as pool:
        with client.elect(prefix + "1").campaign('{"total": "50"}'):
            waiter = pool.submit(lambda: client.lock(prefix + "1", timeout=WAIT_SECONDS).release())
            wait_until("the waiter has its place", lambda: list(client.range(prefix=f"{prefix}1/.lock/lease/line/")))
            client.put(f"{prefix}1/.lock/lease/next", "")
            yield prefix
        waiter.result()


def test_counts_skip_exactly_the_keys_of_a_lock(database: Process, client: Client, orders: str) -> None:
    assert len(list(client.range(prefix=orders))) == 7
    assert client.count(prefix=orders) == 3
    assert json.loads(fetch(f"http://{database.http}/keys?prefix={orders}&count"))["count"] == 3
    assert command(database, "range", "--prefix", orders, "--count") == "3\n"
    client.batch({orders + key: "{}" for key in ("1/.lock/note", "1/.lock/lease/line/7", "1.lock/token")})
    assert client.count(prefix=orders) == 6
    assert client.query("SELECT count(*) AS n FROM $1", [orders]).rows == [{"n": 6}]


def test_a_command_asks_before_it_endangers_only_locks(database: Process, client: Client, prefix: str) -> None:
    line = [program("rangedb-cli"), "--endpoints", database.address, "admin", "keyspaces", "set", prefix]
    line += ["--bytes-max", "1GiB", "--evict", "lru"]
    with client.lock(prefix + "1"):
        result = subprocess.run(line, env=ENVIRONMENT, capture_output=True, text=True, timeout=WAIT_SECONDS)
    assert result.returncode != 0 and "the keys of locks" in result.stderr


def test_every_plan_skips_the_keys_of_a_lock(database: Process, client: Client, orders: str) -> None:
    index = f"i{uuid.uuid4().hex}"
    # Rows that no query selects, so that an index pays.
    client.batch({f"{orders}z{n}": '{"total": 0}' for n in range(300)})
    command(database, "admin", "indexes", "create", index, "--prefix", orders, "--field", "total", "--wait")
    for sql, plan, rows in [
        ("SELECT count(*) AS n, sum(total) AS s FROM $1", None, [{"n": 303, "s": 6}]),
        ("SELECT sum(total) AS s FROM $1 WHERE total > 1", index, [{"s": 5}]),
        ("SELECT total FROM $1 ORDER BY total DESC LIMIT 2", index, [{"total": 3}, {"total": 2}]),
        ("SELECT total FROM $1 LIMIT 2", None, [{"total": 1}, {"total": 2}]),
        (f"SELECT total FROM $1 WHERE _key IN ('{orders}1', '{orders}1/.lock/lease')", "_key", [{"total": 1}]),
    ]:
        result = client.query(sql, [orders])
        assert result.rows == client.query(sql, [orders], no_index=True).rows == rows, sql
        assert plan is None or plan in result.indexes, sql
    command(database, "admin", "indexes", "drop", index, "--yes")
