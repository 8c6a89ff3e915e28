"""Transactions: their reads, their retries, and their errors."""

import subprocess
import sys
from pathlib import Path

import pytest
from databases import STOP_SECONDS, Cluster
from launcher import wait_until
from rangedb import Client, Conflict, InvalidArgument, RangeDBError

REPOSITORY = Path(__file__).resolve().parents[3]


def keys(entries, prefix):
    return [entry.key.decode().removeprefix(prefix) for entry in entries]


def test_a_transaction_sees_what_it_wrote(client, prefix):
    client.batch({prefix + "a": "1", prefix + "b": "2", prefix + "d": "4"})

    def run(txn):
        txn.delete(prefix + "b")
        txn.put(prefix + "c", "3")
        txn.put(prefix + "d", "5", ttl=60)
        assert [txn.get(prefix + name) for name in "abcde"] == [b"1", None, b"3", b"5", None]
        entries = txn.range(prefix=prefix)
        assert [entry.value for entry in entries] == [b"1", b"3", b"5"]
        assert entries[1].version == 0
        assert [entry.ttl for entry in entries] == [None, None, 60]
        assert keys(txn.range(prefix=prefix, limit=2), prefix) == ["a", "c"]
        assert keys(txn.range(prefix=prefix, limit=2, reverse=True), prefix) == ["d", "c"]
        assert txn.range(prefix=prefix, limit=0) == []
        assert [entry.value for entry in txn.range(prefix + "c", prefix + "d", keys_only=True)] == [b""]
        assert client.get(prefix + "c") is None, "other clients do not see it before the commit"
        return "result"

    assert client.transact(run) == "result"
    assert [entry.value for entry in client.range(prefix=prefix)] == [b"1", b"3", b"5"]
    assert len({entry.version for entry in client.range(prefix + "c", prefix + "e")}) == 1
    assert client.get_entry(prefix + "c").ttl is None and 0 < client.get_entry(prefix + "d").ttl <= 60


# The key that another client writes while the transaction runs, and the earlier read of the transaction.
READS = {
    "a key": ("a", lambda txn, prefix: txn.get(prefix + "a")),
    "an absent key": ("new", lambda txn, prefix: txn.get(prefix + "new")),
    "a phantom": ("new", lambda txn, prefix: txn.range(prefix=prefix)),
    "within a limit": ("a", lambda txn, prefix: txn.range(prefix=prefix, limit=1)),
    "within a limit in reverse": ("c", lambda txn, prefix: txn.range(prefix=prefix, limit=1, reverse=True)),
}


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("isolation, runs", [(None, 2), ("snapshot", 1)])
def test_changed_reads_are_detected_at_the_commit(client, rival, prefix, read, isolation, runs):
    written, read_keys = READS[read]
    client.batch({prefix + "a": "1", prefix + "b": "2", prefix + "c": "3"})
    seen = []

    def run(txn):
        seen.append(read_keys(txn, prefix))
        if len(seen) == 1:
            rival.put(prefix + written, "changed")
        txn.put("result of " + prefix, str(len(seen)))

    client.transact(run, **({"isolation": isolation} if isolation else {}))
    assert len(seen) == runs
    assert client.get("result of " + prefix) == str(runs).encode()


def test_a_change_beyond_the_limit_is_no_conflict(client, prefix):
    client.batch({prefix + "a": "1", prefix + "b": "2", prefix + "c": "3"})
    runs = []

    def run(txn):
        runs.append(keys(txn.range(prefix=prefix, limit=2), prefix))
        client.put(prefix + "c", "changed")
        txn.delete(prefix + "a")

    client.transact(run)
    assert runs == [["a", "b"]]


def test_repeated_conflicts_end_at_the_timeout(client, rival, prefix):
    def run(txn):
        rival.put(prefix + "a", txn.get(prefix + "a") or "")
        txn.put(prefix + "a", "never")

    with pytest.raises(Conflict) as lost:
        client.transact(run, timeout=1)
    assert lost.value.retryable
    assert client.get(prefix + "a") == b""


@pytest.mark.parametrize("kind", [KeyError, StopIteration])
def test_an_exception_drops_the_transaction_and_is_raised_unchanged(client, prefix, kind):
    raised = kind("of the application")

    def run(txn):
        txn.put(prefix + "a", "1")
        raise raised

    with pytest.raises(kind) as caught:
        client.transact(run)
    assert caught.value is raised and caught.value.__cause__ is None
    assert client.get(prefix + "a") is None


def test_a_transaction_that_is_over_is_refused(client, prefix):
    kept = client.transact(lambda txn: txn)
    uses = [
        lambda: kept.get(prefix),
        lambda: kept.range(prefix=prefix),
        lambda: kept.put(prefix, "1"),
        lambda: kept.delete(prefix),
    ]
    for use in uses:
        with pytest.raises(RangeDBError, match="ended"):
            use()
    with pytest.raises(InvalidArgument, match="serializable"):
        client.transact(lambda txn: txn, isolation="none")


def test_every_seat_is_sold_once_although_the_leader_is_killed(tmp_path):
    cluster = Cluster(tmp_path)
    try:
        with Client(cluster.endpoints) as client:
            example = [sys.executable, REPOSITORY / "client/python/examples/booking.py", cluster.endpoints]
            booking = subprocess.Popen(example, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
            sold = lambda: len(list(client.range(prefix="bookings/", keys_only=True)))  # noqa: E731
            wait_until("the first sales", lambda: sold() >= 40, 60, pause=0.02)
            assert sold() < 400, "the node must be killed while seats are sold"
            cluster.leader().kill()
            out, errors = booking.communicate(timeout=300)
        assert booking.returncode == 0 and out.startswith("400 of 400"), out + errors
    finally:
        cluster.stop(STOP_SECONDS)


def test_a_function_that_defers_its_work_is_refused(client, prefix):
    async def coroutine(txn):
        txn.put(prefix, "v")

    def generator(txn):
        yield txn.put(prefix, "v")

    async def asynchronous_generator(txn):
        yield txn.put(prefix, "v")

    for run in (coroutine, generator, asynchronous_generator, lambda txn: coroutine(txn)):
        with pytest.raises(InvalidArgument, match="plain function"):
            client.transact(run)
    assert client.get(prefix) is None
    assert list(client.transact(lambda txn: (entry.key for entry in txn.range(prefix=prefix)))) == []


def test_a_conflict_on_the_longest_key_is_a_conflict(client, rival, prefix):
    key = prefix.encode().ljust(8 << 10, b"\xff")
    runs = []

    def overtaken(txn):
        runs.append(txn.get(key))
        if len(runs) == 1:
            rival.put(key, "other")
        txn.put(key, "own")

    client.transact(overtaken)
    assert runs == [None, b"other"]
