"""A link catches up while the source holds its versions. Otherwise it needs a resync, and never skips a change."""

from launcher import wait_until
from regions import RegionsTest

LAG = "rangedb_placement_replication_lag_seconds"
RETENTION_SECONDS = 10


class Outages(RegionsTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        for setting in ("gc_retention", "transaction_lifetime_max"):
            cls.east.cli("admin", "config", "set", setting, f"{RETENTION_SECONDS}s")

    def begin_outage(self, name, hold):
        """Returns the keys of the standby, which then misses puts, a delete and a deletion of a span."""
        east, west, prefix = self.east, self.west, f"{name}/"
        east.put_many({f"{prefix}{key}": "old" for key in ("kept", "changed", "deleted", "span/1", "span/2")})
        west.follow(east, name, prefix)
        self.addCleanup(west.replication, "remove", "--yes", name)
        self.addCleanup(east.replication, "remove", "--yes", name)
        before = east.dump(prefix)
        self.wan.cut()
        east.replication("allow", name, "--prefix", prefix, "--hold", hold)
        for value in ("first", "second"):
            east.put(f"{prefix}changed", value)
        east.delete(f"{prefix}deleted")
        east.must("DELETE", "/keys", prefix=f"{prefix}span/")
        east.put(f"{prefix}span/2", "new")
        wait_until("the lag has passed the retention", lambda: west.metric(LAG) > RETENTION_SECONDS + 2)
        return before

    def test_an_outage_longer_than_the_retention_catches_up(self):
        east, west = self.east, self.west
        before = self.begin_outage("short", "1h")
        east.cli("admin", "reclaim", "--yes", "short/")
        self.assertIn("cannot be reached", west.link("short")["error"])
        self.assertEqual(west.dump("short/"), before)
        self.wan.heal()
        self.assertEqual(west.catch_up("short", east)["state"], "following")
        self.assertEqual(west.dump("short/"), east.dump("short/"))
        now = east.now()
        wait_until("the hold has moved on", lambda: int(east.status()["exports"][0]["held_version"]) > now)

    def test_an_outage_longer_than_the_hold_needs_a_resync_and_leaves_no_gap(self):
        east, west = self.east, self.west
        before = self.begin_outage("long", "5s")
        wait_until("the hold has expired", lambda: east.status()["exports"][0]["hold_expired"])
        east.cli("admin", "reclaim", "--yes", "long/")
        self.wan.heal()
        link = west.wait_for_state("long", "needs_resync")
        self.assertIn("resync", " ".join(west.status()["warnings"]))
        lag = west.metric(LAG)
        wait_until("the lag grows", lambda: west.metric(LAG) > lag)
        self.assertGreater(west.link("long")["lag_ms"], link["lag_ms"])
        self.assertEqual(west.link("long")["source_version"], link["source_version"])
        self.assertEqual(west.dump("long/"), before)
        self.assertTrue(west.call("PUT", "/keys/long/kept", "west").is_refusal())

        untouched = west.call("GET", "/keys/long/kept").version
        east.replication("allow", "long", "--prefix", "long/", "--hold", "1h")
        west.replication("resync", "--yes", "long", "--wait")
        self.assertEqual(west.dump("long/"), east.dump("long/"))
        self.assertEqual(west.call("GET", "/keys/long/kept").version, untouched, "only differences are written")

    def test_a_standby_whose_export_has_ended_can_be_promoted(self):
        east, west = self.east, self.west
        east.put("ended/key", "1")
        west.follow(east, "ended", "ended/")
        self.addCleanup(west.replication, "remove", "--yes", "ended")
        east.replication("remove", "--yes", "ended")
        self.assertIn("no export", west.wait_for_state("ended", "needs_resync")["error"])
        east.put("ended/key", "2")
        self.assertIn("no export", west.refusal("admin", "replication", "resync", "--yes", "ended"))
        version = west.replication("promote", "--yes", "ended")["source_version"]
        self.assertEqual(west.dump("ended/"), {"ended/key": "1"})
        self.assertLess(int(version), east.call("GET", "/keys/ended/key").version)


class Recoveries(RegionsTest):
    EAST, DELAY = {"nodes": 3}, 0

    def test_a_recovery_of_the_source_needs_a_resync_and_one_of_the_target_prevents_a_promotion(self):
        east, west = self.east, self.west
        east.put("out/key", "1")
        west.put("in/key", "1")
        west.follow(east, "out", "out/")
        east.follow(west, "in", "in/")
        nodes = east.cli("admin", "nodes", "list")
        lost = [it for it in nodes if it["address"] not in map(str, east.nodes[0].command)]
        for node in east.nodes[1:]:
            node.kill()
        ids = ",".join(str(it["node_id"]) for it in lost)
        wait_until("the recovery is planned", lambda: east.cli("admin", "recover", "plan", "--lost", ids, check=False))
        east.cli("admin", "recover", "apply", "--yes", "--timeout", "100s")

        error = west.wait_for_state("out", "needs_resync")["error"]
        self.assertRegex(error, "the source was recovered.*better copy, which `promote` keeps")
        self.assertIn("promote out", west.status()["warnings"][0])
        self.assertEqual(east.link("in")["state"], "needs_resync")
        wait_until("the damaged keys are closed", lambda: "resync" in east.call("GET", "/keys/in/key").text)
        self.assertIn("recovery", east.refusal("admin", "replication", "promote", "--yes", "in"))
        for target, source, name in ((west, east, "out"), (east, west, "in")):
            source.put(f"{name}/key", "2")
            target.replication("resync", "--yes", name, "--wait")
            self.assertEqual(target.dump(f"{name}/"), {f"{name}/key": "2"})
