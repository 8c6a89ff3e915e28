"""The etcd port as its users meet it: `etcdctl` 3.5, the JSON routes, and a server with TLS and users.

`RANGEDB_TEST_REFERENCE=1` runs the tests of `AsEtcd` on etcd itself, which shows that they expect what etcd does.
"""

import base64
import contextlib
import http.client
import json
import os
import socket
import ssl
import subprocess
import unittest
import urllib.parse

from harness import Dev, Etcd, Etcdctl, SecureServer
from launcher import ENVIRONMENT, WAIT_SECONDS, Process, fetch, free_address, program, scratch_folder, wait_until

IS_REFERENCE = bool(os.environ.get("RANGEDB_TEST_REFERENCE"))
PASSWORD = "a long password of ann"


def encoded(text):
    return base64.b64encode(text.encode()).decode()


class WithSystem(unittest.TestCase):
    """The tests of a class share one system."""

    @classmethod
    def setUpClass(cls):
        running = contextlib.ExitStack()
        cls.addClassCleanup(running.close)
        cls.folder = running.enter_context(scratch_folder())
        cls.system = running.enter_context(cls.kind(cls.folder))
        cls.etcdctl = cls.system.etcdctl

    def request(self, path, body=None, **headers):
        """A response whose body is not read yet. `body` is a message, or text."""
        address = urllib.parse.urlsplit(self.system.endpoints[0]).netloc
        if self.system.authority:
            context = ssl.create_default_context(cafile=self.system.authority)
            context.set_alpn_protocols(["http/1.1"])
            connection = http.client.HTTPSConnection(address, timeout=WAIT_SECONDS, context=context)
        else:
            connection = http.client.HTTPConnection(address, timeout=WAIT_SECONDS)
        self.addCleanup(connection.close)
        text = json.dumps(body) if isinstance(body, dict) else body
        connection.request("GET" if body is None else "POST", path, text, headers)
        return connection.getresponse()

    def post(self, path, body, status=200, **headers):
        response = self.request(f"/v3/{path}", body, **headers)
        answer = json.load(response)
        self.assertEqual(response.status, status, answer)
        return answer

    def background(self, name, *arguments, etcdctl=None):
        process = Process(self.folder, name, *(etcdctl or self.etcdctl).command, *arguments)
        self.addCleanup(process.kill)
        return process

    def wait_for_output(self, process, text):
        wait_until(f"{process.name} prints {text!r}", lambda: text in process.log.read_text())


