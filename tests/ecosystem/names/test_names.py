"""Connections by name, while the first name server or the first address is silent, and after a server has moved.

Commands and calls have their default timeouts, and are not repeated.
"""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from launcher import ENVIRONMENT, WAIT_SECONDS, Launcher, Process, fetch, program, scratch_folder, wait_until
from name_servers import FIRST, SECOND, NameServers, silent_port

HTTP_PORT, CLIENT_PORT, PEER_PORT, S3_PORT = 8080, 8081, 8281, 9000
# The resolver puts it before the servers' addresses, because it is closer to the callers' address.
SILENT_HOST = "127.0.0.2"
S3_USER, S3_PASSWORD = "test-user", "test-password"
S3_VARIABLES = {
    "AWS_ENDPOINT_URL": f"http://db-9.test:{S3_PORT}",
    "AWS_ALLOW_HTTP": "true",
    "AWS_REGION": "us-east-1",
    "AWS_ACCESS_KEY_ID": S3_USER,
    "AWS_SECRET_ACCESS_KEY": S3_PASSWORD,
}
# After so many, a pause that grows as gRPC's does is longer than two calls.
FAILED_LOOKUPS = 8
SUITE = Path(__file__).parent


def name(number: int) -> str:
    return f"db-{number}.test"


def host(number: int) -> str:
    return f"127.0.1.{number}"


class Network:
    """Server N listens at `host(N)`, to which `name(N)` leads."""

    def __init__(self, launcher: Launcher, dns: NameServers) -> None:
        self.launcher, self.dns = launcher, dns
        dns.names = {name(it): [host(it)] for it in range(1, 10)}

    def silence_first_name_server(self) -> None:
        self.dns.silent.add(FIRST)

    def put_silent_address_first(self) -> None:
        for addresses in self.dns.names.values():
            addresses.insert(0, SILENT_HOST)
        assert socket.getaddrinfo(name(1), CLIENT_PORT)[0][4][0] == SILENT_HOST
        with pytest.raises(TimeoutError):
            socket.create_connection((SILENT_HOST, CLIENT_PORT), timeout=0.1)

    def start(self, number: int, peer_host: str, *flags: str) -> Process:
        server: Process = self.launcher.launch(
            f"server-{number}",
            *[program("rangedb-cli"), "server", "--insecure", "--data-dir", self.launcher.folder / f"data-{number}"],
            *["--peer-address", f"{peer_host}:{PEER_PORT}", "--peer-listen", f"{host(number)}:{PEER_PORT}"],
            *["--client-address", f"{host(number)}:{CLIENT_PORT}", "--http-listen", f"{host(number)}:{HTTP_PORT}"],
            *["--http-hosts", name(number), *flags],
        )
        return server

    def start_single(self, number: int) -> Process:
        server = self.start(number, host(number), "--cluster-init")
        self.wait_until_it_writes(number)
        return server

    def move(self, server: Process, old: int, new: int) -> None:
        """Restarts a single server with other addresses for clients."""
        server.kill()
        moved = {f"{host(old)}:{port}": f"{host(new)}:{port}" for port in (CLIENT_PORT, HTTP_PORT)}
        server.command = [moved.get(it, it) for it in server.command]
        server.start()
        self.wait_until_it_writes(new)

    def wait_until_it_writes(self, number: int) -> None:
        self.wait_for_cli(number, "put", "key", "value")

    def wait_for_cli(self, number: int, *arguments: str, until: Callable[[str], bool] = lambda _: True) -> None:
        def has_succeeded() -> bool:
            return until(self.cli([host(number)], *arguments))

        wait_until(f"{arguments} at server {number}", has_succeeded, 60, retried=AssertionError, pause=0.5)

    def cli(self, hosts: list[str], *arguments: str) -> str:
        endpoints = ",".join(f"{it}:{CLIENT_PORT}" for it in hosts)
        command = [str(program("rangedb-cli")), "--endpoints", endpoints, *arguments]
        environment = self.launcher.environment
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WAIT_SECONDS)
        assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stdout


type Fault = Callable[[Network], None]
with_each_fault = pytest.mark.parametrize(
    "fault", [Network.silence_first_name_server, Network.put_silent_address_first], ids=["name_server", "address"]
)


@pytest.fixture
def network() -> Iterator[Network]:
    dns = NameServers()
    with scratch_folder() as folder, dns.serving(FIRST), dns.serving(SECOND), contextlib.ExitStack() as stack:
        for port in (HTTP_PORT, CLIENT_PORT, PEER_PORT, S3_PORT):
            stack.enter_context(silent_port(SILENT_HOST, port))
        launcher = Launcher(folder, {"XDG_CONFIG_HOME": str(folder), "XDG_STATE_HOME": str(folder)})
        launcher.environment = {
            k: v for k, v in launcher.environment.items() if not k.startswith("AWS_")
        } | S3_VARIABLES
        stack.callback(launcher.kill)
        yield Network(launcher, dns)
        launcher.check_no_panic()


