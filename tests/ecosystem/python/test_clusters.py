"""A client refuses endpoints of two clusters while both answer, and follows a cluster that has been replaced."""

import asyncio
import pickle
import shutil

import pytest
from databases import STOP_SECONDS
from launcher import Launcher
from lossy import LossyGateway
from rangedb import AsyncClient, Client, InvalidArgument, OutcomeUnknown, RangeDBError, RangeDBWarning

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

    async def put_through_pipeline():
        async with AsyncClient(endpoints, timeout=TIMEOUT, pipeline=True) as db:
            await db.put(key, "mixed")

    with pytest.raises(InvalidArgument, match=CLUSTERS):
        asyncio.run(put_through_pipeline())
    with Client(endpoints, timeout=TIMEOUT) as db:
        for call in (lambda: db.put(key, "mixed"), lambda: db.get(key), lambda: db.watch(prefix=prefix)):
            with pytest.raises(InvalidArgument, match=CLUSTERS):
                call()
        with Client(other.address) as second:
            assert client.get(key) is None and second.get(key) is None
        other.kill()
        db.put(key, "one")
    assert client.get(key) == b"one"


def test_a_client_warns_and_follows_when_its_cluster_is_replaced(other, tmp_path):
    with Client(other.address, timeout=TIMEOUT) as db:
        db.put("key", "old")
        other.kill()
        shutil.rmtree(tmp_path / "data")
        other.start()
        other.wait_for_url(f"http://{other.http}/health/ready")
        with pytest.warns(RangeDBWarning, match="has been replaced"):
            assert db.get("key") is None
        db.put("key", "new")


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

            def move(gateway):
                gateway.lead_to(other)
                if change == "followed":
                    db.get(key)

            first.responses_lost = second.responses_lost = {method: 1}
            first.after_loss = lambda: move(second if change == "mixed" else first)
            second.after_loss = lambda: move(first)
            with pytest.raises(OutcomeUnknown) as raised:
                WRITES[method](db, key)
            with pytest.raises(RangeDBError) as refused:
                db.commit_status(pickle.loads(pickle.dumps(raised.value)))
            assert not isinstance(refused.value, InvalidArgument)
    return raised.value


@pytest.mark.filterwarnings("ignore:.*has been replaced")
def test_a_write_that_may_have_been_applied_stays_in_its_cluster(database, other, client, prefix):
    with Client(other.address, timeout=TIMEOUT) as second:
        for change in ("replaced", "followed", "mixed"):
            for method in WRITES:
                key = f"{prefix}{change}/{method}"
                version = second.put(key, "1")
                unknown = check_stays_unknown(database.address, other.address, key, method, change)
                assert second.get_entry(key).version == version
                assert client.commit_status(unknown)
