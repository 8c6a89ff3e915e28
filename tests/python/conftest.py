"""Fixtures: a database for all tests, a client, and a unique key prefix for each test."""

import uuid

import grpc
import pytest
from lossy import LossyGateway
from processes import Database, Gateway
from rangedb import Client
from rangedb.v1 import admin_pb2, admin_pb2_grpc


@pytest.fixture(scope="session")
def database(tmp_path_factory):
    process = Database(tmp_path_factory.mktemp("database"))
    yield process
    process.stop()


@pytest.fixture
def gateways(database, tmp_path):
    """Two gateways for one test, which may kill them."""
    with grpc.insecure_channel(database.address) as channel:
        members = admin_pb2_grpc.AdminStub(channel).ListPlacement(admin_pb2.ListPlacementRequest(), timeout=10).members
    both = [Gateway(tmp_path, members[0].address) for _ in range(2)]
    yield both
    for gateway in both:
        gateway.stop()


@pytest.fixture
def lossy(database):
    with LossyGateway(database.address) as gateway:
        yield gateway


@pytest.fixture
def client(database):
    with Client(database.address) as client:
        yield client


@pytest.fixture
def prefix():
    return f"{uuid.uuid4()}/"
