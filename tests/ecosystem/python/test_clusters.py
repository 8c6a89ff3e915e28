"""A client refuses endpoints of two clusters while both answer, and stays with its cluster if that is replaced."""

import asyncio
import pickle

import grpc
import pytest
from databases import STOP_SECONDS
from launcher import Launcher
from lossy import LossyGateway
from rangedb import AsyncClient, Client, InvalidArgument, OutcomeUnknown, RangeDBError
from rangedb.v1.key_value_pb2 import GetRequest
from rangedb.v1.key_value_pb2_grpc import KeyValueStub

CLUSTERS = "different clusters"
TIMEOUT = 20


@pytest.fixture
def other(tmp_path):
    """A second cluster."""
    launcher = Launcher(tmp_path)
    with launcher.killed_on_failure():
        launcher.wait_for_health(dev := launcher.start_dev())
    yield dev
    launcher.stop(STOP_SECONDS)


def test_endpoints_of_two_clusters_are_refused_while_both_answer(database, other, client, prefix):
    endpoints, key = [database.address, other.address], prefix + "key"

    async def put_together():
        async with AsyncClient(endpoints, timeout=TIMEOUT) as db:
            await asyncio.gather(db.put(key, "mixed"), db.put(key, "mixed"))

    with pytest.raises(InvalidArgument, match=CLUSTERS):
        asyncio.run(put_together())
    with Client(endpoints, timeout=TIMEOUT) as db:
        for call in (lambda: db.put(key, "mixed"), lambda: db.get(key), lambda: db.watch(prefix=prefix)):
            with pytest.raises(InvalidArgument, match=CLUSTERS):
                call()
        with Client(other.address) as second:
            assert client.get(key) is None and second.get(key) is None
        other.kill()
        db.put(key, "one")
    assert client.get(key) == b"one"


def test_a_client_stays_with_its_cluster(other, tmp_path):
    def restart(folder, aside):
        other.kill()
        (tmp_path / "data").rename(tmp_path / aside)
        if folder:
            (tmp_path / folder).rename(tmp_path / "data")
        other.start()
        other.wait_for_url(f"http://{other.http}/health/ready")

    with Client(other.address, timeout=TIMEOUT) as db, db.watch("quiet") as changes:
        db.put("invoice", "41")
        get, request = KeyValueStub(db.channel()).Get, GetRequest(key=b"invoice")
        restart(None, aside="volume")
        for call in (lambda: db.increment("invoice"), lambda: db.get("invoice"), lambda: changes.poll(TIMEOUT)):
            with pytest.raises(InvalidArgument, match="has been replaced"):
                call()
        for call in (get, get.with_call):
            with pytest.raises(grpc.RpcError, match="cluster"):
                call(request, metadata=[("own", "header")], timeout=TIMEOUT)
        with Client(other.address, timeout=TIMEOUT) as new:
            assert new.count() == 0
        restart("volume", aside="empty")
        assert db.increment("invoice") == 42
        assert get.future(request, timeout=TIMEOUT).result().value == b"42"


WRITES = {
    "Put": lambda db, key: db.put(key, "2"),
    "Increment": lambda db, key: db.increment(key),
    "DeleteRange": lambda db, key: db.delete_range(prefix=key),
    "Commit": lambda db, key: db.batch({key: "2"}),
}


def check_stays_unknown(own, other, key, method, change):
    """The response of a write is lost, and its next attempt reaches the other cluster."""
    with LossyGateway(own, passes_metadata=True) as first, LossyGateway(own, passes_metadata=True) as second:
        endpoints = [first.address, second.address] if change == "mixed" else [first.address]
        with Client(endpoints, timeout=TIMEOUT) as db:
            first.responses_lost = second.responses_lost = {method: 1}
            first.after_loss = lambda: (second if change == "mixed" else first).lead_to(other)
            second.after_loss = lambda: first.lead_to(other)
            with pytest.raises(OutcomeUnknown) as raised:
                WRITES[method](db, key)
            with pytest.raises(RangeDBError) as refused:
                db.commit_status(pickle.loads(pickle.dumps(raised.value)))
            assert not isinstance(refused.value, InvalidArgument)
    return raised.value


def test_a_write_that_may_have_been_applied_stays_in_its_cluster(database, other, client, prefix):
    with Client(other.address, timeout=TIMEOUT) as second:
        for change in ("replaced", "mixed"):
            for method in WRITES:
                key = f"{prefix}{change}/{method}"
                version = second.put(key, "1")
                unknown = check_stays_unknown(database.address, other.address, key, method, change)
                assert second.get_entry(key).version == version
                assert client.commit_status(unknown)
