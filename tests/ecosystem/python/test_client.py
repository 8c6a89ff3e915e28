"""Every method of the client, and the errors it raises."""

import pickle
import time
from datetime import timedelta

import pytest
from launcher import free_port, wait_until
from rangedb import (
    Client,
    ConditionFailed,
    InvalidArgument,
    LockLost,
    PermissionDenied,
    RangeDBError,
    Unavailable,
    VersionTooOld,
)

MEBIBYTE = 1 << 20
# Large values take longer on a busy machine.
LONG_TIMEOUT = 60


def test_clients_begin_with_a_random_endpoint():
    first_endpoints = set()
    for _ in range(40):
        with Client("127.0.0.1:1,127.0.0.1:2") as client:
            first_endpoints.add(client._gateways._current)
    assert first_endpoints == {0, 1}


def test_what_is_written_is_read_until_it_is_deleted(client, prefix):
    assert client.get(prefix + "a") is None
    first = client.put(prefix + "a", "text: ä")
    second = client.put(prefix.encode() + b"a", b"\x00\xff")
    assert 0 < first < second
    entry = client.get_entry(prefix + "a")
    assert entry == (prefix.encode() + b"a", b"\x00\xff", second, None)
    assert client.put(prefix + "empty", "") > second
    assert client.get(prefix + "empty") == b"" and client.get_entry(prefix + "empty").value == b""
    assert client.delete(prefix + "a") > second
    assert client.get(prefix + "a") is None
    client.delete(prefix + "a")


def test_failed_conditions_return_the_current_value(client, prefix):
    version = client.put(prefix + "a", "1", if_absent=True)
    with pytest.raises(ConditionFailed) as failed:
        client.put(prefix + "a", "2", if_absent=True)
    assert (failed.value.value, failed.value.version, failed.value.retryable) == (b"1", version, False)
    client.put(prefix + "a", "2", if_version=version)
    for write in (
        lambda: client.put(prefix + "a", "3", if_version=version),
        lambda: client.delete(prefix + "a", if_version=version),
    ):
        with pytest.raises(ConditionFailed):
            write()
    assert client.get(prefix + "a") == b"2"
    with pytest.raises(ConditionFailed) as failed:
        client.put(prefix + "b", "1", if_version=version)
    assert (failed.value.value, failed.value.version) == (None, 0)


def test_a_key_is_read_at_a_version_or_from_any_replica(client, prefix):
    first = client.put(prefix, "1")
    client.put(prefix, "2")
    assert client.get_entry(prefix, at=first)[1:3] == (b"1", first)
    assert client.get(prefix, at=first - 1) is None
    assert client.get(prefix, max_age=60) == b"2", "a stale read includes the client's own writes"


def test_ranges_have_bounds_order_and_limits(client, prefix):
    keys = [f"{prefix}{number:02}".encode() for number in range(20)]
    client.batch({key: b"value of " + key for key in keys})
    client.put(prefix[:-1], "before")
    client.put(prefix[:-1] + "0", "behind")
    assert [entry.key for entry in client.range(prefix=prefix)] == keys
    assert all(entry.value == b"value of " + entry.key for entry in client.range(prefix=prefix))
    assert [entry.key for entry in client.range(keys[3], keys[6])] == keys[3:6]
    assert [entry.key for entry in client.range(prefix=prefix, reverse=True, limit=5)] == keys[:-6:-1]
    assert {entry.value for entry in client.range(prefix=prefix, keys_only=True)} == {b""}
    assert list(client.range(prefix=prefix, limit=0)) == []
    assert list(client.range(prefix=prefix + "x")) == []
    assert len(list(client.range(start=keys[0], limit=3))) == 3
    assert client.count(prefix=prefix) == 20 and client.count(keys[3], keys[6]) == 3
    assert client.count(prefix=prefix + "x") == 0
    for wrong in (dict(limit=-1), dict(start="a")):
        with pytest.raises(InvalidArgument):
            client.range(prefix=prefix, **wrong)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_long_range_read_is_consistent_over_several_streams(database, client, prefix, reverse):
    keys = [f"{prefix}{number}".encode() for number in range(8)]
    for key in keys:
        client.put(key, b"1" * MEBIBYTE)
    seconds = 2.0
    with Client(database.address, timeout=seconds) as impatient:
        entries = impatient.range(prefix=prefix, reverse=reverse)
        seen = [next(entries)]
        for key in keys:
            client.put(key, "2")
        client.put(prefix + "9", "new")
        # Longer than one stream may last, so the rest is read by further streams.
        time.sleep(seconds + 0.5)
        seen += entries
    assert [entry.key for entry in seen] == (keys[::-1] if reverse else keys)
    assert all(entry.value == b"1" * MEBIBYTE for entry in seen)