class AsEtcd(WithSystem):
    @staticmethod
    def kind(folder):
        (folder / "settings.toml").write_text('gateway.memory_limit = "128MiB"')
        return (
            Etcd(folder, "--metrics=extensive") if IS_REFERENCE else Dev(folder, "--config", folder / "settings.toml")
        )

    def test_etcdctl_puts_gets_and_deletes(self):
        self.assertEqual(self.etcdctl("put", "kv/a", "1"), "OK\n")
        first = self.etcdctl.json("put", "kv/b", "2")["header"]["revision"]
        self.assertEqual(self.etcdctl("put", "kv/b", "3", "--prev-kv"), "OK\nkv/b\n2\n")
        self.assertEqual(self.etcdctl("get", "kv/", "--prefix"), "kv/a\n1\nkv/b\n3\n")
        self.assertEqual(self.etcdctl("get", "kv/b", f"--rev={first}"), "kv/b\n2\n")
        page = self.etcdctl.json("get", "kv/", "--prefix", "--limit=1", "--order=DESCEND")
        self.assertEqual((page["count"], page["more"], page["kvs"][0]["version"]), (2, True, 2))
        self.assertEqual(self.etcdctl("del", "kv/", "--prefix"), "2\n")
        self.assertEqual(self.etcdctl("get", "kv/a"), "")
        self.etcdctl("compaction", first + 1)
        self.assertIn("required revision has been compacted", self.etcdctl.refusal("get", "kv/b", f"--rev={first}"))

    def test_etcdctl_runs_transactions(self):
        script = 'create("txn") = "0"\n\nput txn new\n\nget txn\n\n'
        self.assertEqual(self.etcdctl("txn", stdin=script), "SUCCESS\n\nOK\n")
        self.assertEqual(self.etcdctl("txn", stdin=script), "FAILURE\n\ntxn\nnew\n")

    def test_etcdctl_watches(self):
        first = self.etcdctl.json("put", "watch/a", "1")["header"]["revision"]
        watch = self.background("watch", "watch", "watch/", "--prefix", "--prev-kv", f"--rev={first}")
        self.wait_for_output(watch, "PUT\nwatch/a\n1\n")
        self.etcdctl("del", "watch/a")
        self.wait_for_output(watch, "PUT\nwatch/a\n1\nDELETE\nwatch/a\n1\nwatch/a\n")

    def test_etcdctl_manages_leases(self):
        short, long = (self.etcdctl("lease", "grant", seconds).split()[1] for seconds in (2, 600))
        self.etcdctl("put", "leased", "1", f"--lease={long}")
        self.assertIn("attached keys([leased])", self.etcdctl("lease", "timetolive", long, "--keys"))
        self.assertIn("keepalived with TTL(600)", self.etcdctl("lease", "keep-alive", "--once", long))
        self.assertIn(long, self.etcdctl("lease", "list"))
        self.etcdctl("lease", "revoke", long)
        self.assertEqual(self.etcdctl("get", "leased"), "")
        self.assertIn("requested lease not found", self.etcdctl.refusal("put", "leased", "1", f"--lease={long}"))
        wait_until("the lease expires", lambda: short not in self.etcdctl("lease", "list"))

    def check_queue(self, name, first, second):
        """The second command gets its turn only when the first has ended."""
        holder = self.background(f"{name}-1", *first)
        self.wait_for_output(holder, f"{name}/")
        waiter = self.background(f"{name}-2", *second)
        wait_until("the second waits", lambda: self.etcdctl.json("get", f"{name}/", "--prefix")["count"] == 2)
        self.assertEqual(waiter.log.read_text(), "")
        holder.stop()
        self.wait_for_output(waiter, f"{name}/")

    def test_etcdctl_locks(self):
        self.check_queue("mutex", ["lock", "mutex"], ["lock", "mutex"])

    def test_etcdctl_elects(self):
        observer = self.background("observer", "elect", "--listen", "office")
        self.check_queue("office", ["elect", "office", "ann"], ["elect", "office", "bob"])
        self.wait_for_output(observer, "bob\n")

    def test_etcdctl_shows_endpoints_and_members(self):
        (member,) = self.etcdctl.json("member", "list")["members"]
        self.assertEqual(member["clientURLs"], self.system.endpoints)
        status = self.etcdctl.json("endpoint", "status", "--cluster")[0]["Status"]
        self.assertEqual((status["leader"], status["header"]["member_id"]), (member["ID"], member["ID"]))
        self.assertTrue(status["version"].startswith("3.5.") and status["dbSize"] > 0)
        self.assertTrue(self.etcdctl.json("endpoint", "health")[0]["health"])
        self.assertEqual(self.etcdctl("alarm", "list"), "")
        self.etcdctl("defrag")

    def test_large_requests_are_refused_with_the_errors_that_clients_know(self):
        self.etcdctl("put", "large", stdin="x" * 1_500_000)
        self.assertEqual(len(self.post("kv/range", {"key": encoded("large")})["kvs"][0]["value"]), 2_000_000)
        self.assertIn("etcdserver: request is too large", self.etcdctl.run("put", "a", stdin="x" * 1_600_000).stderr)

    def test_json_has_the_forms_of_etcd(self):
        key, lease = encoded("json"), self.post("lease/grant", {"TTL": 600})["ID"]
        watch = self.request("/v3/watch", {"create_request": {"key": key, "filters": []}})
        self.assertTrue(json.loads(watch.readline())["result"]["created"])
        revision = self.post("kv/put", {"key": key, "value": key, "lease": lease})["header"]["revision"]
        stored = {"key": key, "create_revision": revision, "mod_revision": revision, "version": "1"}
        self.assertEqual(self.post("kv/range", {"key": key})["kvs"], [stored | {"value": key, "lease": lease}])
        self.assertEqual(self.post("lease/keepalive", {"ID": lease})["result"]["TTL"], "600")
        self.post("kv/lease/revoke", {"ID": lease})
        events = [json.loads(watch.readline())["result"]["events"][0] for _ in range(2)]
        self.assertEqual([event.get("type") for event in events], [None, "DELETE"])
        text = "etcdserver: requested lease not found"
        refusal = self.post("kv/put", {"key": key, "lease": lease}, status=404)
        self.assertEqual(refusal, {"error": text, "code": 5, "message": text})
        self.assertEqual(self.post("kv/put", "{", status=400)["code"], 3)
        self.assertEqual(self.post("auth/authenticate", {"name": "ann"}, status=400)["code"], 9)
        self.assertEqual(self.request("/v3/kv/range").status, 405)
        self.assertEqual(json.load(self.request("/version"))["etcdcluster"], "3.5.0")
        self.assertEqual(json.load(self.request("/health")), {"health": "true", "reason": ""})

    @unittest.skipIf(IS_REFERENCE, "etcd offers these calls")
    def test_refused_calls_name_a_command_of_rangedb(self):
        self.assertIn("rangedb-cli admin nodes", self.etcdctl.refusal("member", "remove", "1"))
        self.assertIn("--etcd-listen", Etcdctl(self.system.native).refusal("get", "a"))
        self.assertIn("--etcd-listen", self.post("cluster/member/add", {}, status=501)["message"])

    @unittest.skipIf(IS_REFERENCE, "etcd has no limit of memory")
    def test_an_answer_that_cannot_fit_into_memory_is_refused_with_advice(self):
        value, span = encoded("x" * 1_000_000), {"key": encoded("big/"), "range_end": encoded("big0")}
        for number in range(22):
            self.post("kv/put", {"key": encoded(f"big/{number}"), "value": value})
        self.assertIn("ask for fewer keys", self.post("kv/range", span, status=429)["message"])
        self.assertEqual(self.post("kv/range", span | {"limit": 2})["count"], "22")

    @unittest.skipIf(IS_REFERENCE, "etcd serves all pages")
    def test_pages_of_other_sites_cannot_write(self):
        put = {"key": encoded("page")}
        self.post("kv/put", put, status=403, Origin="https://other.example")
        self.post("kv/put", put, status=421, Host="other.example")
        self.assertEqual(self.etcdctl("get", "page"), "")

    @unittest.skipIf(IS_REFERENCE, "etcd closes the connections of clients that ping often")
    def test_clients_may_ping_an_idle_connection(self):
        url, ping, count = urllib.parse.urlsplit(self.system.endpoints[0]), 6, 20
        with (
            socket.create_connection((url.hostname, url.port), WAIT_SECONDS) as client,
            client.makefile("rb") as frames,
        ):
            client.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0]))
            for number in range(count):
                payload = number.to_bytes(8, "big")
                client.sendall(bytes([0, 0, 8, ping, 0, 0, 0, 0, 0]) + payload)
                answer = None
                while answer != (ping, payload):
                    head = frames.read(9)
                    self.assertTrue(head, "the connection was closed")
                    answer = head[3], frames.read(int.from_bytes(head[:3], "big"))

    @unittest.skipIf(IS_REFERENCE, "the way back leads to etcd")
    def test_make_mirror_copies_a_store_into_etcd(self):
        self.etcdctl("put", "back/a", "1")
        with Etcd(self.folder / "back") as etcd:
            self.background("mirror", "make-mirror", "--prefix=back/", etcd.endpoints[0])
            wait_until("the key is copied", lambda: etcd.etcdctl("get", "back/a") == "back/a\n1\n")
            self.etcdctl("del", "back/a")
            wait_until("the deletion is copied", lambda: etcd.etcdctl("get", "back/a") == "")

    def test_the_hash_of_a_revision_stays(self):
        def hashed(*flags):
            return self.etcdctl.json("endpoint", "hashkv", *flags)[0]["HashKV"]

        old = self.etcdctl.json("put", "hashed", "1")["header"]["revision"]
        first = hashed(f"--rev={old}")["hash"]
        new = self.etcdctl.json("put", "hashed", "1")["header"]["revision"]
        self.assertNotEqual(hashed()["hash"], first)
        self.assertEqual(hashed(f"--rev={old}")["hash"], first)
        if not IS_REFERENCE:  # etcd 3.5.1 lacks the route.
            self.assertEqual(self.post("maintenance/hashkv", {"revision": old})["hash"], first)
        self.etcdctl("compact", new)
        self.assertEqual(hashed()["compact_revision"], new)
        self.assertIn("has been compacted", self.etcdctl.refusal("endpoint", "hashkv", f"--rev={old}"))
        self.assertIn("future revision", self.etcdctl.refusal("endpoint", "hashkv", f"--rev={2**62}"))

    def test_metrics_have_the_names_and_labels_of_etcd(self):
        self.etcdctl("get", "a")
        self.etcdctl.refusal("get", "a", f"--rev={2**62}")
        lines = fetch(f"{self.system.endpoints[0]}/metrics").splitlines()
        values = dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))
        labels = 'grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"'
        for series in (
            *(f'grpc_server_handled_total{{grpc_code="{code}",{labels}}}' for code in ("OK", "OutOfRange")),
            f'grpc_server_handling_seconds_bucket{{{labels},le="+Inf"}}',
            "etcd_server_has_leader",
            "etcd_mvcc_db_total_size_in_bytes",
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "process_resident_memory_bytes",
        ):
            self.assertGreater(float(values[series]), 0, series)

    @unittest.skipIf(IS_REFERENCE, "etcd has other metrics")
    def test_calls_are_counted(self):
        self.post("kv/compaction", {"revision": 2**62}, status=400)
        series = 'rangedb_gateway_requests_total{code="out_of_range",method="etcd_compact"} 1'
        self.assertIn(series, fetch(f"http://{self.system.http[0]}/metrics"))

    @unittest.skipIf(IS_REFERENCE, "etcd needs no certificates")
    def test_a_reachable_port_needs_certificates(self):
        ports = ["--listen", free_address(), "--http-listen", free_address(), "--placement", free_address()]
        command = [program("rangedb-gateway"), *ports, "--etcd-listen", "0.0.0.0:0"]
        result = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=WAIT_SECONDS)
        self.assertIn("--certs-dir", result.stderr)


