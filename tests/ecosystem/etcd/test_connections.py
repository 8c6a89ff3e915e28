"""Connections to the etcd port and the native ones: many streams, slow links, and stalled clients."""

import contextlib
import socket
import subprocess
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from harness import Cluster, Dev, Etcd, Etcdctl
from launcher import ENVIRONMENT, WAIT_SECONDS, program
from test_stores import write
from test_users import WithFolder

DATA, HEADERS, RST_STREAM, SETTINGS, WINDOW_UPDATE = 0, 1, 3, 4, 8
END_STREAM, END_HEADERS, ACK = 1, 4, 1
MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, WINDOW = b"\0\3", b"\0\4", (1 << 30).to_bytes(4, "big")
# The path and the request of a watch of the key `x`; REST has no request.
ETCD_WATCH = "/etcdserverpb.Watch/Watch", b"\x0a\x03\x0a\x01x"
NATIVE_WATCH = "/rangedb.v1.KeyValue/Watch", b"\x0a\x01x\x12\x01y"
REST_WATCH = "/watch?prefix=x", None
BYTES_PER_SECOND = 200_000
MEGABYTE = "x" * 1_000_000


def connect(address, receive_bytes=None):
    host, port = address.split("/")[-1].split(":")
    connection = socket.socket()
    if receive_bytes:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
    connection.settimeout(WAIT_SECONDS)
    connection.connect((host, int(port)))
    return connection


class Http2:
    """A client that knows only frames, and answers no ping."""

    def __init__(self, address):
        self.address, self.socket, self.next_stream = address.split("/")[-1], connect(address), 1
        self.frames = self.socket.makefile("rb")
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.send(SETTINGS, 0, 0, INITIAL_WINDOW_SIZE + WINDOW)
        self.send(WINDOW_UPDATE, 0, 0, WINDOW)
        *_, settings = self.receive()
        settings = {settings[at : at + 2]: settings[at + 2 : at + 6] for at in range(0, len(settings), 6)}
        self.streams_max = int.from_bytes(settings.get(MAX_CONCURRENT_STREAMS, b"\xff" * 4), "big")
        self.send(SETTINGS, ACK, 0, b"")

    def close(self):
        self.frames.close()
        self.socket.close()

    def send(self, kind, flags, stream, payload):
        self.socket.sendall(
            len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload
        )

    def receive(self):
        head = self.frames.read(9)
        if len(head) < 9:
            raise ConnectionResetError("the server has closed the connection")
        return head[3], head[4], int.from_bytes(head[5:], "big"), self.frames.read(int.from_bytes(head[:3], "big"))

    def call(self, path, request):
        """Returns the stream. Only the requests of etcd's watches have no end."""
        stream, self.next_stream = self.next_stream, self.next_stream + 2
        fields = {":method": "POST" if request else "GET", ":scheme": "http", ":authority": self.address, ":path": path}
        fields |= {"content-type": "application/grpc", "te": "trailers"} if request else {}
        block = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in fields.items())
        self.send(HEADERS, END_HEADERS | (0 if request else END_STREAM), stream, block.encode())
        if request:
            flags = 0 if path == ETCD_WATCH[0] else END_STREAM
            self.send(DATA, flags, stream, len(request).to_bytes(5, "big") + request)
        return stream

    def count_watches(self, watch, wanted):
        """Opens watches until one is refused. Fails where a real client would wait for a free stream."""
        answered, ended = set(), set()
        while not ended and len(answered) < wanted:
            batch = min(64, self.streams_max - len(answered))
            assert batch > 0, f"after {len(answered)} streams, a further call waits without an answer"
            streams = {self.call(*watch) for _ in range(batch)}
            while not streams <= answered:
                kind, flags, stream, _ = self.receive()
                if kind in (DATA, HEADERS, RST_STREAM):
                    answered.add(stream)
                    if kind == RST_STREAM or flags & END_STREAM:
                        ended.add(stream)
        return len(answered - ended)

    def read_to_end(self):
        """The number of bytes that arrive until the server closes the connection."""
        received = 0
        with contextlib.suppress(ConnectionResetError):
            while True:
                received += len(self.receive()[3])
        return received


