"""Two clusters that both accept writes end with the same keys: for each, the write with the greatest version."""

import os
import subprocess
import tempfile
from pathlib import Path

from bank import Background
from launcher import wait_until
from regions import Region, RegionsTest

LOST = "rangedb_gateway_replication_lost_writes_total"
AHEAD_SECONDS = int(os.environ.get("RANGEDB_TEST_SECONDS") or 60)


class Writes:
    """Writes of keys with a prefix, and the state that must follow from their versions."""

    def __init__(self, prefix):
        self.prefix, self.newest = prefix, []

    def write(self, region, key, kind):
        """`kind` is put, long, delete or expiring. The value names its writer."""
        key, value = f"{self.prefix}{key}", f"{region.name} {len(self.newest)}"
        value += "." * 3000 * (kind == "long")
        if kind == "delete":
            version = region.delete(key)
        else:
            version = region.put(key, value, **({"ttl": "1s"} if kind == "expiring" else {}))
        self.newest.append((version, region.cluster_id, key, value if kind in ("put", "long") else None))

    def state(self):
        values = {key: value for _, _, key, value in sorted(self.newest, key=lambda it: it[:2])}
        return {key: value for key, value in values.items() if value is not None}


class TwoWayTest(RegionsTest):
    KINDS = ("put", "long", "delete", "expiring")
    QUIET_ROUNDS = 2

    def join(self, name, *flags):
        east, west, prefix = self.east, self.west, f"{name}/"
        west.follow(east, name, prefix, *flags)
        west.make_two_way(east, name, prefix)
        for region in (east, west):
            region.cluster_id = region.status()["cluster_id"]
        return Writes(prefix)

    def catch_up(self, name):
        """Until both sides have applied what is acknowledged now."""
        versions = self.east.now(), self.west.now()
        for region, version in zip((self.west, self.east), versions):
            region.wait_for_link(name, lambda it, at=version: int(it["source_version"] or 0) >= at, "has caught up")

    def assert_converged(self, name, writes):
        """Also checks that neither link writes anything afterwards."""
        self.catch_up(name)
        for region in (self.east, self.west):
            region.wait_for_link(name, lambda it: it["state"] == "following" and it["two_way"])
            wait_until(f"{region.name} has {writes.state()}", lambda it=region: it.dump(f"{name}/") == writes.state())
        # A change that went back and forth would give its key new versions, or lose on the other side.
        before = self.traces(name)
        for _ in range(self.QUIET_ROUNDS):
            self.catch_up(name)
        self.assertEqual(self.traces(name), before)

    def traces(self, name):
        regions = self.east, self.west
        return self.lost(), [it.must("GET", "/keys", prefix=f"{name}/")["entries"] for it in regions]

    def lost(self):
        return sum(it.metric(LOST, it.http[0]) for it in (self.east, self.west))

    def write_all_conflicts(self, writes):
        """Every pair of kinds, in both orders, while no link works. Returns the number of conflicts."""
        self.wan.cut()
        orders = [(self.east, self.west), (self.west, self.east)]
        cases = [(order, a, b) for order in orders for a in self.KINDS for b in self.KINDS]
        for (first, second), a, b in cases:
            writes.write(first, f"{first.name}-{a}-{b}", a)
            writes.write(second, f"{first.name}-{a}-{b}", b)
        self.wan.heal()
        return len(cases)


