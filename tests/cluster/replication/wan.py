"""The network between two regions: TCP proxies that delay all data, and can be cut.

Threads block on sockets and queues, so an idle link costs no processor time.
"""

import contextlib
import math
import queue
import socket
import threading
import time

from launcher import free_address

PIECE_BYTES = 1 << 16
# For each direction of a connection. A full queue stops the sender, as a full TCP window does.
PIECES_MAX = 256


def host_and_port(address):
    host, _, port = address.rpartition(":")
    return host, int(port)


def hang_up(connection):
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


class Wan:
    """`delay` is in seconds, for each direction. `sent_bytes` counts both directions of all proxies."""

    def __init__(self, delay):
        self.delay, self.sent_bytes, self.cuts = delay, 0, 0
        self.refuses, self.flows = False, threading.Event()
        self.listeners, self.connections, self.lock = [], set(), threading.RLock()
        self.heal()

    def proxy(self, target):
        """The address at which the other region reaches `target`."""
        address = free_address()
        self.listeners.append(socket.create_server(host_and_port(address)))
        threading.Thread(target=self.accept, args=(self.listeners[-1], target), daemon=True).start()
        return address

    def cut(self, silently=False):
        """Ends all connections and refuses new ones. `silently` only stops the data, as a lost route does."""
        with self.lock:
            self.cuts += 1
            if silently:
                self.flows.clear()
                return
            self.refuses = True
            for connection in list(self.connections):
                hang_up(connection)

    @contextlib.contextmanager
    def interruption(self, silently):
        """A cut for the block. It does not end one that began before it or during it."""
        with self.lock:
            was_whole, cuts = self.flows.is_set() and not self.refuses, self.cuts + 1
            if was_whole:
                self.cut(silently)
        yield
        with self.lock:
            if was_whole and self.cuts == cuts:
                self.heal()

    def cut_after(self, more_bytes):
        """Stops the data silently, once so many more bytes are delivered."""
        self.bytes_max = self.sent_bytes + more_bytes

    def heal(self):
        self.refuses, self.bytes_max = False, None
        self.flows.set()

    def close(self):
        self.cut()
        self.flows.set()
        for listener in self.listeners:
            hang_up(listener)
            listener.close()

    def accept(self, listener, target):
        with contextlib.suppress(OSError):
            while True:
                inbound, _ = listener.accept()
                threading.Thread(target=self.serve, args=(inbound, target), daemon=True).start()

    def serve(self, inbound, target):
        with contextlib.suppress(OSError), inbound, socket.create_connection(host_and_port(target)) as outbound:
            pair = {inbound, outbound}
            self.connections |= pair
            threads = []
            for source, sink in [] if self.refuses else [(inbound, outbound), (outbound, inbound)]:
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                pieces = queue.Queue(PIECES_MAX)
                for work, connection in ((self.receive, source), (self.deliver, sink)):
                    threads.append(threading.Thread(target=work, args=(connection, pieces), daemon=True))
                    threads[-1].start()
            for thread in threads:
                thread.join()
            self.connections -= pair

    def receive(self, source, pieces):
        with contextlib.suppress(OSError):
            while data := source.recv(PIECE_BYTES):
                pieces.put((time.monotonic() + self.delay, data))
        pieces.put(None)

    def deliver(self, sink, pieces):
        while piece := pieces.get():
            due, data = piece
            time.sleep(max(0, due - time.monotonic()))
            self.flows.wait()
            with contextlib.suppress(OSError):
                sink.sendall(data)
                self.sent_bytes += len(data)
            if self.sent_bytes >= (self.bytes_max or math.inf):
                self.flows.clear()
        hang_up(sink)
