"""Fixtures: a database for all tests, a client, and a unique key prefix for each test."""

import uuid

import grpc
import pytest
from databases import STOP_SECONDS
from launcher import Launcher
from lossy import LossyGateway
from rangedb import Client
from rangedb.v1 import admin_pb2, admin_pb2_grpc


@pytest.fixture(scope="session")
def database(tmp_path_factory):
    launcher = Launcher(tmp_path_factory.mktemp("database"))
    with launcher.killed_on_failure():
        dev = launcher.start_dev()
        dev.wait_for_ready_line()
    yield dev
    launcher.stop(STOP_SECONDS)


@pytest.fixture
def gateways(database, tmp_path):
    """Two gateways for one test, which may kill them."""
    with grpc.insecure_channel(database.address) as channel:
        members = admin_pb2_grpc.AdminStub(channel).ListPlacement(admin_pb2.ListPlacementRequest(), timeout=10).members
    launcher = Launcher(tmp_path)
    with launcher.killed_on_failure():
        both = [launcher.start_gateway(f"gateway-{number}", members[0].address) for number in range(2)]
        launcher.wait_for_health(*both)
    yield both
    launcher.stop(STOP_SECONDS)


@pytest.fixture
def lossy(database):
    with LossyGateway(database.address) as gateway:
        yield gateway


@pytest.fixture
def client(database):
    with Client(database.address) as client:
        yield client


@pytest.fixture
def rival(database):
    """For concurrent writes in the function of a transaction of `client`, which refuses them."""
    with Client(database.address) as rival:
        yield rival


@pytest.fixture
def prefix():
    return f"{uuid.uuid4()}/"