def test_the_largest_values_are_written_and_read(database, prefix):
    with Client(database.address, timeout=LONG_TIMEOUT) as client:
        value = bytes(range(256)) * (8 * MEBIBYTE // 256)
        client.put(prefix + "put", value)
        assert client.get(prefix + "put") == value
        client.transact(lambda txn: [txn.put(f"{prefix}{number}", value) for number in range(3)], timeout=LONG_TIMEOUT)
        assert [entry.value == value for entry in client.range(prefix=prefix)] == [True] * 4
        with pytest.raises(InvalidArgument) as refused:
            client.put(prefix + "more", value + b"x")
        assert refused.value.field == "value"


def test_a_batch_writes_at_one_version(client, prefix):
    client.put(prefix + "gone", "1")
    version = client.batch({prefix + "a": "1", prefix + "b": b"2", prefix + "gone": None})
    entries = [(entry.value, entry.version) for entry in client.range(prefix=prefix)]
    assert entries == [(b"1", version), (b"2", version)]
    with pytest.raises(PermissionDenied):
        client.batch({prefix + "a": "3", "_/b": "4"})
    with pytest.raises(InvalidArgument):
        client.batch({})
    assert client.get(prefix + "a") == b"1"


def test_keys_expire_unless_their_time_is_extended(client, prefix):
    short, extended, plain = (prefix + name for name in ("short", "extended", "plain"))
    client.put(short, "v", ttl=0.5)
    client.put(extended, "v", ttl=5)
    assert client.set_ttl(extended, 60) > 0
    client.batch({plain: "v", prefix + "batch": "v"}, ttl=60)
    client.put(plain, "v")
    wait_until("the end of a time to live", lambda: client.get(short) is None, 30)
    left = {entry.key.decode().removeprefix(prefix): entry.ttl for entry in client.range(prefix=prefix)}
    assert sorted(left) == ["batch", "extended", "plain"] and client.count(prefix=prefix) == 3
    assert left["plain"] is None
    assert 0 < left["batch"] <= 60 and 5 < left["extended"] <= 60
    version = client.set_ttl(extended, None)
    assert client.get_entry(extended) == (extended.encode(), b"v", version, None)
    with pytest.raises(ConditionFailed) as absent:
        client.set_ttl(short, 60)
    assert (absent.value.value, absent.value.version) == (None, 0)


def test_refusals_are_typed(client, prefix):
    wrong = [
        (lambda: client.put("", "v"), "key"),
        (lambda: client.get("k" * 8193), "key"),
        (lambda: client.put(prefix, 3), "value"),
        (lambda: client.put(prefix, "v", if_absent=True, if_version=3), "condition"),
        (lambda: client.put(prefix, "v", ttl=0), "ttl"),
        (lambda: client.set_ttl(prefix, float("inf")), "ttl"),
        (lambda: client.watch(prefix, after_version=-1), "after_version"),
        (lambda: client.get(prefix, at=0), "at"),
        (lambda: client.get(prefix, max_age=0), "max_age"),
        (lambda: client.increment(prefix, 1.5), "by"),
        (lambda: client.increment(prefix, 1 << 63), "by"),
        (lambda: client.lock(""), "name"),
        (lambda: client.elect("n" * 8190), "name"),
        (lambda: client.try_lock(prefix, ttl=0.5), "ttl"),
        (lambda: client.lock(prefix, timeout=-1), "timeout"),
        # Errors that the server detects.
        (lambda: client.put(prefix, "v", if_version=0), "condition.version_is"),
        (lambda: list(client.range("b", "a")), "start"),
        (lambda: client.watch(prefix, after_version=1 << 63), "after_version"),
    ]
    for call, field in wrong:
        with pytest.raises(InvalidArgument) as refused:
            call()
        assert (refused.value.field, refused.value.retryable) == (field, False)
        assert isinstance(refused.value, ValueError)
    with pytest.raises(PermissionDenied):
        client.put("_/cluster", "v")


def test_errors_can_be_sent_to_another_process():
    failed = pickle.loads(pickle.dumps(ConditionFailed(b"v", 7)))
    assert (failed.value, failed.version) == (b"v", 7)
    refused = pickle.loads(pickle.dumps(InvalidArgument("no", "key")))
    assert (str(refused), refused.field) == ("no", "key")
    too_old = pickle.loads(pickle.dumps(VersionTooOld("gone", 7)))
    assert (str(too_old), too_old.oldest_version) == ("gone", 7)
    assert pickle.loads(pickle.dumps(LockLost(b"job"))).name == b"job"


def test_refused_connections_are_named_at_the_timeout():
    with Client([f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"], timeout=1) as client:
        for call in (lambda: client.get("k"), lambda: client.put("k", "v"), lambda: client.transact(print)):
            with pytest.raises(Unavailable, match="refused") as failed:
                call()
            assert failed.value.retryable and "TLS" not in str(failed.value)


def test_endpoints_come_from_a_string_a_list_or_the_environment(database, monkeypatch):
    for endpoints in (f" {database.address} ,", [database.address], (database.address,)):
        with Client(endpoints) as client:
            client.get("k")
    monkeypatch.setenv("RANGEDB_ENDPOINTS", f"{database.address},{database.address}")
    with Client() as client:
        client.get("k")
    for wrong in ("", "host", "host:0", "host:65536", "http://host:80", "a b:1", "::1:80", []):
        with pytest.raises(InvalidArgument):
            Client(wrong)


def test_a_closed_client_raises_an_error(database):
    with Client(database.address) as client:
        client.get("k")
    with pytest.raises(RangeDBError, match="closed"):
        client.get("k")


def test_every_time_may_be_a_timedelta(database, prefix):
    minute = timedelta(minutes=1)
    with Client(database.address, timeout=minute) as client:
        client.put(prefix + "put", "1", ttl=minute)
        client.increment(prefix + "increment", ttl=minute)
        client.batch({prefix + "batch": "1", prefix + "set": "1"}, ttl=minute, timeout=minute)
        client.set_ttl(prefix + "set", minute)
        client.transact(lambda txn: txn.put(prefix + "transact", "1", ttl=minute), timeout=minute)
        with client.elect("lock/" + prefix).campaign("me", ttl=minute, timeout=minute) as lock:
            lock.put(prefix + "guarded", "1", ttl=minute)
            assert not lock.wait_lost(timedelta(0))
        assert [0 < entry.ttl <= 60 for entry in client.range(prefix=prefix)] == [True] * 6
        assert client.get(prefix + "put", max_age=minute) == b"1"
        assert len(client.query(f'SELECT _key FROM "{prefix}"', timeout=minute).rows) == 6


def test_an_argument_of_another_type_is_named(client):
    for field, call in {
        "ttl": lambda: client.put("k", "v", ttl="30"),
        "timeout": lambda: client.lock("k", timeout="30"),
        "max_age": lambda: client.get("k", max_age="5"),
        "at": lambda: client.get("k", at="7"),
        "if_version": lambda: client.delete("k", if_version="7"),
        "after_version": lambda: client.watch("k", after_version="7"),
        "limit": lambda: client.range(limit="7"),
    }.items():
        with pytest.raises(InvalidArgument, match=field):
            call()
