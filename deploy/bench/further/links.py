"""TCP proxies in front of storage nodes and placement members. They can stall the link between any two processes."""

import contextlib
import os
import socket
import threading
import time
from pathlib import Path


class Links:
    def __init__(self) -> None:
        self.pids: dict[str, int] = {}
        self.cut: set[frozenset[str]] = set()  # Pairs of process names. Their data waits until the link is back.

    def start_proxy(self, target: str, proxy_port: int, target_port: int) -> None:
        listener = socket.create_server(("127.0.0.1", proxy_port))
        threading.Thread(target=self.accept, args=(listener, target, target_port), daemon=True).start()

    def accept(self, listener: socket.socket, target: str, target_port: int) -> None:
        while True:
            inbound, (_, source_port) = listener.accept()
            try:
                outbound = socket.create_connection(("127.0.0.1", target_port))
            except OSError:
                inbound.close()
                continue
            link = frozenset((self.find_owner(source_port, listener.getsockname()[1]), target))
            for each in (inbound, outbound):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for source, sink in ((inbound, outbound), (outbound, inbound)):
                threading.Thread(target=self.forward, args=(source, sink, link), daemon=True).start()

    def forward(self, source: socket.socket, sink: socket.socket, link: frozenset[str]) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                while link in self.cut:
                    time.sleep(0.05)
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)  # The sockets are closed when both threads have ended.

    def find_owner(self, source_port: int, proxy_port: int) -> str:
        """Returns the name of the process of the cluster that has opened this connection (Linux only)."""
        rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
        sockets = {
            f"socket:[{row[9]}]"
            for row in rows
            if row[1].endswith(f":{source_port:04X}") and row[2].endswith(f":{proxy_port:04X}")
        }
        for name, pid in list(self.pids.items()):
            with contextlib.suppress(OSError):
                for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                    with contextlib.suppress(OSError):
                        if os.readlink(descriptor) in sockets:
                            return name
        return "unknown"
