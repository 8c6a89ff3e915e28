"""A client refuses endpoints of two clusters while both answer, and follows a cluster that has been replaced."""

import asyncio
import shutil

import pytest
from databases import STOP_SECONDS
from launcher import Launcher
from rangedb import AsyncClient, Client, InvalidArgument, RangeDBWarning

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
