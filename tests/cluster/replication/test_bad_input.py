"""Mistakes of administrators: each gets a clear error, and loses nothing."""

from launcher import free_address
from regions import Region, RegionsTest

MIB = 1 << 20


def create(name, *flags):
    return ["admin", "replication", "create", name, *flags]


class BadInput(RegionsTest):
    DELAY = 0

    def offer(self, name, prefix=None):
        """Gives the east a key and an export. Returns the command that creates its link."""
        prefix = prefix or f"{name}/"
        self.east.put(f"{prefix}key", "east")
        self.east.replication("allow", name, "--prefix", prefix)
        return create(name, *self.east.from_flags(name, prefix))

    def assert_follows(self, name):
        self.east.put(f"{name}/later", str(self.east.now()))
        self.assertEqual(self.west.catch_up(name, self.east)["state"], "following")
        self.assertEqual(self.west.dump(f"{name}/"), self.east.dump(f"{name}/"))

    def assert_no_link(self, region, name):
        self.assertEqual(region.link(name), {})
        region.put(f"{name}/writable", "yes")

    def test_a_link_to_itself(self):
        self.assertIn("from itself", self.east.refusal(*self.offer("itself"), "--overwrite", "--yes"))
        self.assertEqual(self.east.get("itself/key"), "east")
        self.assert_no_link(self.east, "itself")

    def test_a_link_to_another_cluster_than_before(self):
        east, west = self.east, self.west
        command = self.offer("other")
        west.cli(*command, "--wait")
        north = Region(east.folder.with_name("north"), self.wan)
        self.addCleanup(north.kill)
        north.start()
        north.replication("allow", "other", "--prefix", "other/")
        for flags in ([], ["--overwrite", "--yes"]):
            error = west.refusal(*create("other", *north.from_flags("other", "other/"), *flags))
            self.assertRegex(error, "follows another cluster.*last copy")
        # The export belongs to the first target.
        self.assertIn("uses the export", north.refusal(*command))
        self.assert_follows("other")

    def test_overlapping_links(self):
        self.west.cli(*self.offer("lap"), "--wait")
        for name, prefix in (("inner", "lap/in/"), ("outer", "la")):
            command = self.offer(name, prefix)
            for flags in ([], ["--overwrite", "--yes"]):
                self.assertIn("the link `lap` writes", self.west.refusal(*command, *flags))
        self.assert_follows("lap")

    def test_a_link_from_its_own_standby(self):
        self.west.cli(*self.offer("cycle"), "--wait")
        self.west.replication("allow", "cycle", "--prefix", "cycle/")
        error = self.east.refusal(*create("cycle", *self.west.from_flags("cycle", "cycle/"), "--overwrite", "--yes"))
        self.assertIn("is a standby of this cluster", error)
        self.assert_follows("cycle")

    def test_a_target_that_has_keys(self):
        command = self.offer("used")
        self.west.put_many({"used/key": "west", "used/own": "west"})
        self.assertIn("--overwrite", self.west.refusal(*command))
        self.assertEqual(self.west.dump("used/"), {"used/key": "west", "used/own": "west"})
        self.assert_no_link(self.west, "used")
        self.west.cli(*command, "--overwrite", "--yes", "--wait")
        self.assert_follows("used")

    def test_a_revoked_key(self):
        east, west = self.east, self.west
        command = self.offer("revoked")
        west.cli(*command, "--wait")
        (key,) = (it for it in east.cli("auth", "api-key", "list") if it["roles"] == ["replicate-revoked"])
        east.cli("auth", "api-key", "delete", key["id"])
        link = west.wait_for_link("revoked", lambda it: "API key" in it["error"], "names the key")
        self.assertEqual(link["state"], "following")
        east.put("revoked/key", "later")
        for refused in (command, ["admin", "replication", "resync", "--yes", "revoked"]):
            self.assertIn("API key", west.refusal(*refused))
        self.assertEqual(west.get("revoked/key"), "east")
        new = east.cli("auth", "api-key", "create", "--role", "replicate-revoked")["key"]
        east.reader_key("revoked", "revoked/").write_text(new)
        west.cli(*command)
        self.assert_follows("revoked")

    def test_a_key_that_may_read_only_a_part(self):
        self.offer("part")
        error = self.west.refusal(*create("part", *self.east.from_flags("narrow", "part/k")))
        self.assertIn("may read the prefix", error)
        self.assert_no_link(self.west, "part")

    def test_a_source_that_is_wrongly_named(self):
        east, west = self.east, self.west
        self.offer("named")
        key = ["--from-api-key-file", east.reader_key("named", "named/")]
        for flags, text in (
            (["--from", free_address(), "--from-certs-dir", east.certs, *key], "cannot be reached"),
            (["--from", east.remote[0], "--from-certs-dir", west.certs, *key], "certificate"),
            (["--from", east.remote[0]], "TLS"),
        ):
            self.assertIn(text, west.refusal(*create("named", *flags)))
        self.assertIn("allow unknown", west.refusal(*create("unknown", *east.from_flags("named", "named/"))))
        self.assertIn("standby", west.refusal(*create("named", *east.from_flags("named", "named/"), "--two-way")))
        for command in ("pause", "resume", "resync --yes", "promote --yes", "remove --yes"):
            self.assertIn("has no link", west.refusal("admin", "replication", *command.split(), "named"))
        self.assert_no_link(west, "named")

    def stall_copy(self, name, *flags):
        """Begins a copy that loses its source after the first chunk."""
        for number in range(8):
            self.east.put(f"{name}/a{number}", str(number) * MIB)
        self.wan.cut_after(6 * MIB)
        self.west.cli(*self.offer(name), *flags)
        return self.west.wait_for_link(name, lambda it: it["copied_keys"], "has copied a chunk")

    def test_a_promotion_during_the_first_copy(self):
        west = self.west
        self.assertEqual(self.stall_copy("early")["state"], "copying")
        self.assertIn("before its copy has ended", west.refusal("admin", "replication", "promote", "--yes", "early"))
        west.replication("pause", "early")
        self.assertIn("before its copy has ended", west.refusal("admin", "replication", "promote", "--yes", "early"))
        self.assertIn("the link `early` copies", west.call("GET", "/keys/early/a0", timeout_ms=1000).text)
        self.wan.heal()
        west.replication("resume", "early")
        self.assert_follows("early")
        self.assertEqual(west.link("early")["copied_keys"], 9)
        west.replication("promote", "--yes", "early")

    def test_keys_that_an_unfinished_copy_has_replaced_can_be_rewound(self):
        own = {"undo/a": "west", "undo/a0": "west", "undo/y": "west"}
        self.west.put_many(own)
        version = self.stall_copy("undo", "--overwrite", "--yes")["replaced_version"]
        self.west.replication("remove", "--yes", "undo")
        self.west.cli("admin", "reclaim", "--yes", "undo/")
        self.assertNotEqual(self.west.dump("undo/"), own)
        self.west.cli("admin", "rewind", "--yes", "undo/", "--to", version)
        self.assertEqual(self.west.dump("undo/"), own)
