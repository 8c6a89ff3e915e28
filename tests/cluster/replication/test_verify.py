"""`admin replication verify` names the keys that differ, and no others."""

import itertools

from bank import Background
from launcher import wait_until
from regions import RegionsTest

# More than one answer of the source covers.
KEYS = 20_000


class Verify(RegionsTest):
    DELAY = 0

    def assert_equal(self, region, name):
        code, report = region.verify(name)
        self.assertEqual((code, report["equal"], report["at_one_version"]), (0, True, True), report)
        return report

    def writer(self, region, name):
        counter = itertools.count()

        def write(generator):
            key, kind = f"{name}/load/{generator.randrange(20)}", generator.randrange(3)
            if kind == 0:
                region.delete(key)
            else:
                region.put(key, str(next(counter)), **({"ttl": "1s"} if kind == 1 else {}))

        return write

    def test_a_standby_is_equal_under_load_and_while_it_is_behind(self):
        east, west = self.east, self.west
        for region in (east, west):
            region.cli("admin", "keyspaces", "set", "same/cache/", "--bytes-max", "64MiB", "--evict", "lru", "-y")
            region.put(f"same/cache/{region.name}", "own")
        east.put_many({f"same/{number:04}": "x" for number in range(1000)})
        west.follow(east, "same", "same/")
        self.assertEqual(self.assert_equal(west, "same")["keys"], 1000)
        with Background([self.writer(east, "same")], 0.01):
            for _ in range(10):
                self.assert_equal(west, "same")
        east.put("same/expiring", "x", ttl="3s")
        west.catch_up("same", east)
        west.replication("pause", "same")
        east.put("same/later", "x")
        wait_until("the value has expired", lambda: west.get("same/expiring") is None)
        self.assertEqual(self.assert_equal(west, "same")["source_version"], west.link("same")["source_version"])

    def test_keys_that_differ_are_named_up_to_the_limit(self):
        east, west = self.east, self.west
        for first in range(0, KEYS, 2000):
            east.put_many({f"named/{number:05}": "x" for number in range(first, first + 2000)})
        west.follow(east, "named", "named/")
        self.assertEqual(self.assert_equal(west, "named")["keys"], KEYS)
        west.replication("promote", "--yes", "named")
        west.put("named/", "first")
        west.put("named/00255", "y")
        west.delete("named/00256")
        west.put("named/17000", "x", ttl="1h")
        east.put("named/z\x1b", "last")
        code, report = west.verify("named")
        wanted = [("", "only_here"), ("00255", "different"), ("00256", "only_in_source"), ("17000", "different")]
        wanted.append(("z\x1b", "only_in_source"))
        found = [(it["key"].removeprefix("named/"), it["kind"]) for it in report["differences"]]
        self.assertEqual((code, found, report["equal"], report["complete"]), (1, wanted, False, True))
        _, text, _ = west.run("admin", "replication", "verify", "named", "--output", "table")
        self.assertRegex(text, r"only in the source +named/00256")
        self.assertNotIn("\x1b", text)

        west.put_many({f"named/00300/{number:04}": "x" for number in range(1500)})
        report = west.verify("named")[1]
        self.assertEqual((len(report["differences"]), report["complete"]), (100, False))
        report = west.verify("named", "--limit", 2000)[1]
        self.assertEqual((len(report["differences"]), report["complete"]), (1505, True))

    def test_writes_on_their_way_between_two_writable_clusters_are_no_differences(self):
        east, west = self.east, self.west
        west.follow(east, "both", "both/")
        west.make_two_way(east, "both", "both/")
        with Background([self.writer(it, "both") for it in (east, west)], 0.01):
            for region in (east, west) * 5:
                self.assert_equal(region, "both")
        east.catch_up("both", west)
        west.catch_up("both", east)
        west.replication("pause", "both")
        east.put("both/waiting", "x")
        self.assertGreaterEqual(self.assert_equal(east, "both")["in_transit_keys"], 1)

    def test_a_link_that_cannot_be_compared_says_why(self):
        east, west, command = self.east, self.west, ("admin", "replication", "verify")
        self.assertIn("no link", west.refusal(*command, "unknown"))
        west.follow(east, "why", "why/")
        self.assertEqual(west.run(*command, "why", "--limit", 0)[0], 2)
        self.wan.cut()
        code, _, error = west.run(*command, "why", "--timeout", "8s")
        self.assertEqual(code, 3, error)
        self.wan.heal()
        west.replication("resync", "--yes", "why")
        west.replication("pause", "why")
        self.assertIn("no complete copy", west.refusal(*command, "why"))
