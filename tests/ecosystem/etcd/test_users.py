"""The users and roles of a store: as in etcd, apart from the cluster's and those of other stores, and in backups."""

import base64
import contextlib
import json
import os
import shlex
import ssl
import unittest
import unittest.mock
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import Dev, Etcd, Etcdctl, RangeDb, SecureServer
from launcher import WAIT_SECONDS, free_address, scratch_folder, wait_until
from test_certificates import AUTHORITY, CLIENT, issue

PASSWORD = "the password of the cluster's root"
PREVIOUS_RELEASE = os.environ.get("RANGEDB_PREVIOUS_BIN_DIR")


def client(system, user, index=0):
    tls = ["--cacert", system.authority] if system.authority else []
    return Etcdctl([system.endpoints[index]], *tls, *(["--user", user] if user else []))


def administrator(system, index=0):
    return client(system, "key:" + system.cli_environment["RANGEDB_API_KEY"], index)


def enable(etcdctl, password):
    etcdctl("user", "add", f"root:{password}")
    etcdctl("user", "grant-role", "root", "root")
    etcdctl("auth", "enable")


class TwoStores(RangeDb):
    """A cluster with users. The port of `a/` needs a login from the beginning, and that of `b/` does not."""

    def start(self):
        self.use_tls(self.folder / "authority")
        placement = self.start_placement()
        self.start_node("node", placement.address)
        for store, flags in (("a", []), ("b", ["--etcd-allow-anonymous"])):
            address = free_address()
            flags += ["--etcd-listen", address, "--etcd-store", f"{store}/"]
            self.add_server(self.start_gateway(store, placement.address, *flags), address)
        self.wait_for_health(*self.servers)
        key = self.first_admin_key(placement).strip()
        self.cli_environment = {"RANGEDB_CERTS_DIR": str(self.authority.parent), "RANGEDB_API_KEY": key}
        for store in ("a/", "b/"):
            self.cli("admin", "etcd", "create", store)


class WithFolder(unittest.TestCase):
    def setUp(self):
        running = contextlib.ExitStack()
        self.addCleanup(running.close)
        self.enter = running.enter_context
        self.folder = self.enter(scratch_folder())

    def request(self, system, url, body=None, token=None, headers=None):
        """The response to a GET, or to a POST of `body`, whatever its status."""
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=system.authority))
        headers = {"Content-Type": "application/json"} | (headers or {})
        headers |= {"Authorization": f"Bearer {token}"} if token else {}
        request = urllib.request.Request(url, None if body is None else json.dumps(body).encode(), headers)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)
        try:
            return self.enter(opener.open(request, timeout=WAIT_SECONDS))
        except urllib.error.HTTPError as refusal:
            return self.enter(refusal)

    def post(self, system, route, body, token=None, index=0):
        return self.request(system, f"{system.endpoints[index]}/v3/{route}", body, token)

    def token(self, system, password, index=0):
        login = {"name": "root", "password": password}
        return json.load(self.post(system, "auth/authenticate", login, index=index))["token"]

    def assert_refused_natively(self, system, password, token):
        for address in system.http:
            api = system.url(address)
            login = {"username": "root", "password": password}
            self.assertEqual(self.request(system, f"{api}/auth/login", login).status, 401)
            for path in ("auth/roles", "auth/users"):
                self.assertEqual(self.request(system, f"{api}/{path}", token=token).status, 401)
        with unittest.mock.patch.dict(system.cli_environment, RANGEDB_API_KEY=token):
            self.assertRaisesRegex(AssertionError, "not valid", system.cli, "admin", "etcd", "list")


