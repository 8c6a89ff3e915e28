"""All three clients behind a real nginx, with its defaults and with the manual's example.

The command line stands for the Rust client. The part `clients` runs this file.
"""

import asyncio
import json
import os
import re
import shutil
import socket
import subprocess
from pathlib import Path

import grpc
import pytest
from documents import REPOSITORY, blocks, read
from launcher import ENVIRONMENT, WAIT_SECONDS, Process, free_address, program, wait_until
from rangedb import AsyncClient, Client, ConditionFailed, Conflict, InvalidArgument, OutcomeUnknown, Unavailable
from rangedb.errors import classify
from rangedb.v1 import key_value_pb2 as wire
from rangedb.v1.key_value_pb2_grpc import KeyValueStub

ADDRESS = re.compile(r"127\.0\.0\.1:\d+")
[EXAMPLE] = blocks(read("docs/operate/proxies.md"), "nginx")
DEFAULTS = """
server { listen 127.0.0.1:9081 http2; location / { grpc_pass 127.0.0.1:8081; } }
server { listen 127.0.0.1:9080; location / { proxy_pass http://127.0.0.1:8080; } }
"""
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "rangedb"
LARGE = "x" * 2_000_000


class Nginx(Process):
    def __init__(self, folder, servers, database):
        self.address, self.http, self.requests = free_address(), free_address(), folder / "requests"
        ports = {"9081": self.address, "9080": self.http, "8081": database.address, "8080": database.http}
        servers = ADDRESS.sub(lambda found: ports[found[0][-4:]], servers)
        paths = "".join(f"{it}_temp_path {it};" for it in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        (folder / "nginx.conf").write_text(
            "daemon off; master_process off; pid pid; error_log stderr; events {}\n"
            f"http {{ {paths} log_format codes $status; access_log requests codes;\n{servers} }}"
        )
        binary = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin:{CACHE}/nginx/usr/sbin")
        super().__init__(folder, "nginx", binary, "-p", folder, "-c", "nginx.conf")

    def accepts(self):
        self.check_alive()
        with socket.create_connection(tuple(self.http.split(":"))):
            return True

    def count(self, status):
        """The number of answers with this status, once there is one."""
        return wait_until(f"nginx logs {status}", lambda: self.requests.read_text().split().count(str(status)))

    def cli(self, *arguments, stdin=""):
        return run(program("rangedb-cli"), "--endpoints", self.address, *arguments, input=stdin)


def run(*command, **options):
    return subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=WAIT_SECONDS, **options)


@pytest.fixture
def start(database, tmp_path):
    started = []

    def start(servers):
        started.append(nginx := Nginx(tmp_path, servers, database))
        wait_until("nginx listens", nginx.accepts, retried=OSError)
        return nginx

    yield start
    for nginx in started:
        nginx.kill()
        print(nginx.log.read_text()[-2000:])


@pytest.fixture(scope="session")
def typescript(tmp_path_factory):
    """Runs statements with a client `db`. Returns what they print, or their error."""
    folder = tmp_path_factory.mktemp("typescript")
    package = subprocess.check_output([REPOSITORY / "deploy/npm-package.sh", folder], text=True).strip()
    subprocess.run(["tar", "-xf", package], cwd=folder, check=True)

    def typescript(nginx, statements):
        source = f"""import {{ Client }} from "rangedb";
            const db = new Client("http://{nginx.http}");
            try {{ {statements} }} catch (error) {{ console.log(String(error)); }}
            db.close();"""
        done = run("node", "--input-type=module", input=source, cwd=folder / "package")
        assert done.returncode == 0, done.stderr
        return done.stdout

    return typescript


@pytest.mark.parametrize("size", [1024, 1300, 3000, 4000, 4097])
def test_a_failed_condition_fits(start, typescript, prefix, size):
    # In base64 these bytes are plus signs, which HTTP/2's Huffman code lengthens most.
    nginx, value = start(DEFAULTS), (b"\xfb\xef\xbe" * size)[:size]
    with Client(nginx.address) as db:
        version = db.put(prefix, value)
        with pytest.raises(ConditionFailed) as failed:
            db.put(prefix, "new", if_absent=True)
    assert (failed.value.value, failed.value.version) == (value, version)
    refused = nginx.cli("put", prefix, "new", "--if-absent")
    assert refused.returncode == 1 and "condition" in refused.stderr, refused
    assert f"has version {version}" in typescript(nginx, f'await db.put("{prefix}", "new", {{ ifAbsent: true }})')
    assert "502" not in nginx.requests.read_text()


