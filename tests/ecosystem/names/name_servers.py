"""The two name servers of the namespace, and addresses that drop connections without an answer."""

import contextlib
import socket
import socketserver
import struct
import threading
from collections.abc import Iterator

FIRST, SECOND = "127.0.53.1", "127.0.53.2"
HEADER_BYTES = 12
TYPE_A = 1
# An authoritative response, with recursion desired and available (RFC 1035, section 4.1.1).
RESPONSE_FLAGS, NO_SUCH_NAME = 0x8580, 3


class NameServers:
    """`names` has the IPv4 addresses of each name. Servers in `silent` drop all queries."""

    def __init__(self) -> None:
        self.names: dict[str, list[str]] = {}
        self.silent: set[str] = set()
        self.failed_lookups: list[str] = []

    def response(self, query: bytes) -> bytes:
        labels, at = [], HEADER_BYTES
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode().lower())
            at += 1 + length
        name, is_ipv4 = ".".join(labels), int.from_bytes(query[at + 1 : at + 3]) == TYPE_A
        known = self.names.get(name)
        if is_ipv4 and not known:
            self.failed_lookups.append(name)
        addresses = known if known and is_ipv4 else []
        header = struct.pack("!5H", RESPONSE_FLAGS | (0 if known else NO_SUCH_NAME), 1, len(addresses), 0, 0)
        # Each record points to the name in the question, and must not be cached.
        record = struct.pack("!3HIH", 0xC000 | HEADER_BYTES, TYPE_A, 1, 0, 4)
        records = b"".join(record + socket.inet_aton(it) for it in addresses)
        return query[:2] + header + query[HEADER_BYTES : at + 5] + records

    @contextlib.contextmanager
    def serving(self, address: str) -> Iterator[None]:
        owner = self

        class Handler(socketserver.BaseRequestHandler):
            def handle(self) -> None:
                query, channel = self.request
                if address not in owner.silent:
                    channel.sendto(owner.response(query), self.client_address)

        with socketserver.UDPServer((address, 53), Handler) as server:
            threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
            try:
                yield
            finally:
                server.shutdown()


@contextlib.contextmanager
def silent_port(host: str, port: int) -> Iterator[None]:
    """A port whose queue of connections is full, so that the kernel drops further requests."""
    with socket.create_server((host, port), backlog=0), socket.create_connection((host, port)):
        yield
