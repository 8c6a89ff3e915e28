"""What operators ask of several gateways: hashes, metrics during an outage, and `etcdctl check`."""

import os
import unittest

from harness import STORE, Cluster
from launcher import fetch, wait_until
from test_port import WithSystem

CHECKS_SPEED = bool(os.environ.get("RANGEDB_TEST_SPEED"))


class Maintenance(WithSystem):
    @staticmethod
    def kind(folder):
        # `check datascale` deletes its keys without a deadline, so the default would be a bound on speed.
        (folder / "settings.toml").write_text("" if CHECKS_SPEED else 'request_timeout = "60s"')
        return Cluster(folder, "--config", folder / "settings.toml")

    def hash(self, *flags):
        first, second = (it["HashKV"]["hash"] for it in self.etcdctl.json("endpoint", "hashkv", *flags))
        self.assertEqual(first, second)
        return first

    def test_all_gateways_hash_all_pages_alike(self):
        hashes = {}
        for key in "abcdef":
            revision = self.etcdctl.json("put", key, stdin=key * 700_000)["header"]["revision"]
            hashes[revision] = self.hash()
        self.assertEqual(len(set(hashes.values())), 6)
        for key in ("b1", "b2", "e"):
            self.system.split_at(f"{STORE}k{key}")
        self.assertEqual({it: self.hash(f"--rev={it}") for it in hashes}, hashes)

    def test_the_loss_of_placement_shows_as_no_leader(self):
        def wait_for(line):
            wait_until(line, lambda: all(f"\n{line}\n" in fetch(f"{it}/metrics") for it in self.system.endpoints))

        self.system.placement.kill()
        wait_for("etcd_server_has_leader 0")
        self.system.placement.start()
        wait_for("etcd_server_has_leader 1")

    def test_check_datascale_passes(self):
        self.assertIn("PASS", self.etcdctl("check", "datascale", "--auto-compact", "--auto-defrag"))

    @unittest.skipUnless(CHECKS_SPEED, "it has bounds on speed")
    def test_check_perf_passes(self):
        result = self.etcdctl.run("check", "perf", "--auto-compact", "--auto-defrag")
        self.assertEqual(result.returncode, 0, result.stdout[-500:] + result.stderr)


if __name__ == "__main__":
    unittest.main()
