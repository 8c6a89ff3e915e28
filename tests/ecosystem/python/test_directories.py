"""Ranges with a delimiter."""

import pytest
from rangedb import Client, Entry, InvalidArgument, Transaction


def names(entries: list[Entry], prefix: str) -> list[tuple[str, bool]]:
    return [(entry.key.decode().removeprefix(prefix), entry.is_prefix) for entry in entries]


def test_the_keys_of_a_directory_become_one_entry(client: Client, prefix: str) -> None:
    client.batch({prefix + name: "v" for name in ("a/1", "a/2", "b", "c/d/e")})
    expected = [("a/", True), ("b", False), ("c/", True)]
    assert names(list(client.range(prefix=prefix, delimiter="/")), prefix) == expected
    page = client.range(prefix=prefix, delimiter="/", after=prefix + "a/", limit=1)
    assert names(list(page), prefix) == [("b", False)]
    with pytest.raises(InvalidArgument, match="with prefix"):
        client.range("a", "b", delimiter="/")

    def list_and_write(txn: Transaction) -> None:
        assert names(txn.range(prefix=prefix, delimiter="/", reverse=True), prefix) == expected[::-1]
        txn.delete(prefix + "c/d/e")
        txn.range(prefix=prefix, delimiter="/")

    with pytest.raises(InvalidArgument, match="own writes"):
        client.transact(list_and_write)


def test_a_list_is_refused_after_a_span_of_its_keys_is_deleted(client: Client, prefix: str) -> None:
    client.batch({prefix + name: "v" for name in ("a/1", "a/2", "b")})
    txn = client.begin()
    txn.delete_range(prefix=prefix + "a/")
    assert names(txn.range(prefix=prefix, delimiter="/", after=prefix + "a0"), prefix) == [("b", False)]
    with pytest.raises(InvalidArgument, match="own writes"):
        txn.range(prefix=prefix, delimiter="/")