class Script(WithFolder):
    def outcome(self, address, line):
        """Whether the command of a line is allowed, and its output or error."""
        command, _, stdin = line.partition(" < ")
        _, caller, *arguments = shlex.split(command)
        has_certificate = (self.folder / f"{caller}.pem").exists()
        own = self.folder / (caller if has_certificate else "stranger")
        flags = [f"--cacert={self.folder}/ca.pem", f"--cert={own}.pem", f"--key={own}-key.pem"]
        etcdctl = Etcdctl([f"https://{address}"], *flags, *([] if has_certificate else ["--user", caller]))
        result = etcdctl.run(*arguments, stdin=stdin.replace(";", "\n"))
        return ("-", result.stderr.splitlines()[-1]) if result.returncode else ("+", result.stdout)

    def test_one_script_has_the_same_results_as_on_etcd(self):
        issue(self.folder, "ca", extensions=AUTHORITY)
        issue(self.folder, "server", "ca", "subjectAltName=IP:127.0.0.1")
        for name in ("root", "stranger", "system:app"):
            issue(self.folder, "client", "ca", CLIENT, subject=f"/CN={name}")
            for end in (".pem", "-key.pem"):
                (self.folder / f"client{end}").rename(self.folder / f"{name}{end}")
        files = {"cert": "server", "key": "server-key", "trusted-ca": "ca"}
        files = [f"{flag}-file={self.folder / name}.pem" for flag, name in files.items()]
        own, reference, plain = free_address(), free_address(), free_address()
        system = RangeDb(self.folder / "rangedb")
        self.addCleanup(system.kill)
        system.use_tls(self.folder / "authority")
        server = system.start_server("--etcd-listen", own, *(f"--etcd-{it}" for it in files))
        flags = [f"--listen-client-urls=http://{plain},https://{reference}", "--client-cert-auth", "--bcrypt-cost=4"]
        self.enter(Etcd(self.folder / "etcd", *flags, *(f"--{it}" for it in files), address=plain))
        server.wait_for_ready_line()
        for line in Path(__file__).with_name("users.txt").read_text().splitlines():
            if line.startswith(("+", "-")):
                with self.subTest(line):
                    expected = self.outcome(reference, line)
                    self.assertEqual(self.outcome(own, line), expected)
                    self.assertEqual(expected[0], line[0], expected[1])


class Borders(WithFolder):
    def test_the_roots_of_two_stores_reach_only_their_own(self):
        system, passwords = self.enter(TwoStores(self.folder)), ["password of a", "password of b"]
        system.cli("auth", "user", "create", "root", "--role", "writer", stdin=PASSWORD)
        system.cli("auth", "user", "create", "native", "--no-password")
        users = system.cli("auth", "user", "list")
        self.assertIn("user name is empty", client(system, None).refusal("user", "add", "root:pw"))
        enable(administrator(system), passwords[0])
        enable(client(system, None, 1), passwords[1])
        roots = [client(system, f"root:{password}", index) for index, password in enumerate(passwords)]
        for index, root in enumerate(roots):
            root("put", f"key{index}", "1")
            root("user", "add", f"user{index}", "--no-password")
        for index, (root, password) in enumerate(zip(roots, passwords)):
            other, token = 1 - index, self.token(system, password, index)
            self.assertEqual(root("del", "", "--from-key", "--prev-kv").split(), ["1", f"key{index}", "1"])
            self.assertEqual(root("user", "list").split(), ["root", f"user{index}"])
            for name in ("native", f"user{other}"):
                self.assertIn("user name not found", root.refusal("user", "delete", name))
            self.assertIn("role name not found", root.refusal("user", "grant-role", "root", "admin"))
            self.assertIn("authentication failed", client(system, f"root:{password}", other).refusal("get", "a"))
            self.assertEqual(self.post(system, "auth/user/list", {}, token, other).status, 401)
            self.assertIn("user name is empty", client(system, None, index).refusal("get", "a"))
            self.assert_refused_natively(system, password, token)
        namesake = client(system, f"root:{PASSWORD}")
        namesake("put", "a", "1")
        self.assertIn("permission denied", namesake.refusal("user", "list"))
        self.assertEqual(system.cli("auth", "user", "list"), users)
        roots[0]("auth", "disable")
        self.assertIn("user name is empty", client(system, None).refusal("get", "a"))
        log = system.servers[0].log.read_text()
        self.assertRegex(log, r"audit.*store-user:a/:root.*etcd\.UserAdd")
        self.assertNotIn(passwords[0], log)

    def test_a_cluster_without_users_can_have_a_store_with_logins(self):
        system = self.enter(Dev(self.folder))
        watch = self.post(system, "watch", {"create_request": {"key": "YQ=="}})
        self.assertIn("result", json.loads(watch.readline()))
        for user, words in (({"hashedPassword": "eA=="}, "hashedPassword"), ({"name": "a\nb"}, "control char")):
            refusal = self.post(system, "auth/user/add", {"name": "a", "password": "b"} | user)
            self.assertIn(words, json.load(refusal)["message"])
        enable(system.etcdctl, "pw")
        root, reader = client(system, "root:pw"), client(system, "reader:pw")
        root("put", "a", "1")
        self.assertIn("error", json.loads(watch.readline()))
        root("user", "add", "reader:pw")
        root("role", "add", "all")
        root("role", "grant-permission", "all", "read", "", "--prefix")
        root("user", "grant-role", "reader", "all")
        system.servers[0].kill()
        system.restart_server(0)
        self.assertIn("user name is empty", system.etcdctl.refusal("get", "a"))
        self.assertEqual(reader("get", "a"), "a\n1\n")
        for maintenance in (["defrag"], ["endpoint", "hashkv"], ["snapshot", "save", self.folder / "snapshot"]):
            self.assertIn("permission denied", reader.refusal(*maintenance))
            root(*maintenance)
        root("auth", "disable")
        system.cli("admin", "etcd", "remove", "--yes", "etcd/")
        system.cli("admin", "etcd", "create", "etcd/", "--open")
        self.assertEqual(system.etcdctl("user", "list"), "")


