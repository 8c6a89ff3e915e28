"""Starts and stops the processes of all Python tests, on free loopback ports.

`RANGEDB_BIN_DIR` names the folder of RangeDB's programs. The script of each suite puts this folder on `PYTHONPATH`.
"""

import contextlib
import json
import os
import random
import signal
import socket
import ssl
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

WAIT_SECONDS = 120
# Settings and proxies of the caller must not affect the programs.
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith(("RANGEDB_", "ETCD", "PATRONI", "PG")) and not name.lower().endswith("_proxy")
}
# Below the ports that the system gives to clients, so that a restarted process finds its port free.
# Two suites that run side by side have different slots, and the tests in Rust have lower ports (src/ports.rs).
_FIRST_PORT = 15000 + 2500 * int(os.environ.get("RANGEDB_TEST_SLOT", "0"))
_PORTS = iter(random.sample(range(_FIRST_PORT, _FIRST_PORT + 2500), 2000))
# As after Ctrl-C, the tests then end the processes that they have started.
signal.signal(signal.SIGTERM, signal.default_int_handler)


def wait_until(what, condition, seconds=WAIT_SECONDS, retried=(), pause=0.05):
    """Returns the first true result of `condition`. Exceptions of the types in `retried` count as false."""
    deadline, last_error = time.monotonic() + seconds, ""
    while True:
        try:
            if result := condition():
                return result
        except retried as error:
            last_error = f": {error}"
        assert time.monotonic() < deadline, f"timed out after {seconds} s: {what}{last_error}"
        time.sleep(pause)


def free_port():
    for port in _PORTS:
        with contextlib.suppress(OSError):
            socket.create_server(("127.0.0.1", port)).close()
            return port
    raise OSError("no free port")


def free_address():
    return f"127.0.0.1:{free_port()}"


def program(name):
    return Path(os.environ["RANGEDB_BIN_DIR"]) / name


def fetch(url, body=None, authority=None):
    """The text of a GET, or of a POST of `body` as JSON. None if the request fails."""
    context = ssl.create_default_context(cafile=authority) if authority else None
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    with contextlib.suppress(OSError):
        return opener.open(url, None if body is None else json.dumps(body).encode(), timeout=10).read().decode()
    return None


@contextlib.contextmanager
def scratch_folder():
    """A temporary folder. After a failure the ends of its logs are printed."""
    with tempfile.TemporaryDirectory(prefix="rangedb-test-") as name:
        try:
            yield Path(name)
        except BaseException:
            # RocksDB's binary logs have numbers as names.
            for log in sorted(Path(name).rglob("[!0-9]*.log")):
                print(f"--- {log.relative_to(name)}", *log.read_text(errors="replace").splitlines()[-25:], sep="\n")
            raise


class Process:
    """A program with its output in FOLDER/NAME.log. `options` are those of `subprocess.Popen`."""

    def __init__(self, folder, name, *command, **options):
        self.name, self.log = name, folder / f"{name}.log"
        self.command, self.options = [str(it) for it in command], {"env": ENVIRONMENT, **options}
        self.start()

    def start(self):
        """Also after `kill` or `stop`, with the same command line."""
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **self.options
            )

    def check_alive(self):
        assert self.process.poll() is None, f"{self.name} has exited:\n{self.log.read_text()[-3000:]}"
        return True

    def kill(self):
        self.process.kill()
        self.process.wait()

    def signal(self, number):
        self.process.send_signal(number)

    def stop(self, seconds=WAIT_SECONDS):
        """Stops the process as an administrator would, also a paused one, and returns its exit code."""
        self.signal(signal.SIGCONT)
        self.process.terminate()
        return self.process.wait(seconds)

    def wait_for_url(self, url, authority=None):
        wait_until(f"{url} answers", lambda: self.check_alive() and fetch(url, authority=authority))

    def wait_for_ready_line(self):
        """For the first start of `dev` or `server`."""
        wait_until(f"{self.name} is ready", lambda: self.check_alive() and "ready grpc=" in self.log.read_text())


class Launcher:
    """Processes with their data and logs in one folder. The `start_` methods do not wait for readiness.

    A RangeDB process has its gRPC address in `address`, and its HTTP address in `http`; by default both are free ones.
    """

    def __init__(self, folder, environment=None):
        self.folder, self.processes, self.environment = folder, [], ENVIRONMENT | (environment or {})
        # With TLS: the certificate of the authority, and the folder with the certificates of the servers.
        self.authority = self.node_certs = None
        folder.mkdir(parents=True, exist_ok=True)

    def use_tls(self, certs):
        """Creates an authority in the folder `certs`. Servers that start afterwards have TLS and users."""
        self.authority, self.node_certs = certs / "ca.crt", self.folder / "node-certs"
        for arguments in (["create-ca"], ["create-node", "--out", self.node_certs]):
            command = [program("rangedb-cli"), "cert", *arguments, "--certs-dir", certs]
            done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=WAIT_SECONDS)
            assert done.returncode == 0, done.stderr

    def launch(self, name, *command):
        process = Process(self.folder, name, *command, env=self.environment)
        self.processes.append(process)
        return process

    def _start(self, name, binary, *arguments, address=None, http=None, listen="--listen"):
        address, http = address or free_address(), http or free_address()
        tls = ["--certs-dir", self.node_certs] if self.node_certs else []
        process = self.launch(name, program(binary), *arguments, listen, address, "--http-listen", http, *tls)
        process.address, process.http = address, http
        return process

    def start_dev(self, *flags):
        return self._start("dev", "rangedb-cli", "dev", "--data-dir", self.folder / "data", *flags)

    def start_server(self, *flags, **addresses):
        own = ["server", "--cluster-init", "--data-dir", self.folder / "data", "--peer-address", free_address()]
        return self._start("server", "rangedb-cli", *own, *flags, listen="--client-address", **addresses)

    def start_placement(self, name="placement", *flags, **addresses):
        return self._start(name, "rangedb-placement", "--data-dir", self.folder / name, *flags, **addresses)

    def start_node(self, name, placement, *flags, **addresses):
        own = ["--placement", placement, "--data-dir", self.folder / name]
        return self._start(name, "rangedb-storage-node", *own, *flags, **addresses)

    def start_gateway(self, name, placement, *flags, **addresses):
        return self._start(name, "rangedb-gateway", "--placement", placement, *flags, **addresses)

    def url(self, address):
        return f"{'https' if self.authority else 'http'}://{address}"

    def wait_for_health(self, *processes):
        for process in processes:
            process.wait_for_url(f"{self.url(process.http)}/health/ready", self.authority)

    def first_admin_key(self, process):
        """Waits for the key that a placement member or a `server` with TLS writes."""
        key = self.folder / ("data/placement" if process.name == "server" else process.name) / "first-admin-key"
        return wait_until("the first key exists", lambda: process.check_alive() and key.exists() and key.read_text())

    @contextlib.contextmanager
    def killed_on_failure(self):
        try:
            yield
        except BaseException:
            self.kill()
            raise

    def kill(self):
        for process in self.processes:
            process.kill()

    def stop(self, seconds=WAIT_SECONDS):
        """Stops the processes in the reverse order of their start."""
        with self.killed_on_failure():
            for process in reversed(self.processes):
                process.stop(seconds)

    def check_no_panic(self):
        panics = [str(it.log) for it in self.processes if "panicked" in it.log.read_text(errors="replace")]
        assert not panics, f"a panic in {panics}"