@unittest.skipIf(IS_REFERENCE, "users are RangeDB's own")
class WithUsers(WithSystem):
    kind = SecureServer

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.system.cli("auth", "role", "create", "app", "--grant", "write:etcd/k/app/")

    def client(self, *flags):
        return Etcdctl(self.system.endpoints, "--cacert", self.system.authority, *flags)

    def create_user(self, name, *flags):
        self.system.cli("auth", "user", "create", name, "--role", "app", *flags, stdin=PASSWORD)

    def test_every_kind_of_credential_has_the_permissions_of_its_roles(self):
        self.create_user("ann")
        own = self.folder / "ann"
        self.system.cli("cert", "create-client", "ann", "--certs-dir", self.system.certs, "--out", own)
        key = self.system.cli("auth", "api-key", "create", "--role", "app")["key"]
        certificate = ["--cert", own / "client.crt", "--key", own / "client.key"]
        for flags in (["--user", f"ann:{PASSWORD}"], ["--user", f"any:{key}"], certificate):
            self.assertEqual(self.client(*flags)("put", "/app/a", "1"), "OK\n")
            self.assertIn("etcdserver: permission denied", self.client(*flags).refusal("get", "/", "--prefix"))
        self.assertRegex(self.system.servers[0].log.read_text(), "audit.*user:ann.*Refused")

    def key_with(self, role, grant):
        self.system.cli("auth", "role", "create", role, "--grant", grant)
        return self.system.cli("auth", "api-key", "create", "--role", role)["key"]

    def test_leases_are_shown_only_to_callers_with_a_grant_in_the_store(self):
        owner = self.system.cli("auth", "api-key", "create", "--role", "app")["key"]
        neighbour, outsider = self.key_with("near", "read:etcd/k/near/"), self.key_with("far", "write:far/")
        lease = {"ID": self.post("lease/grant", {"TTL": 600}, Authorization=owner)["ID"]}
        self.assertIn(lease, self.post("lease/leases", {}, Authorization=neighbour)["leases"])
        for route, body in (("lease/leases", {}), ("lease/timetolive", lease), ("lease/revoke", lease)):
            self.post(route, body, status=403, Authorization=outsider)

    def test_refusals_and_compactions_are_audited_under_their_names(self):
        key, other = self.key_with("audited", "write:etcd/k/audited/"), {"key": encoded("/other")}
        self.post("kv/deleterange", other, status=403, Authorization=key)
        self.post("kv/txn", {"success": [{"request_put": other}]}, status=403, Authorization=key)
        header = self.post("kv/put", {"key": encoded("/audited/a")}, Authorization=key)["header"]
        self.post("kv/compaction", {"revision": header["revision"]}, Authorization=key)
        log = self.system.servers[0].log
        wait_until("the compaction is audited", lambda: "etcd.Compact" in log.read_text(), 30)
        for line in ("DeleteRange.*Refused", "Txn.*Refused", "Compact.*Allowed"):
            self.assertRegex(log.read_text(), rf"audit.*etcd\.{line}")

    def test_a_caller_without_credentials_learns_only_the_members(self):
        self.assertIn("user name is empty", self.etcdctl.refusal("get", "/app/a"))
        self.assertIn("authentication failed", self.client("--user", "ann:wrong").refusal("get", "/app/a"))
        self.assertEqual(self.post("kv/range", {"key": "YQ=="}, status=401, Authorization="wrong")["code"], 16)
        self.assertEqual(self.post("cluster/member/list", {})["members"][0]["clientURLs"], self.system.endpoints)
        metrics = self.request("/metrics").read().decode()
        for code in ("InvalidArgument", "Unauthenticated"):
            self.assertIn(f'grpc_server_handled_total{{grpc_code="{code}",grpc_method="Range"', metrics)

    def test_json_is_served_over_http_2(self):
        url = self.system.endpoints[0].replace("127.0.0.1", "localhost") + "/v3/cluster/member/list"
        curl = ["curl", "--silent", "--http2", "--cacert", self.system.authority, "--data", "{}", url]
        curl += ["--output", os.devnull, "--write-out", "%{http_version} %{http_code}"]
        for headers, answer in (([], "2 200"), (["--header", "Origin: https://other.example"], "2 403")):
            self.assertEqual(subprocess.check_output(curl + headers, env=ENVIRONMENT, text=True), answer)

    def test_a_revoked_token_ends_its_watch_and_go_clients_log_in_again(self):
        self.create_user("bob")
        key, client = encoded("/app/watched"), self.client("--user", f"bob:{PASSWORD}")
        token = self.post("auth/authenticate", {"name": "bob", "password": PASSWORD})["token"]
        first = self.post("kv/put", {"key": key}, Authorization=token)["header"]["revision"]
        watch = self.request("/v3/watch", {"create_request": {"key": key}}, Authorization=token)
        self.assertTrue(json.loads(watch.readline())["result"]["created"])
        resuming = self.background("resuming", "watch", "/app/watched", f"--rev={first}", etcdctl=client)
        self.wait_for_output(resuming, "PUT")
        self.system.cli("auth", "user", "revoke", "bob")
        client("put", "/app/watched", "secret")
        self.assertEqual(json.loads(watch.readline())["error"]["message"], "etcdserver: invalid auth token")
        self.wait_for_output(resuming, "secret")
        # Patroni logs in again only after an error within the stream.
        self.assertEqual(self.post("lease/keepalive", {"ID": 1}, Authorization=token)["error"]["grpc_code"], 16)

    def test_the_rate_limit_applies(self):
        key = self.system.cli("auth", "api-key", "create", "--role", "app", "--rate-limit", "1")["key"]
        put = {"key": encoded("/app/limited"), "value": encoded("x" * 400_000)}
        self.post("kv/put", put, Authorization=key)
        refusal = self.post("kv/put", put, status=429, Authorization=key)
        self.assertEqual(refusal["message"], "etcdserver: too many requests")

    def test_stopping_ends_streams_with_an_error_that_clients_retry(self):
        key = self.system.cli("auth", "api-key", "create", "--role", "app")["key"]
        watch = self.request("/v3/watch", {"create_request": {"key": encoded("/app/stop")}}, Authorization=key)
        header = json.loads(watch.readline())["result"]["header"]
        self.assertEqual(self.system.servers[0].stop(), 0)
        self.assertEqual(json.loads(watch.readline())["error"]["grpc_code"], 14)
        self.assertNotIn("unclean shutdown", self.system.servers[0].log.read_text())
        self.system.restart_server(0)
        after = self.post("maintenance/status", {}, Authorization=key)["header"]
        self.assertEqual((after["cluster_id"], after["member_id"]), (header["cluster_id"], header["member_id"]))


if __name__ == "__main__":
    unittest.main()