class Logins(WithFolder):
    def test_many_logins_of_one_address_wait_for_their_turn(self):
        system = self.enter(Dev(self.folder))
        enable(system.etcdctl, "pw")

        def log_in(timeout):
            login, headers = {"name": "root", "password": "pw"}, {"Grpc-Timeout": timeout}
            return self.request(system, f"{system.endpoints[0]}/v3/auth/authenticate", login, headers=headers).status

        with ThreadPoolExecutor(24) as pool:
            self.assertEqual(set(pool.map(log_in, ["60S"] * 24)), {200})
            self.assertIn(set(pool.map(log_in, ["10m"] * 24)), ({503}, {200, 503}))


class Leases(WithFolder):
    def start(self, system):
        """Returns a function that makes a call as a user, and gives its status and its answer."""
        etcdctl = self.enter(system).etcdctl
        grants = {"ann": [("readwrite", "/a/"), ("readwrite", "/c/")], "bob": [("readwrite", "/b/")], "eve": []}
        for name, own in grants.items():
            etcdctl("user", "add", f"{name}:pw")
            etcdctl("role", "add", name)
            etcdctl("user", "grant-role", name, name)
            for access, prefix in (*own, ("read", "/election")):
                etcdctl("role", "grant-permission", name, "--prefix", access, prefix)
        enable(etcdctl, "pw")
        logins = {name: {"name": name, "password": "pw"} for name in (*grants, "root")}
        tokens = {name: json.load(self.post(system, "auth/authenticate", it))["token"] for name, it in logins.items()}

        def call(user, route, body):
            url = f"{system.endpoints[0]}/v3/{route}"
            response = self.request(system, url, body, headers={"Authorization": tokens[user]})
            return response.status, json.load(response)

        return call

    def put(self, key, lease):
        return {"key": base64.b64encode(key.encode()).decode(), "lease": lease}

    def check_attachments(self, call):
        for status, user, route, body in (
            (200, "ann", "lease/grant", {"ID": 1, "TTL": 600}),
            (200, "ann", "kv/put", self.put("/c/lock", 1)),
            (200, "ann", "kv/put", self.put("/a/lock", 1)),
            (200, "ann", "kv/put", self.put("/a/more", 1)),
            (403, "bob", "kv/put", self.put("/b/key", 1)),
            (403, "bob", "lease/revoke", {"ID": 1}),
            (403, "eve", "lease/revoke", {"ID": 1}),
            (200, "ann", "lease/revoke", {"ID": 1}),
            # A key between those that ann may write.
            (200, "ann", "lease/grant", {"ID": 2, "TTL": 600}),
            (200, "ann", "kv/put", self.put("/a/lock", 2)),
            (200, "root", "kv/put", self.put("/b/key", 2)),
            (403, "ann", "kv/put", self.put("/c/lock", 2)),
            (403, "ann", "lease/revoke", {"ID": 2}),
        ):
            self.assertEqual(call(user, route, body)[0], status, (user, route, body))

    def check_reader(self, system, call):
        self.assertEqual(call("eve", "lease/grant", {"ID": 3, "TTL": 600})[0], 200)
        self.assertEqual(call("eve", "lease/keepalive", {"ID": 3})[1]["result"]["TTL"], "600")
        self.assertEqual(call("eve", "lease/revoke", {"ID": 3})[0], 200)
        call("root", "kv/put", self.put("/election/1", 0))
        listener = system.launch("listener", *client(system, "eve:pw").command, "elect", "--listen", "/election")
        wait_until("the leader is shown", lambda: listener.check_alive() and "/election/1" in listener.log.read_text())

    def test_etcd(self):
        call = self.start(system := Etcd(self.folder, "--bcrypt-cost=4"))
        self.check_attachments(call)
        self.check_reader(system, call)

    def test_a_user_joins_no_lease_of_others_and_a_reader_has_its_own(self):
        call = self.start(system := Dev(self.folder))
        with self.subTest("attachments"):
            self.check_attachments(call)
            # etcd 3.5.1 allows these two, and its later releases do not.
            self.assertEqual(call("bob", "kv/txn", {"success": [{"request_put": self.put("/b/own", 2)}]})[0], 403)
            self.assertIn("permission denied", call("eve", "lease/keepalive", {"ID": 2})[1]["error"]["message"])
        with self.subTest("reader"):
            self.check_reader(system, call)


