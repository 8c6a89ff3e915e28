"""What administrators see of links and exports: status, metrics, `admin doctor` and the console; and bad flags."""

import json
import shutil

from launcher import wait_until
from regions import RegionsTest

LAG = "rangedb_placement_replication_lag_seconds"


def findings(region):
    """What doctor says about replication."""
    _, output, _ = region.run("admin", "doctor")
    return "\n".join(it["problem"] for it in json.loads(output)["problems"] if it["rule"] == "replication")


class Operators(RegionsTest):
    def test_the_lag_of_a_cut_link_shows_everywhere_and_goes_away(self):
        east, west = self.east, self.west
        east.put("lag/a", "1")
        west.follow(east, "lag", "lag/")
        self.assertEqual(findings(west), "")
        self.assertEqual(east.metric(LAG), 0)

        self.wan.cut()
        wait_until("the gauge grows", lambda: west.metric(LAG) >= 5)
        self.assertGreaterEqual(west.link("lag")["lag_ms"], 5000)
        self.assertRegex(findings(west), r"link `lag` is \d+ s behind its source: the source cannot be reached")
        self.assertIn("cannot be reached", west.refusal("admin", "replication", "status"))
        self.assertIn("REPLICATION", west.run("admin", "cluster", "status", "--output", "table")[1])
        (shown,) = (it for it in west.must("GET", "/console/api/replication")["links"] if it["name"] == "lag")
        self.assertGreaterEqual(shown["lag_ms"], 5000)
        self.assertIn("cannot be reached", shown["error"])
        self.assertIn("lag", [it["name"] for it in east.must("GET", "/console/api/replication")["exports"]])

        self.wan.heal()
        wait_until("the lag is gone", lambda: west.metric(LAG) < 5 and not findings(west))
        west.replication("remove", "--yes", "lag")
        east.replication("remove", "--yes", "lag")

    def test_files_are_read_as_editors_save_them_and_wrong_ones_are_named(self):
        east, west, prefix = self.east, self.west, "files\x1b[2J/"
        east.replication("allow", "files", "--prefix", prefix)
        folder, key = west.folder / "saved", east.reader_key("files", "files")
        folder.mkdir()
        create = ["admin", "replication", "create", "files", "--from", east.remote[0]]
        with_tls = [*create, "--from-certs-dir", folder]
        self.assertIn("TLS", west.refusal(*create))
        self.assertIn("--from-certs-dir", west.refusal(*create, "--from-api-key-file", key))
        self.assertIn("ca.crt", west.refusal(*with_tls, "--from-api-key-file", key))
        shutil.copy(west.certs / "ca.crt", folder)
        self.assertIn("certificate", west.refusal(*with_tls, "--from-api-key-file", key))
        (folder / "ca.crt").write_text((east.certs / "ca.crt").read_text().replace("\n", "\r\n"), encoding="utf-16")
        self.assertIn("--from-api-key-file", west.refusal(*with_tls))
        self.assertIn("nothing but an API key", west.refusal(*with_tls, "--from-api-key-file", folder / "ca.crt"))
        self.assertIn("cannot read", west.refusal(*with_tls, "--from-api-key-file", folder / "missing"))
        self.assertEqual(west.link("files"), {})

        (folder / "key").write_text(f"{key.read_text()}\r\n", encoding="utf-8-sig")
        west.cli(*with_tls, "--from-api-key-file", folder / "key", "--wait")
        for region in (west, east):
            _, table, _ = region.run("admin", "replication", "status", "--output", "table")
            self.assertIn(r"files\x1b[2J/", table)
            self.assertNotIn(key.read_text(), table + json.dumps(region.status()))
            region.replication("remove", "--yes", "files")
