"""A cursor in a link reveals nothing, and a visitor cannot change it."""

from __future__ import annotations

import base64
import json
import zlib

import pytest
from launcher import Process, fetch
from rangedb import Client, InvalidArgument


def decoded(cursor: str) -> bytes:
    return base64.urlsafe_b64decode(cursor + "==")


def test_the_cursor_of_a_query_hides_the_key_and_the_sorted_value(client: Client, prefix: str) -> None:
    names = ["secret-a", "secret-b-that-is-longer", "secret-c"]
    client.batch({f"{prefix}hidden-{n}": json.dumps({"n": n, "name": name}) for n, name in enumerate(names)})
    for order in ("ORDER BY name", ""):
        sql = f"SELECT n FROM $1 {order} LIMIT 1"
        first = client.query(sql, [prefix], cursor="")
        second = client.query(sql, [prefix], cursor=first.cursor, latest=True)
        assert first.rows + second.rows == [{"n": 0}, {"n": 1}]
        assert not any(part in decoded(first.cursor) for part in (b"secret", b"hidden", prefix.encode()))
        assert len(first.cursor) == len(second.cursor)


def test_a_visitor_cannot_choose_the_position(client: Client, prefix: str) -> None:
    client.batch({f"{prefix}{n}": "{}" for n in range(3)})
    sql = f'SELECT _key FROM "{prefix}" LIMIT 1'
    # The form that storage nodes get: its number, a version, the rows to skip, a key, and a checksum.
    plain = b"\1" + client.query(sql).version.to_bytes(8, "big") + bytes(8) + f"{prefix}2".encode()
    plain += zlib.crc32(sql.encode() + b"\0" + plain).to_bytes(4, "big")
    with pytest.raises(InvalidArgument, match="first page"):
        client.query(sql, cursor=base64.urlsafe_b64encode(plain).decode().rstrip("="))


def test_the_cursor_of_a_list_hides_its_key(database: Process, client: Client, prefix: str) -> None:
    client.batch({f"{prefix}hidden-{n}": "" for n in range(2)})
    url = f"http://{database.http}/keys?prefix={prefix}&limit=1"
    cursor = json.loads(fetch(url))["cursor"]
    assert b"hidden" not in decoded(cursor)
    assert [it["key"] for it in json.loads(fetch(f"{url}&cursor={cursor}"))["entries"]] == [f"{prefix}hidden-1"]