class SlowLink:
    """A proxy on loopback that passes `BYTES_PER_SECOND` in each direction."""

    def __init__(self, target):
        self.target, self.listener = target, socket.create_server(("127.0.0.1", 0))
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.connections = []
        threading.Thread(target=self.accept, daemon=True).start()

    def close(self):
        for connection in (self.listener, *self.connections):
            connection.close()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                ends = self.listener.accept()[0], connect(self.target, 64 << 10)
                self.connections += ends
                for pair in (ends, ends[::-1]):
                    threading.Thread(target=self.forward, args=pair, daemon=True).start()

    def forward(self, source, target):
        source.settimeout(None)
        with contextlib.suppress(OSError):
            while data := source.recv(16 << 10):
                target.sendall(data)
                time.sleep(len(data) / BYTES_PER_SECOND)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)


class WithClients(WithFolder):
    def http2(self, address):
        return self.enter(contextlib.closing(Http2(address)))


class Streams(WithClients):
    def test_etcd_has_no_limit(self):
        etcd = self.enter(Etcd(self.folder))
        self.assertEqual(self.http2(etcd.endpoints[0]).count_watches(ETCD_WATCH, 1280), 1280)

    def test_only_memory_limits_the_watches_of_a_connection_and_it_refuses(self):
        (settings := self.folder / "settings.toml").write_text('memory_limit = "256MiB"')
        cluster = self.enter(Cluster(self.folder, "--config", settings, nodes=1, gateways=1))
        ports = (cluster.endpoints, ETCD_WATCH), (cluster.native, NATIVE_WATCH), (cluster.http, REST_WATCH)
        for (address,), watch in ports:
            with self.subTest(watch[0]), contextlib.closing(Http2(address)) as connection:
                self.assertIn(connection.count_watches(watch, 10_000), range(1025, 10_000))
            cluster.servers[0].kill()
            cluster.restart_server(0)


class SlowClients(WithClients):
    def slow(self, address):
        return self.enter(contextlib.closing(SlowLink(address))).address

    def fill(self, system):
        for number in range(8):
            write(system, (f"big/{number}", MEGABYTE))

    def test_eight_megabytes_pass_a_slow_link(self):
        dev, etcd = self.enter(Dev(self.folder / "dev")), self.enter(Etcd(self.folder / "etcd"))
        for system in (dev, etcd):
            self.fill(system)
        dev.cli("put", "native", "--value-file", "-", stdin=8 * MEGABYTE)

        def run(*command, stdin=""):
            options = {"env": ENVIRONMENT, "capture_output": True, "text": True, "timeout": 300}
            return subprocess.run([str(it) for it in command], input=stdin, **options)

        def read(system):
            etcdctl = Etcdctl([self.slow(system.endpoints[0])])
            return run(*etcdctl.command, "--command-timeout=200s", "get", "--prefix", "big/")

        def native(*arguments, stdin=""):
            endpoints = ["--endpoints", self.slow(dev.native[0]), "--timeout", "200s"]
            return run(program("rangedb-cli"), *endpoints, *arguments, stdin=stdin)

        with ThreadPoolExecutor(4) as pool:
            calls = {
                "etcd": pool.submit(read, etcd),
                "the etcd port": pool.submit(read, dev),
                "the native port": pool.submit(native, "get", "native"),
                "a request": pool.submit(native, "put", "sent", "--value-file", "-", stdin=8 * MEGABYTE),
            }
        for name, call in calls.items():
            with self.subTest(name):
                self.assertEqual(call.result().returncode, 0, call.result().stderr)
                received = dev.cli("get", "sent")["value"] if name == "a request" else call.result().stdout
                self.assertEqual(received.count(MEGABYTE), 8)

    def test_clients_that_stall_and_silent_peers_are_disconnected(self):
        cluster = self.enter(Cluster(self.folder, nodes=1, gateways=1))
        self.fill(cluster)
        stalled, silent, peer = (
            self.http2(it) for it in (*cluster.endpoints, *cluster.native, cluster.nodes[0].address)
        )
        stalled.call("/etcdserverpb.KV/Range", b"\x0a\x04big/\x12\x04big0")
        # Their servers ping after five seconds, and wait five more for a peer, and a minute for an application.
        peer.read_to_end()
        silent.call(*NATIVE_WATCH)
        while silent.receive()[0] != HEADERS:
            pass
        silent.socket.settimeout(2 * WAIT_SECONDS)
        silent.read_to_end()
        self.assertLess(stalled.read_to_end(), 8 * len(MEGABYTE))


if __name__ == "__main__":
    unittest.main()
