"""Programs in Go outside the checkout, with plain gRPC and with the client. The part `clients` runs this file."""

import os
import shutil
import signal
import subprocess

import grpc
import pytest
from documents import MANUAL, REPOSITORY, blocks, read
from launcher import ENVIRONMENT, WAIT_SECONDS, Launcher, free_address, program, wait_until
from lossy import RANGE, LossyGateway

[COMMANDS] = blocks(read("docs/develop/grpc.md"), "sh")
PRINTED = "the stock is already 10\nexample/orders/ann 1\nexample/orders/bob 1\nexample/orders/cy 1\nexample/stock 7\n"


class LossyWithRange(LossyGateway):
    def service(self, details):
        if details.method != RANGE:
            return super().service(details)
        return grpc.unary_stream_rpc_method_handler(lambda request, _: self._channel.unary_stream(RANGE)(request))


def shell_in(folder, **variables):
    """Runs commands in a new module named `example`."""
    tools = subprocess.check_output([REPOSITORY / "deploy/go-tools.sh"], text=True).strip()
    environment = ENVIRONMENT | {"PATH": f"{tools}:{ENVIRONMENT['PATH']}"} | variables

    def run(text):
        return subprocess.check_output(["sh", "-ec", text], cwd=folder, env=environment, text=True, timeout=900)

    run("go mod init example")
    return run


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    """The folder of the plain program, with the libraries that it needs."""
    folder = tmp_path_factory.mktemp("go")
    shutil.copy(MANUAL / "client/go/example.go", folder)
    shutil.copytree(REPOSITORY / "proto/rangedb/v1", folder / "proto/rangedb/v1")
    run = shell_in(folder)
    run(f"{COMMANDS.splitlines()[0]}; go mod tidy")
    return run


def test_the_program_runs_and_stays_within_its_prefix(shell, database, client):
    client.batch({"example": "before", b"example/\xff": "deleted", "example0": "after"})
    assert shell(COMMANDS.replace("127.0.0.1:8081", database.address)) == PRINTED
    assert (client.get("example"), client.get("example0")) == (b"before", b"after")
    assert shell("gofmt -d example.go") == ""


def test_each_write_counts_once_although_messages_are_lost(shell, database):
    with LossyWithRange(database.address) as lossy:
        lossy.requests_lost = {"Put": 1, "Commit": 1}
        lossy.responses_lost = {"DeleteRange": 1, "Increment": 2, "Commit": 2, "CommitStatus": 1}
        assert shell(COMMANDS.replace("127.0.0.1:8081", lossy.address)) == PRINTED
        assert not any([*lossy.requests_lost.values(), *lossy.responses_lost.values()])


def test_a_program_may_have_its_own_stubs_and_the_client(shell, database):
    source = """package main
    import ("context"; "fmt"; pb "example/rangedb/v1"; "rangedb")
    func main() {
        db, _ := rangedb.New(rangedb.Config{})
        entry, err := db.Get(context.Background(), "absent")
        fmt.Println(entry.Found, err, new(pb.GetRequest).ProtoReflect().Descriptor().FullName())
    }"""
    shell(f"mkdir both; echo '{source}' >both/main.go")
    shell(f"go mod edit -replace rangedb={REPOSITORY}/client/go; go mod tidy")
    assert shell(f"RANGEDB_ENDPOINTS={database.address} go run ./both") == "false <nil> rangedb.v1.GetRequest\n"


def test_the_tests_of_the_client_have_no_race():
    # Some builds of Go have no C compiler by default, which the detector needs.
    environment = os.environ | {"CGO_ENABLED": "1", "CC": "gcc"}
    subprocess.run([REPOSITORY / "tests/ecosystem/go/run.sh", program(""), "-race"], env=environment, check=True)


@pytest.fixture
def bank(tmp_path):
    """A program that has got the module by the commands of its README, from a repository with the present files."""
    repository, folder = tmp_path / "repository", tmp_path / "bank"
    shutil.copytree(REPOSITORY / "client/go", repository / "client/go")
    shutil.copytree(REPOSITORY / "tests/ecosystem/go/bank", folder)
    # Git takes the local URL for that of the host.
    host = "git.invalid"
    redirection = {"COUNT": "1", "KEY_0": f"url.file://{repository}.insteadOf", "VALUE_0": f"https://{host}/rangedb"}
    variables = {f"GIT_CONFIG_{name}": value for name, value in redirection.items()}
    run = shell_in(folder, GIT_ALLOW_PROTOCOL="file:https", CGO_ENABLED="1", CC="gcc", **variables)
    run(f"cd {repository}; git init -qb main; git add .; git -c user.name=test -c user.email=test commit -qm test")
    [commands] = blocks(read("client/go/README.md"), "sh")
    run(commands.replace("HOST", host).replace("REPOSITORY", "rangedb"))
    run("go build -race -o bank")
    return folder / "bank"


@pytest.fixture
def servers(tmp_path):
    launcher = Launcher(tmp_path / "servers")
    launcher.use_tls(tmp_path / "authority")
    peers = [free_address() for _ in range(3)]
    for number, peer in enumerate(peers):
        address, name = free_address(), f"server-{number}"
        cluster = ["--cluster-init", "--peers", ",".join(peers), "--certs-dir", launcher.node_certs]
        own = ["--peer-address", peer, "--client-address", address, "--http-listen", free_address()]
        command = [program("rangedb-cli"), "server", *cluster, *own, "--data-dir", launcher.folder / name]
        launcher.launch(name, *command).address = address
    yield launcher
    launcher.kill()
    launcher.check_no_panic()


def test_a_bank_keeps_its_total_through_killed_and_paused_servers(bank, servers):
    for server in servers.processes:
        server.wait_for_ready_line()
    key, log = servers.folder / "server-0/placement/first-admin-key", bank.with_suffix(".log")
    wait_until("the first key exists", lambda: key.exists() and key.read_text())
    environment = ENVIRONMENT | {
        "RANGEDB_ENDPOINTS": ",".join(server.address for server in servers.processes),
        "RANGEDB_CERTS_DIR": str(servers.authority.parent),
        "RANGEDB_API_KEY_FILE": str(key),
        "GORACE": "halt_on_error=1",
    }

    def wait_for_progress():
        wanted = log.read_text().count("progress") + 2
        wait_until("more transfers", lambda: running.poll() is not None or log.read_text().count("progress") >= wanted)
        assert running.poll() is None, log.read_text()

    with log.open("w") as output:
        running = subprocess.Popen(bank, env=environment, stdin=subprocess.PIPE, stdout=output, stderr=output)
    try:
        # Each server has its turn, so the one that the client uses and the leader are among them.
        for server in servers.processes:
            wait_for_progress()
            server.kill()
            wait_for_progress()
            server.start()
        for server in servers.processes:
            wait_for_progress()
            server.signal(signal.SIGSTOP)
            wait_for_progress()
            server.signal(signal.SIGCONT)
        running.communicate(timeout=WAIT_SECONDS)
    finally:
        running.kill()
    assert (running.returncode, log.read_text().splitlines()[-1]) == (0, "the total is kept"), log.read_text()
