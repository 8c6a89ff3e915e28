"""Nothing of a Commit or a PUT is applied if its caller or a proxy resets it before its end."""

import socket

import grpc
import pytest
from launcher import WAIT_SECONDS, wait_until
from rangedb.v1 import transactions_pb2 as wire
from rangedb.v1.transactions_pb2_grpc import TransactionsStub

# gRPC's libraries cannot choose the code of a reset, so the test writes the frames of HTTP/2 (RFC 9113).
DATA, HEADERS, RESET, SETTINGS = 0, 1, 3, 4
END_STREAM, END_HEADERS = 1, 4
COMMIT = {":method": "POST", ":path": "/rangedb.v1.Transactions/Commit", "content-type": "application/grpc"}


def frame(kind, payload=b"", flags=0, stream=1):
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


pytestmark = pytest.mark.parametrize(
    ("end", "value"),
    [(frame(DATA, flags=END_STREAM), b"part"), (frame(RESET, b"\0\0\0\x08"), None), (frame(RESET, bytes(4)), None)],
    ids=["complete", "cancel", "no_error"],
)


def test_only_a_complete_commit_is_applied(database, client, prefix, end, value):
    with grpc.insecure_channel(database.address) as channel:
        token = TransactionsStub(channel).Begin(wire.BeginRequest(), timeout=WAIT_SECONDS).token
    writes = [{"key": prefix.encode(), "put": b"part"}]
    message = wire.CommitRequest(token=token, writes=writes, reads={}).SerializeToString()
    check_request(client, prefix, value, database.address, COMMIT, len(message).to_bytes(5, "big") + message, end)


def test_only_a_complete_value_is_stored(database, client, prefix, end, value):
    check_request(client, prefix, value, database.http, {":method": "PUT", ":path": f"/keys/{prefix}"}, b"part", end)


def check_request(client, key, value, address, headers, body, end):
    headers = {":scheme": "http", ":authority": "localhost", **headers}
    head = "".join(f"\0{len(name):c}{name}{len(text):c}{text}" for name, text in headers.items()).encode()
    begin = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, stream=0) + frame(HEADERS, head, END_HEADERS)
    with socket.create_connection(tuple(address.split(":"))) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for part in (begin + frame(DATA, body), end):
            connection.sendall(part)
            # A reset has no answer, so later writes show that the server has had the time to apply the request.
            for _ in range(10):
                client.put(key + "later", "")
        wait_until("a complete request is applied", lambda: value is None or client.get(key))
        assert client.get(key) == value
