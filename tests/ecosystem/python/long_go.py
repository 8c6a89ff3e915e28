"""The commands and the program of the manual's page for plain gRPC. `make test-long PART=go` runs this file."""

import shutil
import subprocess

import grpc
import pytest
from documents import MANUAL, REPOSITORY, blocks, read
from launcher import ENVIRONMENT
from lossy import RANGE, LossyGateway

[COMMANDS] = blocks(read("docs/develop/grpc.md"), "sh")
PRINTED = "the stock is already 10\nexample/orders/ann 1\nexample/orders/bob 1\nexample/orders/cy 1\nexample/stock 7\n"


class LossyWithRange(LossyGateway):
    def service(self, details):
        if details.method != RANGE:
            return super().service(details)
        return grpc.unary_stream_rpc_method_handler(lambda request, _: self._channel.unary_stream(RANGE)(request))


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    """Runs commands in the folder of the program, with Debian's libraries in place of downloaded modules."""
    root = tmp_path_factory.mktemp("go")
    folder = shutil.copytree(MANUAL / "client/go", root / "src/example")
    shutil.copytree(REPOSITORY / "proto/rangedb/v1", folder / "proto/rangedb/v1")
    environment = ENVIRONMENT | {"GO111MODULE": "off", "GOPATH": f"{root}:/usr/share/gocode"}
    return lambda text: subprocess.check_output(
        ["sh", "-ec", text], cwd=folder, env=environment, text=True, timeout=600
    )


def test_the_program_runs_and_stays_within_its_prefix(shell, database, client):
    client.batch({"example": "before", b"example/\xff": "deleted", "example0": "after"})
    assert shell(COMMANDS.replace("127.0.0.1:8081", database.address)) == PRINTED
    assert (client.get("example"), client.get("example0")) == (b"before", b"after")
    assert shell("gofmt -d example.go") == ""


def test_each_write_counts_once_although_messages_are_lost(shell, database):
    with LossyWithRange(database.address) as lossy:
        lossy.requests_lost = {"Put": 1, "Commit": 1}
        lossy.responses_lost = {"DeleteRange": 1, "Increment": 2, "Commit": 2, "CommitStatus": 1}
        assert shell(COMMANDS.replace("127.0.0.1:8081", lossy.address)) == PRINTED
        assert not any([*lossy.requests_lost.values(), *lossy.responses_lost.values()])
