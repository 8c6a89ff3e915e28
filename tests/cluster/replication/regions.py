"""Two clusters with TLS and logins, each with its own certificate authority, and the network between them.

Only replication goes through the `Wan`; tests reach both clusters directly.
"""

import contextlib
import http.client
import json
import os
import random
import signal
import ssl
import subprocess
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from urllib.parse import quote, urlencode

from launcher import ENVIRONMENT, WAIT_SECONDS, Launcher, fetch, free_address, program, scratch_folder, wait_until
from wan import Wan

SEED = int(os.environ.get("RANGEDB_TEST_SEED") or random.randrange(1 << 32))
DELAY_SECONDS = 0.08
NO_ANSWER = 0


@dataclass
class Answer:
    status: int
    text: str = ""
    # Of the key, after a GET.
    version: int = 0

    def json(self):
        return json.loads(self.text)

    def is_refusal(self):
        """True if a write has certainly not been applied."""
        return self.status not in (NO_ANSWER, 200) and self.json().get("retry") in ("safe", "never")


class Region(Launcher):
    """A cluster. With `nodes=0` it is one `rangedb-cli server`; otherwise `placement`, `nodes` and `gateways` are
    processes of their own. `environment` is added to that of every process."""

    def __init__(self, folder, wan, nodes=0, gateways=1, environment=None):
        super().__init__(folder, environment)
        self.name, self.node_count = folder.name, nodes
        self.certs, self.admin_key = folder / "certs", folder / "admin.key"
        self.native, self.http = ([free_address() for _ in range(gateways)] for _ in range(2))
        # The gateways, as the other region reaches them.
        self.remote = [wan.proxy(it) for it in self.native]
        self.nodes, self.gateways, self.local = [], [], threading.local()
        self.usable, self.connections = range(gateways), []

    def start(self):
        self.use_tls(self.certs)
        self.tls = ssl.create_default_context(cafile=self.authority)
        if self.node_count:
            self.placement = self.start_placement()
            placement = self.placement.address
            self.nodes = [self.start_node(f"node-{number}", placement) for number in range(self.node_count)]
            for number, (native, rest) in enumerate(zip(self.native, self.http)):
                self.gateways.append(self.start_gateway(f"gateway-{number}", placement, address=native, http=rest))
        else:
            self.placement = self.start_server(address=self.native[0], http=self.http[0])
            self.nodes, self.gateways = [self.placement], [self.placement]
        self.placement_http, key = self.placement.http, self.first_admin_key(self.placement)
        self.admin_key.write_text(key)
        self.bearer = f"Bearer {key.strip()}"
        self.wait_until_ready()

    def wait_until_ready(self):
        """Until all gateways serve, all nodes are up, and all ranges have their replicas."""
        self.wait_for_health(*self.gateways)

        def is_replicated():
            ranges = self.cli("admin", "ranges", "list", check=False)
            voters = [sum(it["role"] == "voter" for it in each["replicas"]) for each in ranges or []]
            nodes = self.cli("admin", "nodes", "list", check=False) or []
            return voters and min(voters) >= min(3, self.node_count) and {it["state"] for it in nodes} == {"up"}

        wait_until("all ranges are replicated", is_replicated)

    def kill(self):
        """The loss of the region."""
        super().kill()
        for connection in self.connections:
            connection.close()

    def restart(self):
        for process in self.processes:
            process.start()
        self.wait_until_ready()

    @contextlib.contextmanager
    def without_gateway(self, index):
        """Within the block, commands and calls avoid this gateway."""
        self.usable = [it for it in range(len(self.native)) if it != index]
        try:
            yield
        finally:
            self.usable = range(len(self.native))

    def cli_environment(self):
        endpoints = ",".join(self.native[it] for it in self.usable)
        settings = {"RANGEDB_ENDPOINTS": endpoints, "RANGEDB_CERTS_DIR": str(self.certs)}
        key = {"RANGEDB_API_KEY_FILE": str(self.admin_key)} if self.admin_key.exists() else {}
        return ENVIRONMENT | settings | key | {"RANGEDB_OUTPUT": "json", "XDG_CONFIG_HOME": str(self.folder)}

    def spawn(self, *arguments):
        """Starts `rangedb-cli`."""
        command = [str(it) for it in (program("rangedb-cli"), *arguments)]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(command, env=self.cli_environment(), text=True, **pipes)

    def run(self, *arguments):
        """The exit code, stdout and stderr of `rangedb-cli`."""
        with self.spawn(*arguments) as process:
            try:
                output, error = process.communicate(timeout=2 * WAIT_SECONDS)
            finally:
                process.kill()
        return process.returncode, output, error

    def cli(self, *arguments, check=True):
        """The JSON output of `rangedb-cli`. Without `check`, None after a failure."""
        code, output, error = self.run(*arguments)
        assert code == 0 or not check, f"rangedb-cli {arguments} in {self.name}: {error}"
        return json.loads(output or "{}") if code == 0 else None

    def refusal(self, *arguments):
        """The error of a command that must fail."""
        code, output, error = self.run(*arguments)
        assert code != 0, f"rangedb-cli {arguments} in {self.name}: {output}"
        return error

    def call(self, method, path, body=None, gateway=None, headers=None, **query):
        """One REST call, by default to a random gateway. A `dict` is sent as JSON."""
        address = self.http[random.choice(self.usable) if gateway is None else gateway]
        connections = self.local.__dict__
        if address not in connections:
            connections[address] = http.client.HTTPSConnection(address, context=self.tls)
            self.connections.append(connections[address])
        connection, query = connections[address], {"timeout_ms": 30_000, **query}
        connection.timeout = query["timeout_ms"] / 1000 + 1
        headers = {"Authorization": self.bearer, "Content-Type": "application/json", **(headers or {})}
        text = json.dumps(body) if isinstance(body, dict) else body
        try:
            if connection.sock:
                connection.sock.settimeout(connection.timeout)
            connection.request(method, f"{quote(path)}?{urlencode(query)}", text, headers)
            response = connection.getresponse()
            version = int(response.getheader("etag", "0").strip('"'))
            return Answer(response.status, response.read().decode(), version)
        except OSError, http.client.HTTPException:
            connection.close()
            return Answer(NO_ANSWER)

    def must(self, method, path, body=None, **query):
        """Repeats a call while it has no answer, or a temporary error. Returns its JSON."""

        def attempt():
            answer = self.call(method, path, body, **query)
            assert answer.status in (200, NO_ANSWER, 409, 503, 504), f"{method} {path} in {self.name}: {answer}"
            return answer.status == 200 and answer

        return wait_until(f"{method} {path} succeeds in {self.name}", attempt).json()

    def put(self, key, value, **query):
        """Returns the version."""
        return int(self.must("PUT", f"/keys/{key}", value, **query)["version"])

    def delete(self, key):
        return int(self.must("DELETE", f"/keys/{key}")["version"])

    def put_many(self, entries):
        writes = [{"op": "put", "key": key, "value": value} for key, value in entries.items()]
        return int(self.must("POST", "/batch", {"writes": writes})["version"])

    def get(self, key):
        """The value, or None."""
        entries = self.must("GET", "/keys", start=key, end=key + "\0")["entries"]
        return entries[0]["value"] if entries else None

    def dump(self, prefix="", at=None):
        """All keys with a prefix and their values, at one version."""
        pages = [self.must("GET", "/keys", prefix=prefix, **({"at": at} if at else {}))]
        while "cursor" in pages[-1]:
            pages.append(self.must("GET", "/keys", prefix=prefix, cursor=pages[-1]["cursor"]))
        return {it["key"]: it["value"] for page in pages for it in page["entries"]}

    def now(self):
        """A version above all acknowledged writes."""
        return int(self.must("POST", "/transactions")["id"])

    def metric(self, name, address=None):
        """The sum of the samples of a metric, by default of placement. None if there is none."""
        text = fetch(f"https://{address or self.placement_http}/metrics", authority=self.certs / "ca.crt") or ""
        samples = [line for line in text.splitlines() if line.startswith((f"{name} ", f"{name}{{"))]
        return sum(float(it.split()[-1]) for it in samples) if samples else None

    def replication(self, *arguments, check=True):
        return self.cli("admin", "replication", *arguments, check=check)

    def status(self):
        """That of `admin replication status`, also if it has warnings. None without an answer."""
        _, output, _ = self.run("admin", "replication", "status")
        return json.loads(output) if output else None

    def verify(self, name, *flags):
        """The exit code and the report of `admin replication verify`."""
        code, output, error = self.run("admin", "replication", "verify", name, *flags)
        assert output, f"verify {name} in {self.name}: {error}"
        return code, json.loads(output)

    def link(self, name):
        """The status of a link into this cluster; empty if there is none, or no answer."""
        return next((it for it in (self.status() or {"links": []})["links"] if it["name"] == name), {})

    def wait_for_link(self, name, condition, what="has changed"):
        """Returns the status of a link, once `condition` holds for it."""
        last, pause = {}, threading.Event()

        def holds():
            last.update(link := self.link(name))
            # Each check starts a program.
            return (link and condition(link)) or pause.wait(0.25)

        try:
            wait_until(f"the link {name} of {self.name} {what}", holds)
        except AssertionError as error:
            raise AssertionError(f"{error}: {last}") from None
        return last

    def wait_for_state(self, name, state):
        return self.wait_for_link(name, lambda it: it["state"] == state, f"is {state}")

    def catch_up(self, name, source):
        """Until the link has applied all that `source` has acknowledged."""
        version = source.now()
        return self.wait_for_link(name, lambda it: int(it["source_version"] or 0) >= version, "has caught up")

    def reader_key(self, name, prefix):
        """The file with an API key that can only read the prefix."""
        file = self.folder / f"{name}.key"
        if not file.exists():
            grant = f"read:{prefix}" if prefix else "read-all"
            self.cli("auth", "role", "create", f"replicate-{name}", "--grant", grant)
            file.write_text(self.cli("auth", "api-key", "create", "--role", f"replicate-{name}")["key"])
        return file

    def from_flags(self, name, prefix):
        """The flags with which `create` in the other region names this one."""
        flags = ["--from", ",".join(self.remote), "--from-certs-dir", self.certs]
        return [*flags, "--from-api-key-file", self.reader_key(name, prefix)]

    def follow(self, source, name, prefix, *flags):
        """Makes this cluster the standby of `source`, and waits for the first copy."""
        source.replication("allow", name, *(["--prefix", prefix] if prefix else ["--all"]))
        self.replication("create", name, *source.from_flags(name, prefix), *flags)
        return self.catch_up(name, source)

    def make_two_way(self, source, name, prefix):
        """Opens this standby, and lets its source follow it."""
        self.replication("allow", name, "--prefix", prefix)
        source.replication("create", name, *self.from_flags(name, prefix), "--two-way")
        return self.replication("create", name, *source.from_flags(name, prefix), "--two-way", "--wait")

    def reverse_flags(self, source, name, prefix):
        """The flags with which `switch` in this standby reach its source, and the source reaches it."""
        flags = ["--source-certs-dir", source.certs, "--source-api-key-file", source.admin_key]
        flags += ["--reverse-from", ",".join(self.remote)]
        return [*flags, "--reverse-api-key-file", self.reader_key(name, prefix)]


