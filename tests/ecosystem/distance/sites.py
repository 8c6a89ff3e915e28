"""Three sites, each a network namespace, whose links have a delay, a loss and a bandwidth.

The script itself reaches every site without any of them, so a client is beside the server whose address it uses.
A process carries the IP packets between TUN devices, because many kernels lack netem. TCP is the kernel's.
"""

import fcntl
import heapq
import multiprocessing
import os
import random
import select
import signal
import socket
import struct
import subprocess
import time
from collections import defaultdict
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

SITES = (1, 2, 3)
CLIENTS = 4
# A link with a bandwidth drops the packets that would wait longer than this, as the buffer of a router does.
BUFFER_SECONDS = 0.04
# From linux/if_tun.h.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000


def host(site: int) -> str:
    return f"10.77.0.{site}"


@dataclass(frozen=True)
class Link:
    """Loss and bandwidth apply to each direction. A bandwidth of 0 has no limit."""

    round_trip_ms: float = 0
    loss_percent: float = 0
    mbit: float = 0


class Sites:
    """Create it once, before any thread or client. It lasts as long as the namespaces of `run.sh`."""

    def __init__(self) -> None:
        assert os.getpid() == 1, "start this script with run.sh, which isolates it"
        self._folder = Path(os.environ["TMPDIR"])
        devices = {site: self._add_device(site) for site in (*SITES, CLIENTS)}
        changes, self._changes = multiprocessing.Pipe(duplex=False)
        multiprocessing.get_context("fork").Process(target=Carrier(devices).run, args=[changes], daemon=True).start()

    def set_links(self, link: Link) -> None:
        self._changes.send(link)

    def enter(self, site: int) -> list[str]:
        """The prefix of a command that runs at a site."""
        return [] if site == CLIENTS else ["nsenter", f"--net={self._folder}/site{site}"]

    def _add_device(self, site: int) -> int:
        name, device = f"site{site}", os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
        if site != CLIENTS:
            namespace = self._folder / name
            namespace.touch()
            subprocess.run(["unshare", f"--net={namespace}", "true"], check=True)
            subprocess.run(["ip", "link", "set", name, "netns", namespace], check=True)
        commands = f"""
            link set lo up
            address add {host(site)}/32 dev {name}
            link set {name} txqueuelen 20000 up
            route add {host(0)}/24 dev {name} congctl cubic
        """
        subprocess.run([*self.enter(site), "ip", "-batch", "-"], input=commands, text=True, check=True)
        return device


class Carrier:
    """Delivers the IPv4 packets for the sites when they are due, and drops all others."""

    def __init__(self, devices: dict[int, int]) -> None:
        self.device_of = {socket.inet_aton(host(site)): device for site, device in devices.items()}
        self.clients = devices[CLIENTS]
        self.link = Link()
        # By the devices of the sender and the receiver.
        self.busy_until: dict[tuple[int, int], float] = defaultdict(float)
        # A heap of the time of arrival, the receiver and the packet.
        self.under_way: list[tuple[float, int, bytes]] = []

    def run(self, changes: Connection) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        sources = [changes.fileno(), *self.device_of.values()]
        while True:
            timeout = max(0, self.under_way[0][0] - time.monotonic()) if self.under_way else None
            for source in select.select(sources, [], [], timeout)[0]:
                if source == changes.fileno():
                    self.link = changes.recv()
                else:
                    self.send(source, os.read(source, 2048))
            while self.under_way and self.under_way[0][0] <= time.monotonic():
                os.write(*heapq.heappop(self.under_way)[1:])

    def send(self, sender: int, packet: bytes) -> None:
        receiver = self.device_of.get(packet[16:20])
        if receiver is None or packet[0] >> 4 != 4:
            return
        link, now = Link() if self.clients in (sender, receiver) else self.link, time.monotonic()
        start = max(now, self.busy_until[sender, receiver])
        if start > now + BUFFER_SECONDS or 100 * random.random() < link.loss_percent:
            return
        sent = self.busy_until[sender, receiver] = start + (8e-6 * len(packet) / link.mbit if link.mbit else 0)
        heapq.heappush(self.under_way, (sent + link.round_trip_ms / 2000, receiver, packet))
