"""Increments in transactions and batches."""

import pytest
from rangedb import Condition, Conflict, Increment, InvalidArgument, NotANumber, Overflow

READS = {
    "get": lambda txn, key: txn.get(key),
    "get_many": lambda txn, key: txn.get_many([key])[0],
    "range": lambda txn, key: txn.range(prefix=key)[0].value,
    "without conflict": lambda txn, key: txn.get(key, conflict=False),
}


@pytest.mark.parametrize("isolation", ["serializable", "snapshot"])
@pytest.mark.parametrize("read", READS)
def test_an_increment_conflicts_only_after_an_ordinary_read(client, prefix, isolation, read):
    client.put(prefix, "5")
    txn = client.begin(isolation=isolation)
    txn.increment(prefix)
    assert READS[read](txn, prefix) == b"6"
    client.increment(prefix, 10)
    saved = client.save(txn)
    if read == "without conflict":
        assert client.commit(client.resume(saved)) == client.commit(client.resume(saved))
        assert client.get(prefix) == b"16"
    else:
        with pytest.raises(Conflict):
            client.commit(client.resume(saved))


def test_a_read_before_saving_guards_an_increment_after_resuming(client, prefix):
    txn = client.begin(isolation="snapshot")
    txn.get(prefix)
    txn = client.resume(client.save(txn))
    txn.increment(prefix)
    client.increment(prefix)
    with pytest.raises(Conflict):
        client.commit(txn)


def test_the_operations_on_a_key_apply_in_their_order(client, prefix):
    keys, expected = [prefix + name for name in "abcde"], [b"11", b"1", b"121", b"07", b"1"]
    client.batch(dict.fromkeys(keys[:4], "100"))

    def run(txn):
        txn.put(keys[0], "10")
        txn.delete(keys[1])
        txn.increment(keys[2], 20)
        for key in keys:
            txn.increment(key, ttl=600)
        txn.put(keys[3], "07")
        with pytest.raises(NotANumber):
            txn.increment(keys[3])
        with pytest.raises(Overflow):
            txn.increment(keys[2], (1 << 63) - 1)
        assert [it.value for it in txn.range(prefix=prefix, keys_only=True, limit=3)] == [b""] * 3
        return txn.range(prefix=prefix)

    for entries in (client.transact(run), list(client.range(prefix=prefix))):
        assert [it.value for it in entries] == expected
        assert [bool(it.ttl) for it in entries] == [False, True, False, False, True]


def test_a_batch_increments_all_keys_or_none(client, prefix):
    count, text, zero = prefix + "count", prefix + "text", prefix + "zero"
    client.batch({count: Increment(-2), text: "seven", zero: Increment(0)})
    assert client.conditional([Condition(count, value="-2")], {count: Increment()}).succeeded
    with pytest.raises(NotANumber):
        client.batch({count: Increment(), text: Increment()})
    with pytest.raises(InvalidArgument, match="pessimistic"):
        client.transact(lambda txn: txn.increment(count), pessimistic=True)
    assert (client.get(count), client.get(zero)) == (b"-1", b"0")
