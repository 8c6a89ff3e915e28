"""A Commit is atomic although its caller or a proxy resets it between two messages."""

import socket

import grpc
import pytest
from launcher import WAIT_SECONDS, wait_until
from rangedb.v1 import transactions_pb2 as wire
from rangedb.v1.transactions_pb2_grpc import TransactionsStub

# gRPC's libraries cannot choose the code of a reset, so the test writes the frames of HTTP/2 (RFC 9113).
DATA, HEADERS, RESET, SETTINGS = 0, 1, 3, 4
END_STREAM, END_HEADERS = 1, 4
HEAD = {
    ":method": "POST",
    ":scheme": "http",
    ":authority": "localhost",
    ":path": "/rangedb.v1.Transactions/Commit",
    "content-type": "application/grpc",
}


def frame(kind, payload=b"", flags=0, stream=1):
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


@pytest.mark.parametrize(
    ("end", "value"),
    [(frame(DATA, flags=END_STREAM), b"part"), (frame(RESET, b"\0\0\0\x08"), None), (frame(RESET, bytes(4)), None)],
    ids=["complete", "cancel", "no_error"],
)
def test_only_a_complete_commit_is_applied(database, client, prefix, end, value):
    with grpc.insecure_channel(database.address) as channel:
        token = TransactionsStub(channel).Begin(wire.BeginRequest(), timeout=WAIT_SECONDS).token
    message = wire.CommitRequest(token=token, writes=[{"key": prefix.encode(), "put": b"part"}]).SerializeToString()
    head = "".join(f"\0{len(name):c}{name}{len(text):c}{text}" for name, text in HEAD.items()).encode()
    begin = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, stream=0) + frame(HEADERS, head, END_HEADERS)
    with socket.create_connection(tuple(database.address.split(":"))) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for part in (begin + frame(DATA, len(message).to_bytes(5, "big") + message), end):
            connection.sendall(part)
            # A reset has no answer, so later writes show that the server has had the time for a commit.
            for _ in range(10):
                client.put(prefix + "later", "")
        wait_until("a complete commit is applied", lambda: value is None or client.get(prefix))
        assert client.get(prefix) == value