@contextlib.contextmanager
def paused(process):
    """Stops a process with SIGSTOP for the block."""
    process.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.signal(signal.SIGCONT)


@contextlib.contextmanager
def two_regions(east=None, west=None, delay=DELAY_SECONDS):
    """Yields `east`, `west` and their `Wan`. The arguments are dictionaries of arguments for `Region`."""
    with scratch_folder() as folder, contextlib.closing(Wan(delay)) as wan:
        regions = [Region(folder / "east", wan, **(east or {})), Region(folder / "west", wan, **(west or {}))]
        try:
            with ThreadPoolExecutor() as pool:
                list(pool.map(Region.start, regions))
            yield (*regions, wan)
        finally:
            for region in regions:
                region.kill()
        for region in regions:
            region.check_no_panic()


class RegionsTest(unittest.TestCase):
    """The tests of a class share `east`, `west` and `wan`, so each uses a prefix and a link name of its own."""

    EAST, WEST, DELAY = {}, {}, DELAY_SECONDS

    @classmethod
    def setUpClass(cls):
        print(f"RANGEDB_TEST_SEED={SEED}")
        stack = contextlib.ExitStack()
        cls.addClassCleanup(stack.close)
        cls.east, cls.west, cls.wan = stack.enter_context(two_regions(cls.EAST, cls.WEST, cls.DELAY))

    def setUp(self):
        self.addCleanup(self.wan.heal)

    def run(self, result):
        """After a failure the last warnings of all processes are printed."""
        failures = len(result.failures + result.errors)
        super().run(result)
        for process in self.east.processes + self.west.processes:
            if len(result.failures + result.errors) > failures:
                lines = process.log.read_text(errors="replace").splitlines()
                notable = [it for it in lines if any(word in it for word in ("WARN", "ERROR", "panicked"))]
                print(f"--- {process.log.parent.name} {process.name}", *notable[-10:], sep="\n")
        return result