class Backups(WithFolder):
    def setUp(self):
        super().setUp()
        self.system = self.enter(TwoStores(self.folder / "source"))
        enable(administrator(self.system), "store password")
        client(self.system, "root:store password")("put", "a", "1")
        self.old_token = self.token(self.system, "store password")
        (self.folder / "key").write_text("ab" * 32)
        self.encrypted = [f"file://{self.folder}/encrypted", "--key-file", self.folder / "key"]

    def restore(self, system, backup, into, *flags):
        choice = [] if "--key-file" in backup else ["--unencrypted"]
        self.system.cli("admin", "backup", "create", *backup, *choice)
        system.cli("admin", "etcd", "remove", "--yes", into)
        job = system.cli("admin", "backup", "restore", *backup, "--prefix", "a/", "--into", into, *flags)
        system.wait_for_server(len(system.servers) - 1)
        return job["message"]

    def test_a_restored_store_requires_a_login_with_or_without_its_users(self):
        guest, root = client(self.system, None, 1), client(self.system, "root:store password", 1)
        self.assertNotIn("not restored", self.restore(self.system, self.encrypted, "b/"))
        self.assertEqual(root("get", "a"), "a\n1\n")
        self.assertIn("user name is empty", guest.refusal("get", "a"))
        self.assertEqual(self.post(self.system, "auth/user/list", {}, self.old_token, 1).status, 401)
        message = self.restore(self.system, [f"file://{self.folder}/plain"], "b/")
        self.assertRegex(message, "(?s)not restored: the users.*is closed")
        self.assertIn("user name is empty", guest.refusal("get", "a"))
        self.assertIn("authentication failed", root.refusal("get", "a"))
        enable(administrator(self.system, 1), "store password")
        self.assertEqual(root("get", "a"), "a\n1\n")

    @unittest.skipUnless(PREVIOUS_RELEASE, "RANGEDB_PREVIOUS_BIN_DIR is not set")
    def test_the_previous_release_restores_the_users_of_a_store(self):
        self.system.cli("auth", "user", "create", "native", "--no-password")
        with unittest.mock.patch.dict(os.environ, RANGEDB_BIN_DIR=PREVIOUS_RELEASE):
            old = self.enter(SecureServer(self.folder / "old"))
        self.restore(old, self.encrypted, "etcd/", "--metadata")
        self.assertEqual(client(old, "root:store password")("get", "a"), "a\n1\n")
        self.assertIn("user name is empty", client(old, None).refusal("get", "a"))
        self.assertEqual([it["name"] for it in old.cli("auth", "user", "list")], ["native"])
        self.assert_refused_natively(old, "store password", self.old_token)
        old.servers[0].stop()
        old.servers[0].command[0] = os.path.join(os.environ["RANGEDB_BIN_DIR"], "rangedb-cli")
        old.restart_server(0)
        self.assertEqual(client(old, "root:store password")("get", "a"), "a\n1\n")
        # The previous release has kept no hash that etcd can check. A login adds it.
        wait_until("the upgrade is finalised", lambda: old.cli("admin", "upgrade", "finalise", check=False) is not None)

        def has_hash_for_etcd():
            client(old, "root:store password")("snapshot", "save", self.folder / "snapshot")
            return b"$2b$" in (self.folder / "snapshot").read_bytes()

        wait_until("a snapshot has the password", has_hash_for_etcd)


if __name__ == "__main__":
    unittest.main()
