"""RangeDB processes for the tests.

Owns: starting them on free ports, and stopping them. Must not know: what is tested.
"""

import contextlib
import os
import signal
import socket
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path

import grpc
from rangedb.v1 import admin_pb2, admin_pb2_grpc

START_SECONDS = 60
STOP_SECONDS = 15


def wait_until(condition, seconds, what):
    """Waits until `condition` returns a true value, and returns that value."""
    deadline = time.monotonic() + seconds
    while True:
        if found := condition():
            return found
        assert time.monotonic() < deadline, f"{what} did not happen within {seconds} s"
        time.sleep(0.02)


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


class Process:
    """A program from the folder `RANGEDB_BIN_DIR`, with its output in files."""

    def __init__(self, folder: Path, name: str, *arguments: str):
        self.out, self.log = folder / f"{name}.out", folder / f"{name}.log"
        # The settings of the caller must not affect this process.
        environment = {key: value for key, value in os.environ.items() if not key.startswith("RANGEDB_")}
        program = Path(os.environ["RANGEDB_BIN_DIR"]) / arguments[0]
        with self.out.open("wb") as out, self.log.open("wb") as log:
            self.process = subprocess.Popen([program, *arguments[1:]], stdout=out, stderr=log, env=environment)

    def check_alive(self):
        assert self.process.poll() is None, f"it exited:\n{self.log.read_text()[-4000:]}"

    def signal(self, number):
        self.process.send_signal(number)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def stop(self):
        """Stops the process as an administrator would; it may already be killed or paused by a test."""
        with contextlib.suppress(ProcessLookupError):
            self.signal(signal.SIGCONT)
            self.process.terminate()
        try:
            self.process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.kill()
            raise


class Database(Process):
    """A complete database in one process."""

    def __init__(self, folder: Path):
        listen = ("--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0")
        super().__init__(folder, "database", "rangedb-cli", "dev", "--data-dir", str(folder / "data"), *listen)
        self.address = wait_until(self._address, START_SECONDS, "the start of the database")

    def _address(self):
        self.check_alive()
        ready = self.out.read_text().split()
        return ready[1].removeprefix("grpc=") if ready else None


class Gateway(Process):
    """An additional gateway of a database."""

    def __init__(self, folder: Path, placement: str):
        self.address, self.http_address = (f"127.0.0.1:{free_port()}" for _ in range(2))
        listen = ("--listen", self.address, "--http-listen", self.http_address)
        name = f"gateway-{self.address.rpartition(':')[2]}"
        super().__init__(folder, name, "rangedb-gateway", *listen, "--placement", placement)
        wait_until(self._is_ready, START_SECONDS, "the start of a gateway")

    def _is_ready(self):
        self.check_alive()
        with contextlib.suppress(urllib.error.URLError, ConnectionError):
            # Ignores an HTTP proxy in the environment.
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            return opener.open(f"http://{self.http_address}/health/ready", timeout=5).status == 200
        return False


class Node(Process):
    """A storage node."""

    def __init__(self, folder: Path, number: int, placement: str):
        self.address = f"127.0.0.1:{free_port()}"
        listen = ("--listen", self.address, "--http-listen", "127.0.0.1:0")
        data = ("--data-dir", str(folder / f"node-{number}"), "--placement", placement)
        super().__init__(folder, f"node-{number}-log", "rangedb-storage-node", *listen, *data)


class SecureDatabase:
    """One server of each kind, with TLS and identity."""

    def __init__(self, folder: Path):
        self.authority, self.certs, self.processes = folder / "authority", folder / "certs", []
        self._cli("cert", "create-ca", "--certs-dir", str(self.authority))
        self._cli("cert", "create-node", "--certs-dir", str(self.authority), "--out", str(self.certs))
        placement, node, self.address = (f"127.0.0.1:{free_port()}" for _ in range(3))
        try:
            self._start(folder, "placement", placement, "--data-dir", str(folder / "placement"))
            members = ("--placement", placement)
            self._start(folder, "storage-node", node, "--data-dir", str(folder / "node"), *members)
            self._start(folder, "gateway", self.address, *members)
            key = folder / "placement" / "first-admin-key"
            wait_until(key.exists, START_SECONDS, "the first administrator's key")
            self.admin_key = key.read_text()
        except BaseException:
            self.stop()
            raise

    def _start(self, folder: Path, kind: str, address: str, *arguments: str):
        http_address = f"127.0.0.1:{free_port()}"
        listen = ("--listen", address, "--http-listen", http_address, "--certs-dir", str(self.certs))
        process = Process(folder, f"{kind}-log", f"rangedb-{kind}", *listen, *arguments)
        self.processes.insert(0, process)

        def is_ready():
            process.check_alive()
            return self._cli("health", http_address, "--certs-dir", str(self.certs), check=False).returncode == 0

        # Placement and storage nodes become ready when they know each other.
        if kind == "gateway":
            wait_until(is_ready, START_SECONDS, "the start of a gateway with TLS")

    @staticmethod
    def _cli(*arguments: str, check: bool = True):
        program = Path(os.environ["RANGEDB_BIN_DIR"]) / "rangedb-cli"
        return subprocess.run([program, *arguments], check=check, stderr=subprocess.DEVNULL)

    def stop(self):
        for process in self.processes:
            process.stop()


class Cluster:
    """One placement member, three storage nodes and two gateways; the first range has three replicas."""

    def __init__(self, folder: Path):
        placement = f"127.0.0.1:{free_port()}"
        listen = ("--listen", placement, "--http-listen", "127.0.0.1:0", "--data-dir", str(folder / "placement"))
        self.processes = [Process(folder, "placement-log", "rangedb-placement", *listen)]
        self.nodes = [Node(folder, number, placement) for number in range(1, 4)]
        self.processes += self.nodes
        try:
            self.gateways = [Gateway(folder, placement) for _ in range(2)]
            self.processes = self.gateways + self.processes
            wait_until(lambda: self.leader() is not None, START_SECONDS, "a first range with three replicas")
        except BaseException:
            self.stop()
            raise

    @property
    def endpoints(self):
        return ",".join(gateway.address for gateway in self.gateways)

    def leader(self):
        """Returns the node that leads the first range; None until that range has three voters."""
        with grpc.insecure_channel(self.gateways[0].address) as channel:
            admin = admin_pb2_grpc.AdminStub(channel)
            first = next(iter(admin.ListRanges(admin_pb2.ListRangesRequest(), timeout=10).ranges), None)
            if first is None or [replica.role for replica in first.replicas] != ["voter"] * 3:
                return None
            addresses = {node.node_id: node.address for node in admin.ListNodes(admin_pb2.ListNodesRequest()).nodes}
        return next((node for node in self.nodes if node.address == addresses.get(first.leader_node_id)), None)

    def stop(self):
        for process in self.processes:
            process.stop()