@with_each_fault
def test_a_restarted_server_rejoins(network: Network, fault: Fault) -> None:
    def is_replicated(ranges: str) -> bool:
        return {sum(it["role"] == "voter" for it in one["replicas"]) for one in json.loads(ranges)} == {3}

    peers = ",".join(f"{name(it)}:{PEER_PORT}" for it in (1, 2, 3))
    first, _, third = (network.start(it, name(it), "--cluster-init", "--peers", peers) for it in (1, 2, 3))
    network.wait_for_cli(1, "--output", "json", "admin", "ranges", "list", until=is_replicated)
    third.kill()
    fault(network)
    third.start()
    network.wait_until_it_writes(3)
    # Every majority now includes the restarted server.
    first.kill()
    network.wait_until_it_writes(2)


@with_each_fault
def test_the_cli_connects(network: Network, fault: Fault) -> None:
    network.start_single(1)
    aliases = [name(it) for it in range(1, 7)]
    network.dns.names = {it: [host(1)] for it in aliases}
    fault(network)
    commands: list[tuple[list[str], *tuple[str, ...]]] = [
        (aliases[:1], "get", "key"),
        (aliases, "get", "key"),
        (aliases[:1], "admin", "nodes", "list"),
        (aliases, "admin", "nodes", "list"),
        (aliases[:1], "admin", "doctor"),
        (aliases[:1], "health", f"{name(1)}:{HTTP_PORT}"),
    ]
    with ThreadPoolExecutor(len(commands)) as pool:
        running = [pool.submit(network.cli, *command) for command in commands]
    assert [str(it.exception()) for it in running if it.exception()] == []


@with_each_fault
def test_a_link_reaches_its_source(network: Network, fault: Fault) -> None:
    network.start_single(1)
    network.start_single(2)
    network.cli([host(1)], "put", "shop/apples", "three")
    network.cli([host(1)], "admin", "replication", "allow", "shop", "--prefix", "shop/")
    fault(network)
    network.cli([host(2)], "admin", "replication", "create", "shop", "--from", f"{name(1)}:{CLIENT_PORT}")
    network.wait_for_cli(2, "get", "shop/apples", until=lambda output: "three" in output)


@pytest.mark.skipif(not shutil.which("minio"), reason="S3 is not tested: run `deploy/setup.sh test` for minio")
@with_each_fault
def test_a_backup_reaches_s3(network: Network, fault: Fault) -> None:
    folder, address = network.launcher.folder, f"{host(9)}:{S3_PORT}"
    (folder / "s3/bucket").mkdir(parents=True)
    settings = [f"HOME={folder}", f"MINIO_ROOT_USER={S3_USER}", f"MINIO_ROOT_PASSWORD={S3_PASSWORD}"]
    settings += ["MINIO_BROWSER=off", "MINIO_UPDATE=off"]
    minio = network.launcher.launch("minio", "env", *settings, "minio", "server", "--address", address, folder / "s3")
    network.start_single(1)
    health = f"http://{address}/minio/health/cluster"
    wait_until("MinIO is ready", lambda: minio.check_alive() and fetch(health) is not None)
    fault(network)
    network.cli([host(1)], "admin", "backup", "create", "s3://bucket/backups")
    assert any((folder / "s3/bucket/backups").iterdir())


@pytest.fixture(params=["python", "typescript", "go"])
def read(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[[], str]]:
    """Lets one client of `name(1)` read a key, and returns "ok" or its error. The first call starts the client."""
    command = [sys.executable, str(SUITE / "client.py"), f"{name(1)}:{CLIENT_PORT}"]
    if request.param == "typescript":
        command = ["node", os.environ["NODE_CLIENT"], f"{name(1)}:{HTTP_PORT}"]
    elif request.param == "go":
        command = [str(tmp_path / "client"), command[-1]]
        subprocess.run(["go", "-C", SUITE.parent / "go", "build", "-o", command[0], "./names"], check=True)
    clients: list[subprocess.Popen[str]] = []

    def read_key() -> str:
        if not clients:
            pipe = subprocess.PIPE
            clients.append(subprocess.Popen(command, env=ENVIRONMENT, stdin=pipe, stdout=pipe, text=True, bufsize=1))
        assert clients[0].stdin and clients[0].stdout
        clients[0].stdin.write("key\n")
        return str(clients[0].stdout.readline().strip())

    yield read_key
    for client in clients:
        client.kill()
        client.communicate()


@with_each_fault
def test_a_client_connects(network: Network, read: Callable[[], str], fault: Fault) -> None:
    network.start_single(1)
    fault(network)
    assert read() == "ok"


def test_a_client_follows_a_server_that_moves_under_its_name(network: Network, read: Callable[[], str]) -> None:
    server = network.start_single(1)
    assert read() == "ok"
    network.dns.names[name(1)] = [host(2)]
    network.move(server, 1, 2)
    assert read() == "ok"


def test_a_client_finds_a_name_that_was_missing_for_long(network: Network, read: Callable[[], str]) -> None:
    def has_missed_it() -> bool:
        return network.dns.failed_lookups.count(name(1)) >= FAILED_LOOKUPS

    def read_until_missed() -> None:
        while not has_missed_it():
            read()

    server = network.start_single(1)
    assert read() == "ok"
    del network.dns.names[name(1)]
    network.move(server, 1, 2)
    reading = threading.Thread(target=read_until_missed, daemon=True)
    reading.start()
    wait_until("the client has looked for the name", has_missed_it)
    network.dns.names[name(1)] = [host(2)]
    reading.join()
    assert read() == "ok"
