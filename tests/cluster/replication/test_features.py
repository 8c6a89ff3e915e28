"""What a link does with large transactions, imports, expiry, caches, backups, rewinds and stores of the etcd API."""

import json

from launcher import wait_until
from regions import RegionsTest

MIB = 1 << 20


class Features(RegionsTest):
    DELAY = 0

    def assert_equal(self, name):
        self.west.catch_up(name, self.east)
        state = self.west.dump(f"{name}/")
        self.assertTrue(state == self.east.dump(f"{name}/"), "the keys differ")
        return state

    def test_a_large_version_is_one_transaction(self):
        east, west = self.east, self.west
        west.follow(east, "large", "large/")
        east.put_many({f"large/{it:04}": "v" * 500 for it in range(5000)})
        east.put("large/value", "v" * (8 * MIB))
        self.assertEqual(len(self.assert_equal("large")), 5001)
        self.assertEqual(*(west.call("GET", f"/keys/large/{it}").version for it in ("0000", "4999")))

    def test_imports_arrive_by_the_copy_and_as_changes(self):
        def run_import(part, count, value):
            file = self.east.folder / "import.jsonl"
            file.write_text(
                "".join(json.dumps({"key": f"import/{part}{it:05}", "value": value}) + "\n" for it in range(count))
            )
            self.east.cli("import", file)

        run_import("copied", 20_000, "small")
        self.assertEqual(self.west.follow(self.east, "import", "import/")["copied_keys"], 20_000)
        # Values that nodes ingest as sorted files.
        run_import("ingested", 1500, "v" * 4000)
        self.assertEqual(len(self.assert_equal("import")), 21_500)

    def test_keys_keep_their_time_of_expiry_and_get_no_other(self):
        east, west = self.east, self.west
        west.cli("admin", "keyspaces", "set", "ttl/", "--ttl-default", "1s")
        east.put("ttl/copied", "1", ttl="1h")
        west.follow(east, "ttl", "ttl/")
        east.put("ttl/lasting", "1")
        east.put("ttl/brief", "1", ttl="3s")
        self.assertEqual(east.must("POST", "/increment/ttl/counter", by=7)["value"], "7")
        west.catch_up("ttl", east)
        wait_until("the key has expired", lambda: west.get("ttl/brief") is east.get("ttl/brief") is None)
        self.assertEqual(self.assert_equal("ttl"), {"ttl/copied": "1", "ttl/lasting": "1", "ttl/counter": "7"})
        left = [it.must("GET", "/keys", prefix="ttl/copied")["entries"][0]["expires_in_ms"] for it in (east, west)]
        self.assertLessEqual(left[1], left[0] + 1000)

    def test_a_paused_link_applies_nothing(self):
        east, west = self.east, self.west
        west.follow(east, "pause", "pause/")
        version = west.replication("pause", "pause")["source_version"]
        east.put("pause/key", "1")
        link = west.wait_for_link("pause", lambda it: it["lag_ms"] > 3000, "falls behind")
        self.assertEqual((link["state"], link["source_version"], west.dump("pause/")), ("paused", version, {}))
        west.replication("resume", "pause")
        self.assertEqual(self.assert_equal("pause"), {"pause/key": "1"})

    def test_caches_are_left_out(self):
        east, west, rules = self.east, self.west, ["--bytes-max", "8MiB", "--evict", "lru"]
        west.cli("admin", "keyspaces", "set", "mixed/cache/", *rules)
        east.replication("allow", "mixed", "--prefix", "mixed/")
        error = west.refusal("admin", "replication", "create", "mixed", *east.from_flags("mixed", "mixed/"))
        self.assertIn("evicts keys here", error)
        east.cli("admin", "keyspaces", "set", "mixed/cache/", *rules)
        east.put_many({"mixed/a": "east", "mixed/cache/copied": "east"})
        west.put("mixed/cache/own", "west")
        west.follow(east, "mixed", "mixed/")
        east.must("DELETE", "/keys", prefix="mixed/")
        east.put_many({"mixed/z": "east", "mixed/cache/changed": "east"})
        west.catch_up("mixed", east)
        self.assertEqual(west.dump("mixed/"), {"mixed/cache/own": "west", "mixed/z": "east"})

    def test_a_key_space_that_begins_or_ceases_to_evict_leaves_no_unnoticed_difference(self):
        east, west = self.east, self.west
        both, one = (
            ["admin", "keyspaces", "set", "--yes", f"late/{it}/", "--bytes-max", "8MiB", "--evict", "lru"]
            for it in "ab"
        )
        east.put("late/b/key", "1")
        west.follow(east, "late", "late/")
        east.cli(*both)
        self.assertIn("pause it", west.refusal(*both))
        for cache, state in ((both, "following"), (one, "needs_resync")):
            west.replication("pause", "late")
            west.cli(*cache)
            west.replication("resume", "late")
            link = west.catch_up("late", east) if cache is both else west.wait_for_state("late", state)
            self.assertEqual(link["state"], state)
        self.assertIn("need a new copy", east.refusal("admin", "keyspaces", "remove", "late/a/"))
        self.assertIn("evicts keys here", west.refusal("admin", "replication", "resync", "--yes", "late"))
        west.cli("admin", "keyspaces", "remove", "late/b/")
        west.replication("resync", "--yes", "late", "--wait")
        self.assertEqual(self.assert_equal("late"), {"late/b/key": "1"})

    def test_rewinds_and_restores_of_the_source_arrive_and_those_of_the_standby_are_refused(self):
        east, west, backups = self.east, self.west, self.east.folder / "backups"
        moment = east.put_many({"past/a": "1", "past/b": "1"})
        west.follow(east, "past", "past/")
        west.cli("admin", "backup", "create", backups, "--unencrypted")
        east.put_many({"past/a": "2", "past/c": "2"})
        east.cli("admin", "rewind", "--yes", "past/", "--to", moment)
        restore = ["admin", "backup", "restore", backups, "--prefix", "past/", "--into", "past/restored/"]
        for refused in (restore, ["admin", "rewind", "--yes", "past/a", "--to", west.now()]):
            self.assertIn("the link `past` writes", west.refusal(*refused))
        east.cli(*restore)
        self.assertEqual(
            self.assert_equal("past"), {f"past/{it}": "1" for it in ("a", "b", "restored/a", "restored/b")}
        )

    def assert_watch_too_old(self, prefix: str, version: int) -> None:
        answer = self.west.call("GET", "/watch", prefix=prefix, timeout_ms=5000, **{"from": version})
        self.assertEqual(answer.status, 410, answer)

    def test_a_promoted_standby_refuses_watches_from_versions_of_its_source(self) -> None:
        east, west = self.east, self.west
        west.follow(east, "taken", "taken/")
        west.replication("pause", "taken")
        lost = east.put("taken/lost", "1")
        wait_until("the standby's time has passed the version", lambda: west.now() > lost)
        with west.spawn("watch", "taken", "--from", lost, "--limit", 2) as early:
            self.addCleanup(early.kill)
            west.put("taken-own", "1")
            self.assertIn("taken-own", early.stdout.readline())
            west.replication("promote", "--yes", "taken")
            own = west.put("taken/first", "1")
            west.put("taken/second", "1")
            self.assertEqual(early.wait(), 2, "a watch that began before the promotion ends")
        self.assert_watch_too_old("taken/", lost)
        self.assertEqual(west.cli("watch", "taken/", "--from", own, "--limit", 1)["key"], "taken/second")

    def test_the_removal_of_a_link_lets_no_version_of_its_source_pass(self) -> None:
        east, west = self.east, self.west
        for name, is_promoted in (("promoted", True), ("unlinked", False)):
            west.follow(east, name, f"{name}/")
            west.replication("pause", name)
            lost = east.put(f"{name}/lost", "1")
            wait_until("the standby's time has passed the version", lambda lost=lost: west.now() > lost)
            if is_promoted:
                west.replication("promote", "--yes", name)
            west.replication("remove", "--yes", name)
            west.put(f"{name}/own", "1")
            self.assert_watch_too_old(f"{name}/", lost)

    def test_a_restored_prefix_refuses_watches_from_versions_of_its_source(self) -> None:
        east, west, backups = self.east, self.west, self.east.folder / "moved"
        east.put("moved/kept", "1")
        east.cli("admin", "backup", "create", backups, "--unencrypted")
        lost = east.put("moved/lost", "1")
        wait_until("the target's time has passed the version", lambda: west.now() > lost)
        west.cli("admin", "backup", "restore", backups, "--prefix", "moved/")
        self.assertEqual(west.dump("moved/"), {"moved/kept": "1"})
        self.assert_watch_too_old("moved/", lost)

    def test_etcd_stores_and_replication_exclude_each_other(self):
        east, west = self.east, self.west
        east.cli("admin", "etcd", "create", "store/etcd/")
        self.assertIn("etcd store", east.refusal("admin", "replication", "allow", "store", "--prefix", "store/"))
        west.follow(east, "plain", "plain/")
        for region in (east, west):
            self.assertIn("replicated by `plain`", region.refusal("admin", "etcd", "create", "plain/etcd/"))