def test_a_conflict_on_a_long_key_fits(start, prefix):
    nginx, key = start(DEFAULTS), prefix.encode().ljust(4000, b"\xfb")
    with Client(nginx.address) as db:
        transaction = db.begin()
        transaction.get(key)
        transaction.put(key, "late")
        db.put(key, "first")
        with pytest.raises(Conflict):
            db.commit(transaction)
    assert "502" not in nginx.requests.read_text()


def test_a_caller_that_does_not_ask_for_short_errors_keeps_its_details(start, database, client, prefix):
    client.put(prefix, b"v" * 4096)
    request = wire.PutRequest(key=prefix.encode(), condition=wire.Condition(absent={}))
    for address in (database.address, start(EXAMPLE).address):
        with grpc.insecure_channel(address) as channel, pytest.raises(grpc.RpcError) as failed:
            KeyValueStub(channel).Put(request, timeout=WAIT_SECONDS)
        assert classify(failed.value).error.value == b"v" * 4096


def test_413_is_final_in_python(start, prefix):
    nginx = start(DEFAULTS)
    with Client(nginx.address) as db:
        with pytest.raises(InvalidArgument, match="413.*client_max_body_size"):
            db.put(prefix, LARGE)
        with pytest.raises(InvalidArgument, match="413"):
            db.transact(lambda txn: [txn.put(f"{prefix}{n}", LARGE[:700_000]) for n in range(3)])
        assert not list(db.range(prefix=prefix))
    assert nginx.count(413) == 2


def test_413_is_final_in_rust(start, prefix):
    nginx = start(DEFAULTS)
    put = nginx.cli("put", prefix, "--value-file", "-", stdin=LARGE)
    imported = nginx.cli("import", "-", stdin=json.dumps({"key": prefix, "value": LARGE}))
    for refused in (put, imported):
        assert refused.returncode == 2 and "client_max_body_size" in refused.stderr, refused
    assert nginx.count(413) == 2


def test_413_and_414_are_final_in_typescript(start, typescript, prefix):
    nginx = start(DEFAULTS)
    for status, call in [(413, f'put("{prefix}", "{LARGE}")'), (414, 'get("é".repeat(4000))')]:
        error = typescript(nginx, f"await db.{call}")
        assert error.startswith("InvalidArgumentError") and f"HTTP {status}" in error, error
        assert nginx.count(status) == 1


@pytest.mark.parametrize("limit", ["", "client_max_body_size 64k;"], ids=["default", "below_a_list"])
def test_small_calls_succeed_although_they_are_too_large_together(start, prefix, limit):
    async def write(address):
        async with AsyncClient(address) as db:
            await db.put(prefix, "first")
            puts = [db.put(f"{prefix}{n}", LARGE[:15_000]) for n in range(100)]
            return await asyncio.gather(db.get(prefix), *puts)

    nginx = start(limit + DEFAULTS)
    value, *versions = asyncio.run(write(nginx.address))
    assert value == b"first" and all(versions)
    assert nginx.count(413) if limit else "413" not in nginx.requests.read_text()


@pytest.mark.parametrize("status", [502, 503, 504])
def test_an_outage_stays_retryable_or_unknown(start, typescript, status):
    outage = f"location ~ /(Get|Put|CommitStatus|keys) {{ return {status}; }} location / "
    nginx = start(DEFAULTS.replace("location / ", outage))
    with Client(nginx.address, timeout=1) as db:
        with pytest.raises(Unavailable):
            db.get("k")
        with pytest.raises(OutcomeUnknown):
            db.put("k", "v")
    assert [nginx.cli(*it.split(), "--timeout", "1s").returncode for it in ("get k", "put k v")] == [3, 6]
    assert typescript(nginx, 'await db.get("k", { timeoutMs: 1000 })').startswith("UnavailableError")
    assert typescript(nginx, 'await db.put("k", "v", { timeoutMs: 1000 })').startswith("OutcomeUnknownError")


def test_the_example_passes_large_values_long_keys_and_watches(start, typescript, prefix):
    nginx, key = start(EXAMPLE), prefix + "é" * 4000
    with Client(nginx.address) as db, db.watch(prefix=prefix) as watch:
        db.put(key, LARGE)
        assert nginx.cli("put", key, "--value-file", "-", stdin=LARGE).returncode == 0
        statements = f"""const watch = await db.watch({{ prefix: "{prefix}" }});
            await db.put("{key}", "{LARGE}");
            for await (const _ of watch) break;
            console.log("delivered");"""
        assert typescript(nginx, statements) == "delivered\n"
        assert [next(watch).value == LARGE.encode() for _ in range(3)] == [True] * 3
