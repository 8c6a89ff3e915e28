"""`delete_range` in transactions and batches."""

import asyncio

import pytest
from rangedb import AsyncClient, Client, Conflict, Entry, Increment, InvalidArgument, Isolation


def listed(entries: list[Entry]) -> str:
    return " ".join(f"{it.key.decode()[-1]}={it.value.decode()}" for it in entries)


@pytest.mark.parametrize("isolation", ["serializable", "snapshot", "read_committed"])
def test_a_deleted_span_hides_stored_keys_and_earlier_writes(client: Client, prefix: str, isolation: Isolation) -> None:
    a, b, c, d, e, f, g, h = keys = [prefix + name for name in "abcdefgh"]
    client.batch(dict.fromkeys(keys, "5"))
    txn = client.begin(isolation=isolation)
    txn.put(b, "6")
    txn.increment(e)
    txn.delete_range(b, d)
    txn.delete_range(c, f)
    txn.delete_range(prefix=g)
    txn.put(c, "7")
    txn.increment(d)
    txn = client.resume(client.save(txn))
    assert txn.get(b) is None
    assert txn.get_many([a, b, c, e, f]) == [b"5", None, b"7", None, b"5"]
    assert listed(txn.range(prefix=prefix)) == "a=5 c=7 d=1 f=5 h=5"
    assert listed(txn.range(prefix=prefix, limit=3, reverse=True)) == "h=5 f=5 d=1"
    assert listed(txn.range(prefix=prefix, after=d, limit=1)) == "f=5"
    assert listed(txn.range(g, h)) == ""
    client.commit(txn)
    assert listed(list(client.range(prefix=prefix))) == "a=5 c=7 d=1 f=5 h=5"


def test_a_deleted_span_conflicts_with_a_new_key_in_it(client: Client, prefix: str) -> None:
    txn = client.begin()
    txn.delete_range(prefix=prefix)
    client.put(prefix + "a", "1")
    with pytest.raises(Conflict):
        client.commit(txn)


def test_a_batch_deletes_its_ranges_before_its_writes(client: Client, prefix: str) -> None:
    client.batch({prefix + "a": "5", prefix + "b": "5"})
    client.batch({prefix + "a": Increment()}, delete_ranges=[{"prefix": prefix}])
    assert listed(list(client.range(prefix=prefix))) == "a=1"
    assert client.conditional([], {}, delete_ranges=[{"start": prefix + "a", "end": prefix + "b"}])
    assert client.count(prefix=prefix) == 0


def test_an_asyncio_transaction_may_only_delete_a_span(database, client: Client, prefix: str) -> None:
    async def clear(txn) -> None:
        txn.delete_range(prefix=prefix)
        assert await txn.range(prefix=prefix) == []

    async def main() -> None:
        async with AsyncClient(database.address) as db:
            await db.transact(clear)

    client.put(prefix + "a", "1")
    asyncio.run(main())
    assert client.count(prefix=prefix) == 0


def test_wrong_deletions_of_spans_are_refused(client: Client, prefix: str) -> None:
    for bounds in [{"prefix": ""}, {"start": prefix}, {"start": prefix + "b", "end": prefix + "a"}, {"prefx": prefix}]:
        with pytest.raises(InvalidArgument):
            client.batch({}, delete_ranges=[bounds])
    with pytest.raises(InvalidArgument, match="pessimistic"):
        client.transact(lambda txn: txn.delete_range(prefix=prefix), pessimistic=True)
    with pytest.raises(InvalidArgument, match="conflicts with itself"):
        client.transact(lambda txn: (txn.delete_range(prefix=prefix), client.put(prefix + "a", "1")))