class TwoWay(TwoWayTest):
    def test_every_conflict_has_one_winner_and_its_loser_is_counted(self):
        writes, before = self.join("pairs"), self.lost()
        conflicts = self.write_all_conflicts(writes)
        self.assert_converged("pairs", writes)
        self.assertEqual(self.lost() - before, conflicts)

    def test_a_deletion_outlives_garbage_collection_until_older_writes_have_arrived(self):
        east, west, writes = self.east, self.west, self.join("collected")
        writes.write(east, "replaced", "put")
        self.catch_up("collected")
        # Only one direction stops, so the export of the east holds none of its deletions.
        east.replication("pause", "collected")
        for kind in ("delete", "expiring"):
            writes.write(west, kind, "put")
            writes.write(east, kind, kind)
        writes.write(east, "replaced", "put")
        wait_until("the value has expired", lambda: east.get("collected/expiring") is None)
        expired = east.now()

        def is_released():
            exports = east.status()["exports"]
            return min(int(it["held_version"]) for it in exports) > expired

        wait_until("no export holds the deletions", is_released)
        for region in (east, west):
            region.cli("admin", "reclaim", "--yes", "collected/")
        east.replication("resume", "collected")
        self.assert_converged("collected", writes)

    def test_a_link_whose_deletions_were_reclaimed_needs_a_resync(self):
        east, west, writes = self.east, self.west, self.join("reclaimed")
        east.replication("pause", "reclaimed")
        writes.write(west, "key", "put")
        writes.write(east, "key", "delete")
        deleted = east.now()
        hold = next(it for it in east.cli("admin", "holds", "list") if it["purpose"] == "link reclaimed")
        east.cli("admin", "holds", "release", hold["hold_id"])

        def is_released():
            return min(int(it["version"]) for it in east.cli("admin", "holds", "list")) > deleted

        wait_until("nothing holds the deletion", is_released)
        east.cli("admin", "reclaim", "--yes", "reclaimed/")
        east.replication("resume", "reclaimed")
        now = west.now()
        link = east.wait_for_link("reclaimed", lambda it: it["state"] != "following" or int(it["source_version"]) > now)
        self.assertEqual((link["state"], east.dump("reclaimed/")), ("needs_resync", {}))
        for region in (east, west):
            region.replication("remove", "--yes", "reclaimed", "--link", "--export")

    def test_delete_range_is_refused_on_both_sides(self):
        writes = self.join("spans")
        writes.write(self.east, "a", "put")
        for region in (self.east, self.west):
            for prefix in ("spans/a", "sp"):
                answer = region.call("DELETE", "/keys", prefix=prefix)
                self.assertEqual((answer.status, answer.json()["code"]), (409, "read_only"))
                self.assertIn("both ways", answer.json()["detail"])
        self.assert_converged("spans", writes)

    def test_after_a_promotion_only_a_resync_makes_the_other_side_a_standby(self):
        east, west, command = self.east, self.west, ["admin", "replication"]
        self.join("ended")
        west.replication("promote", "--yes", "ended")
        east.put("ended/lost", "east")
        west.put("ended/kept", "west")
        error = west.refusal(*command, "switch", "ended", *west.reverse_flags(east, "ended", "ended/"))
        self.assertIn("may have writes that this cluster lacks", error)
        error = east.refusal(*command, "create", "ended", *west.from_flags("ended", "ended/"), "--overwrite", "--yes")
        self.assertIn("resync ended", error)
        east.replication("resync", "--yes", "ended", "--wait")
        self.assertEqual(east.dump("ended/"), {"ended/kept": "west"})
        self.assertTrue(east.call("PUT", "/keys/ended/lost", "east").is_refusal())


class SkewedTest(TwoWayTest):
    """The clock of one region is a minute ahead."""

    QUIET_ROUNDS = 1

    @classmethod
    def clock_ahead(cls, seconds=AHEAD_SECONDS):
        folder = tempfile.TemporaryDirectory()
        cls.addClassCleanup(folder.cleanup)
        source, library = Path(__file__).with_name("clock_ahead.c"), f"{folder.name}/clock_ahead.so"
        subprocess.run(["cc", "-shared", "-fPIC", f"-DAHEAD_SECONDS={seconds}", source, "-o", library], check=True)
        return {"environment": {"LD_PRELOAD": library}}

    def check_conflicts(self, ahead, behind):
        self.assertGreater((ahead.now() >> 18) - (behind.now() >> 18), AHEAD_SECONDS * 1000 // 2)
        # The copy leaves this key as it is, so its version is one of each cluster's own clock.
        for region in (ahead, behind):
            region.put("skew/equal", "before")
        writes = self.join("skew", "--overwrite", "--yes")
        writes.write(behind, "equal", "put")
        self.write_all_conflicts(writes)
        # A write that follows a replicated one must win, although its cluster is behind.
        writes.write(ahead, "seen", "put")
        # Newer changes, which the other side cannot apply yet, must not hold it up.
        with Background([lambda _: writes.write(ahead, "steady", "put")], 1):
            wait_until("the write has arrived", lambda: behind.get("skew/seen"))
        writes.write(behind, "seen", "put")
        self.assertTrue(writes.state()["skew/seen"].startswith(behind.name))
        self.assert_converged("skew", writes)


class StandbyAhead(SkewedTest):
    @classmethod
    def setUpClass(cls):
        cls.WEST = cls.clock_ahead()
        super().setUpClass()

    def test_conflicts_converge(self):
        self.check_conflicts(self.west, self.east)


class SourceAhead(SkewedTest):
    @classmethod
    def setUpClass(cls):
        cls.EAST = cls.clock_ahead()
        super().setUpClass()

    def test_conflicts_converge(self):
        self.check_conflicts(self.east, self.west)


class FormerSourceAhead(SkewedTest):
    DELAY = 0

    def test_keys_of_a_retired_cluster_are_replaced_and_deleted(self):
        east, west = self.east, self.west
        retired = Region(east.folder.parent / "retired", self.wan, **self.clock_ahead(3600))
        self.addCleanup(retired.kill)
        retired.start()
        retired.put_many({f"moved/{key}": "retired" for key in ("put", "delete")})
        east.follow(retired, "old", "moved/")
        east.replication("switch", "old", *east.reverse_flags(retired, "old", "moved/"))
        retired.kill()
        east.replication("remove", "--yes", "old", "--link", "--export")

        writes = self.join("moved")
        for kind in ("put", "delete"):
            writes.write(west, kind, kind)
        self.catch_up("moved")
        self.assertEqual(east.dump("moved/"), writes.state())
        self.assert_converged("moved", writes)
