"""Watches through `etcdctl`: they outlast restarts and the retention, and are refused instead of missing an event."""

import contextlib
import http.client
import json
import signal
import time
import unittest

from harness import STORE, Cluster, Dev, Etcd, Etcdctl, SecureServer
from launcher import WAIT_SECONDS, scratch_folder, wait_until
from test_users import client, enable

COMPACTED = "required revision has been compacted"
RESTARTS = 20
# More than the passwords of one address that may wait for their check.
WATCHES = 30
# Longer than a starting gateway holds a stream back, and than the silence that ends one.
LATE_SECONDS = 12


class Watch:
    """A running `etcdctl watch`."""

    def __init__(self, system, *arguments):
        command = [*system.etcdctl.command, "--write-out=json", "watch", *arguments]
        self.process = system.launch(f"watch-{len(system.processes)}", *command)

    def revisions(self):
        lines = self.process.log.read_text().split("\n")[:-1]
        responses = [json.loads(line) for line in lines if line.startswith('{"Header"')]
        return [event["kv"]["mod_revision"] for it in responses for event in it["Events"] or []]

    def expect(self, revisions):
        wait_until("the events arrive", lambda: self.process.check_alive() and revisions[-1] in self.revisions())
        assert self.revisions() == revisions, f"{self.revisions()} instead of {revisions}"

    def expect_compacted(self):
        wait_until("the watch is refused", lambda: self.revisions() or COMPACTED in self.process.log.read_text())
        assert not self.revisions(), f"events after a gap: {self.revisions()}"


class WithSystem(unittest.TestCase):
    def start(self, kind, *flags, **options):
        running = contextlib.ExitStack()
        self.addCleanup(running.close)
        self.system = running.enter_context(kind(running.enter_context(scratch_folder()), *flags, **options))
        return self.system

    def revision(self, *command):
        return self.system.etcdctl.json(*command)["header"]["revision"]

    def watch(self, key, revision, *flags):
        return Watch(self.system, key, "--rev", revision, *flags)

    def restart(self, is_crash):
        server = self.system.servers[0]
        (server.kill if is_crash else server.stop)()
        self.system.restart_server(0)


class Restarts(WithSystem):
    def check_restarts(self, count):
        written = [self.revision("put", "x", "first")]
        watch = self.watch("x", written[0])
        watch.expect(written)
        for number in range(count):
            self.restart(is_crash=number % 2)
            written.append(self.revision("put", "x", number))
            watch.expect(written)

    def test_etcd(self):
        self.start(Etcd)
        self.check_restarts(2)

    def test_dev(self):
        self.start(Dev)
        self.check_restarts(RESTARTS)

    def test_a_server_with_logins(self):
        server = self.start(SecureServer)
        user = f"key:{server.cli_environment['RANGEDB_API_KEY']}"
        server.etcdctl = Etcdctl(server.endpoints, "--cacert", server.authority, "--user", user)
        self.check_restarts(RESTARTS)

    def check_watches_with_a_password(self, system):
        enable(system.etcdctl, "pw")
        system.etcdctl = client(system, "root:pw")
        written, watches = [self.revision("put", "x", "first")], []
        for _ in range(WATCHES):
            watches.append(self.watch("x", written[0]))
            watches[-1].expect(written)
        # Paused clients all log in at the same moment.
        for watch in watches:
            watch.process.signal(signal.SIGSTOP)
        self.restart(is_crash=True)
        for watch in watches:
            watch.process.signal(signal.SIGCONT)
        written.append(self.revision("put", "x", "second"))
        for watch in watches:
            watch.expect(written)

    def test_many_watches_with_a_password_on_etcd(self):
        self.check_watches_with_a_password(self.start(Etcd, "--bcrypt-cost=4"))

    def test_many_watches_with_a_password(self):
        self.check_watches_with_a_password(self.start(Dev))

    def test_a_gateway_that_starts_long_before_placement(self):
        cluster = self.start(Cluster, nodes=1, gateways=1)
        first = self.revision("put", "x", "1")
        watch = self.watch("x", first)
        watch.expect([first])
        cluster.servers[0].kill()
        cluster.placement.kill()
        cluster.servers[0].start()
        time.sleep(LATE_SECONDS)
        cluster.placement.start()
        cluster.wait_for_server(0)
        watch.expect([first, self.revision("put", "x", "2")])

    def test_json_waits_for_a_starting_gateway_and_does_not_report_a_lost_leader(self):
        cluster = self.start(Cluster, nodes=1, gateways=1)
        cluster.servers[0].kill()
        cluster.placement.kill()
        cluster.servers[0].start()
        cluster.servers[0].wait_for_url(f"{cluster.endpoints[0]}/version")

        def send(route, body):
            connection = http.client.HTTPConnection(cluster.endpoints[0].split("/")[-1], timeout=WAIT_SECONDS)
            self.addCleanup(connection.close)
            connection.request("POST", f"/v3/{route}", json.dumps(body), {"Grpc-Metadata-Hasleader": "true"})
            return lambda: connection.getresponse().readline().decode()

        watch = "watch", {"create_request": {"key": "eA=="}}
        login = send("auth/authenticate", {"name": "root", "password": "pw"})
        for answer in [send(*watch), send("lease/keepalive", {"ID": 1})]:
            self.assertIn("request timed out", answer())
        answer = send(*watch)
        cluster.placement.start()
        self.assertRegex(answer(), '"created":true|request timed out')
        self.assertIn("authentication is not enabled", login())


