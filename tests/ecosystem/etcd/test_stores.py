"""`admin etcd`, and what the rest of RangeDB does with a store: native writes, retention, backups and rewinds."""

import base64
import contextlib
import http.client
import json
import subprocess
import unittest
from concurrent.futures import ThreadPoolExecutor

from harness import ETCD_PROGRAMS, STORE, Cluster, Dev, Etcd, Etcdctl
from launcher import ENVIRONMENT, WAIT_SECONDS, free_address, program, scratch_folder, wait_until

COMPACTED = "required revision has been compacted"
PASSWORD = "the password of root"


def encoded(data):
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


def request(address, method, path, body=None):
    """The status and the text of an answer."""
    with contextlib.closing(http.client.HTTPConnection(address.split("/")[-1], timeout=WAIT_SECONDS)) as connection:
        text = json.dumps(body) if isinstance(body, dict) else body
        connection.request(method, path, text, {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read().decode()


def post(system, path, body):
    status, text = request(system.endpoints[0], "POST", f"/v3/{path}", body)
    assert status == 200, text
    return json.loads(text)


def write(system, *pairs, lease=0):
    """Puts keys in one transaction, and returns its revision."""
    puts = [{"request_put": {"key": encoded(key), "value": encoded(value), "lease": lease}} for key, value in pairs]
    return int(post(system, "kv/txn", {"success": puts})["header"]["revision"])


def contents(system):
    return system.etcdctl.json("get", "", "--prefix").get("kvs", [])


def wait_for_store(system):
    wait_until("the store serves", lambda: system.etcdctl.run("get", "a").returncode == 0)


class WithDev(unittest.TestCase):
    def setUp(self):
        running = contextlib.ExitStack()
        self.addCleanup(running.close)
        self.enter = running.enter_context
        self.folder = self.enter(scratch_folder())
        self.dev = self.enter(Dev(self.folder / "dev"))
        self.cli, self.etcdctl = self.dev.cli, self.dev.etcdctl

    def command(self, *arguments):
        return [str(it) for it in (program("rangedb-cli"), "--endpoints", self.dev.native[0], *arguments)]

    def assert_refused(self, words, *arguments, stdin=""):
        environment = ENVIRONMENT | {"XDG_STATE_HOME": str(self.folder)}
        result = subprocess.run(
            self.command(*arguments), input=stdin, env=environment, capture_output=True, text=True, timeout=WAIT_SECONDS
        )
        self.assertNotEqual(result.returncode, 0, arguments)
        self.assertIn(words, result.stderr, arguments)

    def native_keys(self, prefix):
        return json.loads(request(self.dev.http[0], "GET", f"/keys?prefix={prefix}&count=true")[1])["count"]


class Stores(WithDev):
    def test_a_store_begins_empty_and_ends_with_its_keys(self):
        self.cli("put", "used/a", "1")
        self.cli("admin", "keyspaces", "set", "sessions/", "--ttl-default", "1h")
        for words, *arguments in [
            ("has keys", "used/"),
            ("overlaps the etcd store `etcd/`", "etcd/x"),
            ("key space `sessions/`", "sessions/etcd/"),
            ("system", "_/etcd/"),
            ("system", "_"),
            ("empty", ""),
            ("256 bytes", "x" * 257),
            ("30 days", "other/", "--retention", "31d"),
        ]:
            self.assert_refused(words, "admin", "etcd", "create", *arguments)
        self.assert_refused("etcd store", "admin", "keyspaces", "set", "etcd/k", "--bytes-max", "1GiB")
        self.assert_refused("no etcd store", "admin", "etcd", "remove", "--yes", "used/")
        self.assertEqual(int(self.native_keys("used/")), 1)

        write(self.dev, ("a", "1"))
        before = contents(self.dev)
        self.assertEqual(self.cli("admin", "etcd", "create", STORE, "--retention", "2h")["retention_ms"], 7_200_000)
        self.assertEqual(contents(self.dev), before)
        wait_until("the port is listed", lambda: self.cli("admin", "etcd", "list")[0]["urls"] == self.dev.endpoints)
        starts = {STORE, "etcd0"}
        wait_until("it has ranges", lambda: starts <= {it["start"] for it in self.cli("admin", "ranges", "list")})

        self.cli("admin", "etcd", "remove", "--yes", STORE)
        self.assertEqual((self.cli("admin", "etcd", "list"), int(self.native_keys(STORE))), ([], 0))
        self.etcdctl.refusal("--command-timeout=2s", "put", "a", "2")
        self.cli("admin", "etcd", "create", STORE)
        self.assertEqual(contents(self.dev), [])
        self.assertGreater(write(self.dev, ("a", "3")), 1)

    def test_no_native_call_writes_a_store(self):
        write(self.dev, ("a", "1"))
        before, key, refusal = contents(self.dev), "etcd/ka", "belong to an etcd store"
        (self.folder / "few.tsv").write_text(f"{key}\t1\n")
        (self.folder / "many.tsv").write_text("".join(f"{key}{number}\t1\n" for number in range(500)))
        for arguments in [
            ("put", key, "2"),
            ("delete", key),
            ("incr", "etcd/kn"),
            ("batch", "put", "beside", "1", key, "2"),
            ("delete", "--prefix", "etcd/k"),
            ("delete", "--all", "--yes"),
            ("import", self.folder / "few.tsv"),
            ("import", self.folder / "many.tsv"),
        ]:
            self.assert_refused(refusal, *arguments)
        for begin in ("txn begin", "txn begin --pessimistic"):
            self.assert_refused(refusal, "shell", stdin=f"{begin}\ntxn put {key} 2\ntxn commit\n")
        put = {"op": "put", "key": key, "value": "2"}
        token = json.loads(request(self.dev.http[0], "POST", "/transactions", {})[1])["token"]
        # The console makes these calls, too.
        for call in [
            ("PUT", f"/keys/{key}", "2"),
            ("PATCH", f"/keys/{key}?ttl=1s"),
            ("DELETE", f"/keys/{key}"),
            ("DELETE", "/keys?prefix=e"),
            ("POST", "/increment/etcd/kn"),
            ("POST", "/batch", {"writes": [put]}),
            ("POST", "/batch", {"conditions": [{"key": "a", "exists": True}], "then": [], "otherwise": [put]}),
            ("POST", "/transactions/commit", {"token": token, "reads": [], "writes": [put]}),
        ]:
            status, text = request(self.dev.http[0], *call)
            self.assertEqual((status, refusal in text), (403, True), (call, text))
        self.assert_refused("--yes", "admin", "etcd", "remove", STORE)
        self.assertEqual((contents(self.dev), int(self.native_keys(STORE))), (before, 2))
        self.cli("put", "etcd0", "beside")
        self.cli("delete", "--range", "a", STORE)

    def test_a_store_keeps_revisions_longer_than_the_cluster(self):
        first = write(self.dev, ("a", "1"))
        write(self.dev, ("a", "2"))
        wait_until("it has ranges", lambda: len(self.cli("admin", "ranges", "list")) == 3)
        native = self.cli("put", "a", "1")["version"]
        self.cli("put", "a", "2")
        for name in ("transaction_lifetime_max", "gc_retention"):
            self.cli("admin", "config", "set", name, "10s")
        old = f"/keys/a?at={native}"
        wait_until("native versions are removed", lambda: request(self.dev.http[0], "GET", old)[0] != 200)
        self.assertEqual(self.etcdctl("get", "a", "--rev", first), "a\n1\n")
        self.cli("admin", "etcd", "create", STORE, "--retention", "1s")
        wait_until("revisions are removed", lambda: COMPACTED in self.etcdctl.run("get", "a", "--rev", first).stderr)


class Revisions(unittest.TestCase):
    def test_commits_of_every_kind_have_revisions_of_their_own(self):
        """In one range; in two ranges; and with a lease in another range, which needs two phases."""
        with scratch_folder() as folder, Cluster(folder, nodes=1, gateways=1) as cluster:
            cluster.cli("admin", "config", "set", "range_merge_size", "0B")
            for key in ("km", "l"):
                split = ["admin", "ranges", "split", "--at", STORE + key, "--wait", "--timeout", "1m"]
                wait_until("the store is split", lambda split=split: cluster.cli(*split, check=False) is not None)
            lease = post(cluster, "lease/grant", {"TTL": 600})["ID"]

            def commit(number):
                keys = [f"a{number}", f"z{number}"][: 1 + number % 2]
                revision = write(cluster, *((key, "") for key in keys), lease=lease if number % 3 == 0 else 0)
                return [(encoded(key), revision) for key in keys]

            with ThreadPoolExecutor(32) as pool:
                commits = list(pool.map(commit, range(600)))
            self.assertEqual(len({keys[0][1] for keys in commits}), 600)
            stored = {it["key"]: it["mod_revision"] for it in contents(cluster)}
            self.assertEqual(stored, dict(pair for keys in commits for pair in keys))
            # A read at a revision misses a commit whose version is not aligned.
            for key, revision in (keys[-1] for keys in commits[:60]):
                self.assertIn("kvs", post(cluster, "kv/range", {"key": key, "revision": revision}))


class Backups(WithDev):
    def fill(self):
        """Keys that were created in another order than that of their names, as the queue of a lock is."""
        self.lease = post(self.dev, "lease/grant", {"TTL": 600})["ID"]
        for name in "cab":
            write(self.dev, (f"queue/{name}", "waits"), lease=self.lease)
        write(self.dev, ("changed", "1"), ("deleted", "1"))
        write(self.dev, ("changed", "2"))

    def assert_has(self, system, wanted, newest):
        """The store has these keys with their revisions and the lease, and no history."""
        wait_for_store(system)
        self.assertEqual(contents(system), wanted)
        self.assertIn(COMPACTED, system.etcdctl.refusal("get", "changed", "--rev", newest))
        self.assertGreater(write(system, ("changed", "later")), newest)
        post(system, "lease/revoke", {"ID": self.lease})
        self.assertEqual(system.etcdctl("get", "queue/", "--prefix"), "")

    def test_a_rewind_keeps_revisions_and_takes_a_whole_store(self):
        self.fill()
        wanted, moment = contents(self.dev), self.cli("put", "native", "")["version"]
        post(self.dev, "lease/revoke", {"ID": self.lease})
        self.etcdctl("del", "deleted")
        newest = write(self.dev, ("changed", "2"), ("added", ""))
        self.assert_refused("only as a whole", "admin", "rewind", "--yes", "etcd/k", "--to", moment)
        self.cli("admin", "rewind", "--yes", "--all", "--to", moment)
        self.assert_has(self.dev, wanted, newest)
        # Also a store that was removed by mistake, and created again.
        self.cli("admin", "etcd", "remove", "--yes", STORE)
        self.cli("admin", "etcd", "create", STORE)
        self.cli("admin", "rewind", "--yes", STORE, "--to", moment)
        self.assert_has(self.dev, wanted, max(it["mod_revision"] for it in wanted))

    def test_backups_restore_a_store_with_its_revisions_in_another_cluster(self):
        url = f"file://{self.folder}/backups"
        self.fill()
        self.cli("admin", "etcd", "create", STORE, "--retention", "2h")
        self.cli("admin", "backup", "create", url, "--wait")
        newest = write(self.dev, ("after the full backup", ""))
        incremental = self.cli("admin", "backup", "create", url, "--incremental", "--wait")
        self.assertIn(" 1 changed keys", incremental["message"])
        wanted = contents(self.dev)
        self.assert_refused(
            "admin etcd remove", "admin", "backup", "restore", url, "--prefix", "a", "--into", "etcd/kx"
        )
        part = self.cli("admin", "backup", "restore", url, "--prefix", "etcd/kqueue/", "--into", "part/")
        self.assertIn("as plain keys", part["message"])
        other = Cluster(self.folder / "other", "--etcd-store", "moved/", nodes=1, gateways=1, creates_store=False)
        self.enter(other).cli("admin", "backup", "restore", url, "--prefix", STORE, "--into", "moved/")
        stores = [(it["prefix"], it["retention_ms"]) for it in other.cli("admin", "etcd", "list")]
        self.assertEqual(stores, [("moved/", 7_200_000)])
        self.assert_has(other, wanted, newest)

    def test_the_change_log_restores_a_store_from_between_its_creation_and_its_removal(self):
        url = f"file://{self.folder}/backups"

        def restorable():
            return int(self.cli("admin", "backup", "status").get("restorable_version") or 0)

        self.cli("admin", "etcd", "remove", "--yes", STORE)
        self.cli("admin", "backup", "schedule", url, "--log")
        wait_until("the first backup is made", restorable)
        self.cli("admin", "etcd", "create", STORE)
        self.fill()
        wanted, moment = contents(self.dev), self.cli("put", "native", "")["version"]
        self.cli("admin", "etcd", "remove", "--yes", STORE)
        wait_until("the log has the moment", lambda: restorable() >= int(moment))
        restored = self.cli("admin", "backup", "restore", url, "--prefix", STORE, "--to", moment)
        self.assertIn("restored the etcd store `etcd/`", restored["message"])
        self.assert_has(self.dev, wanted, max(it["mod_revision"] for it in wanted))


class Import(WithDev):
    def setUp(self):
        super().setUp()
        self.cli("admin", "etcd", "remove", "--yes", STORE)

    def start_etcd(self):
        self.etcd = self.enter(Etcd(self.folder / "etcd"))
        self.copy = ["admin", "etcd", "import", "--from", self.etcd.endpoints[0], STORE]

    def test_an_import_is_interrupted_repeated_and_finished(self):
        self.start_etcd()
        etcd = self.etcd
        for batch in range(40):
            write(etcd, *((f"many/{batch}/{number}", "v" * 2000) for number in range(100)))
        write(etcd, (b"\0", ""), (b"\xff\xff", b"\0\xff"), ("large", "v" * 1_000_000))
        lease = post(etcd, "lease/grant", {"TTL": 600})["ID"]
        write(etcd, ("leased/a", ""), ("leased/b", ""), lease=lease)
        first = self.dev.launch("interrupted", *self.command(*self.copy, "--follow"))
        wait_until("the import has begun", lambda: first.check_alive() and int(self.native_keys(STORE)) > 1)
        first.kill()
        self.assert_refused("unfinished import", "admin", "etcd", "create", STORE)
        self.assertEqual(self.cli(*self.copy)["keys"], 4005)
        self.assertEqual(self.cli(*self.copy)["written"], 0)
        self.assertIn("import --finish", self.etcdctl.refusal("get", "large"))

        # Changes come from a watch, or after a compaction from a comparison.
        for batch, is_compacted in enumerate([False, True]):
            etcd.etcdctl("del", f"many/{batch}/", "--prefix")
            write(etcd, ("changed", str(batch)))
            revision = write(etcd, ("added", str(batch)))
            if is_compacted:
                etcd.etcdctl("compact", revision)
            copied = self.cli(*self.copy)
            self.assertEqual((copied["written"], int(copied["revision"])), (102, revision))

        follower = self.dev.launch("follower", *self.command(*self.copy, "--follow"))
        revision = write(etcd, ("leased/b", "detached"))
        wait_until("it follows", lambda: follower.check_alive() and f"revision {revision}" in follower.log.read_text())
        finished = self.cli(*self.copy, "--finish", "--retention", "1h")
        self.assertEqual((finished["keys"], finished["leases"], finished["finished"]), (3807, 1, True))
        wanted = contents(etcd)
        write(etcd, ("too late", ""))
        self.assertNotEqual(follower.process.wait(WAIT_SECONDS), 0)
        self.assertEqual(contents(self.dev), wanted)
        self.assertIn(COMPACTED, self.etcdctl.refusal("get", "changed", "--rev", revision))
        self.assertGreater(write(self.dev, ("changed", "here")), revision)
        described = post(self.dev, "lease/timetolive", {"ID": lease, "keys": True})
        self.assertEqual((described["grantedTTL"], described["keys"]), ("600", [encoded("leased/a")]))
        self.assert_refused("overwrites nothing", *self.copy)

    def test_an_import_loses_no_keys_of_either_side(self):
        self.start_etcd()
        self.cli("put", "etcd/native", "1")
        self.assert_refused("has keys", *self.copy)
        moment = self.cli("delete", "etcd/native")["version"]
        self.cli("admin", "keyspaces", "set", "sessions/", "--ttl-default", "1h")
        self.assert_refused("key space", *self.copy[:-1], "sessions/etcd/")
        for words, url in [
            ("one URL", "localhost"),
            ("one URL", "ftp://localhost:1"),
            ("--from-cacert", "https://localhost:1"),
        ]:
            self.assert_refused(words, "admin", "etcd", "import", "--from", url, STORE)
        self.assert_refused("cannot read the etcd", "admin", "etcd", "import", "--from", free_address(), STORE)
        self.assert_refused("client port", "admin", "etcd", "import", "--from", self.dev.native[0], STORE)
        write(self.etcd, ("k" * 9000, ""))
        self.assert_refused("9000 bytes", *self.copy)
        self.etcd.etcdctl("del", "k", "--prefix")
        with Etcd(self.folder / "another") as another:
            self.assert_refused("another etcd", "admin", "etcd", "import", "--from", another.endpoints[0], STORE)
        with ThreadPoolExecutor(1) as pool:
            finish = pool.submit(self.assert_refused, "still being written", *self.copy, "--finish")
            wait_until("the command has ended", lambda: write(self.etcd, ("busy", "")) and finish.done())
            finish.result()
        self.assertEqual(self.cli("admin", "etcd", "list"), [])
        self.cli(*self.copy, "--finish")
        self.assert_refused("did not exist", "admin", "rewind", "--yes", STORE, "--to", int(moment) - 1)
        self.assertEqual(contents(self.dev), contents(self.etcd))

    def test_an_import_uses_tls_and_logs_in(self):
        authority, server, client = (self.folder / name for name in ("authority", "server", "client"))
        self.cli("cert", "create-ca", "--certs-dir", authority)
        self.cli("cert", "create-node", "--certs-dir", authority, "--out", server)
        self.cli("cert", "create-client", "stranger", "--certs-dir", authority, "--out", client)
        trusted = self.folder / "trusted.crt"
        trusted.write_text("".join(path.read_text() for path in sorted(authority.glob("*ca.crt"))))
        url, peer = f"https://{free_address()}", f"http://{free_address()}"
        self.dev.launch(
            "etcd",
            *[ETCD_PROGRAMS / "etcd", "--data-dir", self.folder / "etcd", "--initial-cluster", f"default={peer}"],
            *["--listen-client-urls", url, "--advertise-client-urls", url, "--listen-peer-urls", peer],
            *[
                "--initial-advertise-peer-urls",
                peer,
                "--cert-file",
                server / "node.crt",
                "--key-file",
                server / "node.key",
            ],
            *["--client-cert-auth", "--trusted-ca-file", trusted, "--bcrypt-cost", "4"],
        )
        etcdctl = Etcdctl([url], "--cacert", trusted, "--cert", client / "client.crt", "--key", client / "client.key")
        etcdctl("put", "a", "secret")
        wanted = etcdctl.json("get", "a")["kvs"]
        etcdctl("user", "add", f"root:{PASSWORD}")
        etcdctl("user", "grant-role", "root", "root")
        etcdctl("auth", "enable")
        # As Windows saves it.
        (client / "saved.crt").write_text((client / "client.crt").read_text().replace("\n", "\r\n"), encoding="utf-16")

        copy = ["admin", "etcd", "import", "--from", url, STORE, "--finish", "--from-cacert", trusted]
        self.assert_refused("--from-cert", *copy)
        self.assert_refused("no private key", *copy, "--from-cert", trusted, "--from-key", trusted)
        copy += ["--from-cert", client / "saved.crt", "--from-key", client / "client.key"]
        self.assert_refused("permission denied", *copy)
        self.assert_refused("authentication failed", *copy, "--from-user", "root", stdin="wrong\n")
        self.cli(*copy, "--from-user", "root", "--open", stdin=f"{PASSWORD}\n")
        self.assertEqual(contents(self.dev), wanted)


if __name__ == "__main__":
    unittest.main()
