"""Watches: every change once and in order, whatever happens to gateways."""

import signal
import threading
from contextlib import contextmanager

import grpc
import pytest
from rangedb import Client, VersionTooOld
from rangedb.v1.errors_pb2 import RETRY_ADVICE_NEVER, RETRY_ADVICE_SAFE, WatchTooSlow
from rangedb.v1.errors_pb2 import VersionTooOld as VersionTooOldDetail
from rangedb.v1.key_value_pb2 import DeleteRangeRequest
from rangedb.v1.key_value_pb2_grpc import KeyValueStub
from scripted import ScriptedGateway, response

LIMIT = 60


def take(changes, count):
    """Returns the next changes; fewer if they do not arrive in time."""
    timer = threading.Timer(LIMIT, changes.close)
    timer.start()
    try:
        return [change for _, change in zip(range(count), changes)]
    finally:
        timer.cancel()


@contextmanager
def writer(write):
    """Calls `write` with 0, 1, 2 … in another thread until the block ends."""
    stop = threading.Event()

    def work():
        number = 0
        while not stop.is_set():
            write(number)
            number += 1

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def test_a_watch_returns_every_change_after_its_begin(database, client, prefix):
    a, b = prefix + "a", prefix + "b"
    client.put(a, "before")
    with client.watch(prefix, previous=True) as changes:
        client.put(prefix[:-1], "outside")
        written = client.put(a, "1", ttl=60)
        both = client.batch({a: None, b: "2"})
        expiring = client.put(b, "3", ttl=0.3)
        found = take(changes, 5)
        with grpc.insecure_channel(database.address) as channel:
            whole = DeleteRangeRequest(start=prefix.encode(), end=(prefix + "z").encode())
            deleted = KeyValueStub(channel).DeleteRange(whole, timeout=10).version
        found += take(changes, 1)
        assert changes.version >= deleted
    assert [change.version for change in found[:4]] == [written, both, both, expiring]
    previous = [change.previous and change.previous.value for change in found]
    assert [(change.kind, change.key.decode(), change.value) for change in found] == [
        ("put", a, b"1"),
        ("delete", a, None),
        ("put", b, b"2"),
        ("put", b, b"3"),
        ("expire", b, None),
        ("delete_range", prefix, None),
    ]
    # At its end the last value was invisible already.
    assert previous == [b"before", b"1", None, b"2", None, None]
    assert found[1].previous.version == written
    assert (found[0].ttl, found[2].ttl, found[5].end, found[5].version) == (60, None, (prefix + "z").encode(), deleted)
    assert list(changes) == [], "it is closed"
    with client.watch(prefix, after_version=written, keys_only=True) as again:
        assert [change.version for change in take(again, 5)] == [change.version for change in found[1:]]


def test_no_change_is_lost_or_repeated_when_gateways_die(gateways, client, prefix):
    count = 300
    with Client([gateway.address for gateway in gateways]) as watching:
        with watching.watch(prefix) as changes, writer(lambda number: client.put(f"{prefix}{number}", str(number))):
            found = take(changes, count // 3)
            next(gateway for gateway in gateways if gateway.address == changes._watch._gateway.address).kill()
            found += take(changes, count - len(found))
    assert [change.value for change in found] == [str(number).encode() for number in range(count)]


def test_a_watch_leaves_a_frozen_gateway(gateways, client, prefix):
    frozen, other = gateways
    other.signal(signal.SIGSTOP)
    with Client([frozen.address, other.address], timeout=4) as watcher, watcher.watch(prefix) as changes:
        other.signal(signal.SIGCONT)
        frozen.signal(signal.SIGSTOP)
        try:
            version = client.put(prefix, "v")
            assert [change.version for change in take(changes, 1)] == [version]
        finally:
            frozen.signal(signal.SIGCONT)


def test_a_transaction_is_returned_once_and_as_a_whole():
    slow = {"retry": RETRY_ADVICE_SAFE, "watch_too_slow": WatchTooSlow()}
    old = {"retry": RETRY_ADVICE_NEVER, "version_too_old": VersionTooOldDetail(oldest_version=70)}
    gateway = ScriptedGateway(
        # The connection breaks within the transaction of version 7.
        ([response(5), response(6, ("a", 6)), response(0, ("b", 7))], None),
        ([response(0, ("b", 7)), response(9, ("c", 7), ("d", 8))], slow),
        ([response(9)], old),
    )
    with gateway, Client(gateway.address) as client, client.watch(after_version=4) as changes:
        found, versions = [], []
        with pytest.raises(VersionTooOld) as failed:
            for change in changes:
                found.append((change.key, change.version))
                versions.append(changes.version)
    assert found == [(b"a", 6), (b"b", 7), (b"c", 7), (b"d", 8)]
    assert versions == [6, 6, 7, 9], "another watch goes on after whole transactions"
    assert [request.after_version for request in gateway.requests] == [4, 6, 9]
    assert gateway.cluster_ids == [None, "c1", "c1"], "no other cluster may continue the watch"
    assert gateway.placement_required == ["true"] * 3, "a gateway that is cut off ends the stream"
    assert (failed.value.oldest_version, failed.value.retryable) == (70, False)


def test_a_watch_whose_first_transaction_is_interrupted_misses_nothing():
    gateway = ScriptedGateway(([response(0, ("a", 6), ("b", 7))], None), ([response(7, ("b", 7), ("c", 7))], None))
    with gateway, Client(gateway.address) as client, client.watch() as changes:
        assert [change.key for change in take(changes, 3)] == [b"a", b"b", b"c"]
        assert changes.version == 7
    assert [request.after_version for request in gateway.requests] == [0, 6]


def test_a_watch_ends_when_another_thread_closes_it(client, prefix):
    changes = client.watch(prefix)
    timer = threading.Timer(0.1, changes.close)
    timer.start()
    assert list(changes) == []
    timer.join()