class Retention(WithSystem):
    def renew_a_lease(self):
        """With the shortest retention, so that the renewals keep raising the safe point. Returns the lease."""
        system = self.system
        for name in ("transaction_lifetime_max", "gc_retention"):
            system.cli("admin", "config", "set", name, "10s")
        system.cli("admin", "etcd", "create", STORE, "--retention", "1s")
        lease = system.etcdctl("lease", "grant", 600).split()[1]
        self.renew = lambda: system.etcdctl("lease", "keep-alive", "--once", lease)
        return lease

    def outlast_retention(self, key):
        """Until the safe point of the key has passed the present revision."""
        run, read = self.system.etcdctl.run, ["get", key, "--rev", self.revision("get", key)]
        wait_until("it is collected", lambda: self.renew() and COMPACTED in run(*read).stderr, pause=1)

    def test_a_quiet_watch_resumes_until_a_client_compacts(self):
        self.start(Dev)
        lease = self.renew_a_lease()
        self.revision("put", "other", "replaced")
        first = self.revision("put", "x", "1", "--lease", lease)
        watches = [self.watch("x", first), self.watch("x", first, "--prev-kv")]
        for watch in watches:
            watch.expect([first])
        other = self.revision("put", "other", "kept")
        self.outlast_retention("x")
        self.restart(is_crash=True)
        second = self.revision("put", "x", "2")
        for watch in watches:
            watch.expect([first, second])

        self.watch("other", first).expect([other])
        self.watch("other", first, "--prev-kv").expect_compacted()
        self.system.etcdctl("compact", second)
        self.watch("x", first + 1).expect_compacted()

    def test_a_reclaim_ends_the_history(self):
        dev = self.start(Dev)
        self.renew_a_lease()
        self.outlast_retention("x")
        first, _ = (self.revision("put", "x", value) for value in "12")
        dev.cli("admin", "reclaim", STORE, "--yes")
        self.watch("x", first).expect_compacted()

    def range_of(self, key):
        ranges = self.system.cli("admin", "ranges", "list")
        return max((it for it in ranges if it["start"] <= f"{STORE}k{key}"), key=lambda it: it["start"])

    def change_range(self, command, key, *flags):
        """Placement refuses while it changes the range by itself."""
        change = ["admin", "ranges", command, self.range_of(key)["range_id"], *flags, "--wait", "--timeout", "60s"]
        wait_until(f"{command} succeeds", lambda: self.system.cli(*change, check=False) is not None, pause=1)

    def discard_a_deletion(self):
        """Returns a check that watches of `x` begin exactly after it."""
        self.revision("put", "x", "deleted")
        deleted, kept = self.revision("del", "x"), self.revision("put", "x", "kept")
        self.outlast_retention("x")

        def check():
            self.watch("x", deleted).expect_compacted()
            self.watch("x", deleted + 1).expect([kept])

        check()
        return check

    def test_the_newest_discarded_version_outlasts_splits_merges_and_snapshots(self):
        cluster = self.start(Cluster, nodes=4, gateways=1)
        self.renew_a_lease()
        check = self.discard_a_deletion()
        cluster.split_at(f"{STORE}km")
        check()

        check = self.discard_a_deletion()
        self.change_range("merge", "a")
        self.assertEqual(self.range_of("x")["start"], STORE)
        check()

        holders = {it["node_id"] for it in self.range_of("x")["replicas"]}
        new = min({it["node_id"] for it in cluster.cli("admin", "nodes", "list")} - holders)
        self.change_range("move", "x", "--from", min(holders), "--to", new)
        self.change_range("transfer-leader", "x", "--to", new)
        check()
        cluster.cli("admin", "ranges", "verify", "--all")


if __name__ == "__main__":
    unittest.main()
