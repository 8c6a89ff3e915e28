"""What the comparison with etcd leaves out: calls that run at the same time, and large ones.

The store has several ranges and two gateways, each with little memory.
"""

import concurrent.futures
import contextlib
import random
import re
import threading
import unittest

from compare import Server
from harness import STORE, Cluster
from launcher import WAIT_SECONDS, fetch, scratch_folder

CLIENTS = 6
WRITERS = 16
ROUNDS = 20
MEBIBYTE = bytes(1 << 20)
RESOURCE_EXHAUSTED = 8


def prefix(key):
    return {"key": key, "range_end": key[:-1] + bytes([key[-1] + 1])}


def puts(keys, value=b"v"):
    return [{"request_put": {"key": key, "value": value}} for key in keys]


class Transactions(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        stack = contextlib.ExitStack()
        cls.addClassCleanup(stack.close)
        folder = stack.enter_context(scratch_folder())
        settings = folder / "gateway.toml"
        settings.write_text('memory_limit = "384MiB"\nrequest_timeout = "60s"\n')
        cls.cluster = stack.enter_context(Cluster(folder, "--config", settings, nodes=1))
        cls.cluster.cli("admin", "config", "set", "range_merge_size", "0B")
        for key in ("kbusy/07", "kbusy/14", "kseat/2", "kseat/4", "kmany/1", "l"):
            cls.cluster.split_at(STORE + key)

    def setUp(self):
        self.servers = [Server(self.cluster.endpoints[number % 2]) for number in range(CLIENTS)]
        for server in self.servers:
            self.addCleanup(server.connection.close)

    def call(self, path, request, client=0):
        answer = self.servers[client].call(path, request)
        self.assertEqual(answer["status"], 200, answer)
        return answer

    def at_once(self, work):
        with concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
            return list(pool.map(work, range(CLIENTS)))

    def test_puts_of_one_key_form_one_chain(self):
        def put_often(client):
            return [self.call("kv/put", {"key": b"hot", "prev_kv": True}, client) for _ in range(ROUNDS)]

        answers = sorted(sum(self.at_once(put_often), []), key=lambda it: it["header"]["revision"])
        expected = [(number + 1, it["header"]["revision"]) for number, it in enumerate(answers[:-1])]
        self.assertEqual([(it["prev_kv"]["version"], it["prev_kv"]["mod_revision"]) for it in answers[1:]], expected)

    def test_one_txn_finds_a_span_of_several_ranges_empty(self):
        def take_seat(client):
            is_empty = prefix(b"seat/") | {"target": "CREATE", "create_revision": 0}
            txn = {"compare": [is_empty], "success": puts([b"seat/%d" % client])}
            return self.call("kv/txn", txn, client).get("succeeded", False)

        for _ in range(ROUNDS):
            self.assertEqual(sum(self.at_once(take_seat)), 1)
            self.assertEqual(self.call("kv/deleterange", prefix(b"seat/"))["deleted"], 1)

    def test_a_revocation_leaves_no_key_of_concurrent_puts(self):
        def put_or_revoke(client):
            if client == 0:
                return self.call("lease/revoke", {"ID": 7})
            answer = self.servers[client].call("kv/put", {"key": b"leased/%d" % client, "lease": 7})
            return self.assertIn(answer.get("message"), (None, "etcdserver: requested lease not found"))

        for _ in range(ROUNDS):
            self.call("lease/grant", {"ID": 7, "TTL": 3000})
            self.call("kv/put", {"key": b"leased/1", "lease": 7})
            self.at_once(put_or_revoke)
            self.assertNotIn("kvs", self.call("kv/range", prefix(b"leased/")))

    def test_many_keys_are_listed_in_pages_and_deleted_at_one_revision(self):
        keys = [b"many/%04d" % number for number in range(2560)]
        for first in range(0, len(keys), 128):
            revision = self.call("kv/txn", {"success": puts(keys[first : first + 128])})["header"]["revision"]
        deletion = self.call("kv/deleterange", prefix(b"many/"))
        self.assertEqual(deletion["deleted"], len(keys))
        for at, count in ((deletion["header"]["revision"] - 1, len(keys)), (deletion["header"]["revision"], 0)):
            counted = self.call("kv/range", prefix(b"many/") | {"revision": at, "count_only": True})
            self.assertEqual(counted.get("count", 0), count)
        request = prefix(b"many/") | {"revision": revision, "limit": 500}
        # Every second page comes from a gateway that has not served the one before.
        for number, first in enumerate(range(0, len(keys), 500)):
            page = self.call("kv/range", request, number // 2)
            self.assertEqual([it["key"] for it in page["kvs"]], keys[first : first + 500])
            self.assertEqual(page["count"], len(keys) - first)
            request["key"] = page["kvs"][-1]["key"] + b"\0"

    def test_an_answer_beyond_the_memory_is_refused_and_not_shortened(self):
        keys = [b"large/%02d" % number for number in range(80)]
        for key in keys:
            self.call("kv/put", {"key": key, "value": MEBIBYTE})
        # These values exceed one message of a storage node.
        same = [{"key": key, "target": "VERSION", "version": 1} for key in keys[:30]]
        self.assertTrue(self.call("kv/txn", {"compare": same}).get("succeeded"))
        repeated = {"success": puts([b"written"]) + [{"request_range": prefix(b"large/0")}] * 100}
        for path, request in (("kv/range", prefix(b"large/")), ("kv/txn", repeated)):
            self.assertEqual(self.servers[0].call(path, request).get("code"), RESOURCE_EXHAUSTED)
        self.assertNotIn("kvs", self.call("kv/range", {"key": b"written"}))
        self.assertEqual(len(self.call("kv/range", prefix(b"large/") | {"keys_only": True})["kvs"]), len(keys))
        self.assertEqual(self.call("kv/deleterange", prefix(b"large/"))["deleted"], len(keys))

    def reservations(self):
        """How many attempts have asked the first gateway for one."""
        metrics = fetch(f"http://{self.cluster.http[0]}/metrics")
        return sum(map(int, re.findall(r"^rangedb_gateway_span_reservations_total\S* (\d+)", metrics, re.MULTILINE)))

    def test_a_busy_prefix_is_read_and_deleted_and_its_writers_go_on(self):
        keys = [b"busy/%04d" % number for number in range(2000)]
        for at in range(0, len(keys), 125):
            self.call("kv/txn", {"success": puts(keys[at : at + 125])})
        started, done = threading.Barrier(WRITERS + 1, timeout=WAIT_SECONDS), threading.Event()

        def write(count):
            server, is_last = Server(self.cluster.endpoints[1]), False
            self.addCleanup(server.connection.close)
            started.wait()
            while not is_last:
                is_last = done.is_set()
                answer = server.call("kv/txn", {"success": puts(random.sample(keys, count))})
                self.assertEqual(answer["status"], 200, answer)

        def within_ten_attempts(path, request):
            before, answer = self.reservations(), self.call(path, request)
            # All but the first three attempts ask for a reservation.
            self.assertLessEqual(3 + self.reservations() - before, 10)
            return answer

        with concurrent.futures.ThreadPoolExecutor(WRITERS) as pool, contextlib.ExitStack() as stack:
            stack.callback(done.set)
            writers = pool.map(write, [1, 3] * (WRITERS // 2))
            started.wait()
            all_exist = [prefix(b"busy/") | {"target": "VERSION", "result": "GREATER", "version": 0}]
            read = within_ten_attempts("kv/txn", {"compare": all_exist, "success": puts(keys[:1])})
            self.assertTrue(read["succeeded"])
            self.assertEqual(within_ten_attempts("kv/deleterange", prefix(b"busy/"))["deleted"], len(keys))
        list(writers)

    def test_bounds_longer_than_any_key_are_served(self):
        long = b"long/" + bytes(100_000)
        self.call("kv/put", {"key": b"long/"})
        self.assertEqual(self.call("kv/range", {"key": b"long", "range_end": long})["count"], 1)
        self.assertNotIn("kvs", self.call("kv/range", {"key": long}))
        self.assertEqual(self.call("kv/deleterange", {"key": b"long", "range_end": long})["deleted"], 1)
        self.assertIn("a key of this store has at most", self.servers[0].call("kv/put", {"key": long})["message"])


if __name__ == "__main__":
    unittest.main()
