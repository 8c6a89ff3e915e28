"""A link stops when its source has lost writes that the standby has, however long ago that was."""

import contextlib
import json
import shutil

from launcher import wait_until
from regions import RegionsTest


class PutBackTest(RegionsTest):
    DELAY = 0

    @staticmethod
    def folders(region):
        return [it for it in region.folder.iterdir() if (it / "INCARNATIONS").exists() or it.name == "data"]

    @contextlib.contextmanager
    def stopped(self, region, kill):
        """Gateways of their own have no folder, and keep running with their streams."""
        processes = list(dict.fromkeys([*region.nodes, region.placement]))
        for process in processes:
            process.kill() if kill else process.stop()
        yield
        for process in processes:
            process.start()
        region.wait_until_ready()

    def copy_folders(self, region, kill=False):
        copies = region.folder.parent / "copies"
        shutil.rmtree(copies, ignore_errors=True)
        with self.stopped(region, kill):
            for folder in self.folders(region):
                shutil.copytree(folder, copies / folder.name)

    def put_back(self, region, kill=False, only=None):
        with self.stopped(region, kill):
            for folder in only or self.folders(region):
                shutil.rmtree(folder)
                shutil.copytree(region.folder.parent / "copies" / folder.name, folder)
                if only:
                    (folder / "ACCEPT_OUTDATED").touch()

    def open_accounts(self, name):
        self.east.put_many({f"{name}/{it}": "100" for it in ("ann", "bob", "cy")})
        self.east.replication("allow", name, "--prefix", f"{name}/")
        # Its key must exist in the copies, too.
        self.east.reader_key(name, f"{name}/")

    def transfer(self, name):
        """Returns the accounts afterwards, which the standby then has."""
        self.east.put_many({f"{name}/ann": "50", f"{name}/bob": "150"})
        self.west.catch_up(name, self.east)
        return self.west.dump(f"{name}/")

    def assert_stops(self, name, accounts):
        """The link must not reach the present of its source."""
        west, now = self.west, self.east.now()
        link = west.wait_for_link(name, lambda it: it["state"] != "following" or int(it["source_version"]) > now)
        self.assertEqual((link["state"], west.dump(f"{name}/")), ("needs_resync", accounts))
        self.assertIn("better copy", link["error"])
        warning = next(it for it in west.status()["warnings"] if f"link `{name}`" in it)
        self.assertIn(f"promote {name}", warning)
        return link


class Server(PutBackTest):
    def test_a_running_link_stops_and_the_standby_can_keep_its_copy(self):
        east, west = self.east, self.west
        self.open_accounts("running")
        west.follow(east, "running", "running/")
        self.copy_folders(east)
        accounts = self.transfer("running")
        self.put_back(east)
        east.put_many({"running/bob": "90", "running/cy": "110"})
        self.assertIn("back in time", self.assert_stops("running", accounts)["error"])
        switch = ["admin", "replication", "switch", "running", *west.reverse_flags(east, "running", "running/")]
        self.assertIn("back in time", west.refusal(*switch))
        code, report = west.verify("running")
        self.assertEqual((code, report["at_one_version"]), (1, False))
        self.assertEqual([it["key"] for it in report["differences"]], sorted(accounts))

        west.replication("promote", "--yes", "running")
        east.replication("remove", "--yes", "running")
        east.follow(west, "running", "running/", "--overwrite", "--yes")
        self.assertEqual(east.dump("running/"), accounts)

    def test_links_stop_that_were_paused_cut_off_or_not_yet_created(self):
        east, west, names = self.east, self.west, ("paused", "cut", "later")
        for name in names:
            self.open_accounts(name)
        for name in names[:2]:
            west.follow(east, name, f"{name}/")
        self.copy_folders(east, kill=True)
        west.follow(east, "later", "later/")
        accounts = {name: self.transfer(name) for name in names}
        west.replication("pause", "paused")
        self.wan.cut()
        self.put_back(east, kill=True)
        position = max(int(west.link(name)["source_version"]) for name in names)
        wait_until("the source has passed the positions", lambda: (east.now() >> 18) > (position >> 18) + 5000)
        east.replication("allow", "paused", "--prefix", "paused/")
        flags = [*west.reverse_flags(east, "cut", "cut/"), "--source", east.native[0], "--timeout", "3s"]
        flags[flags.index("--reverse-from") + 1] = west.native[0]
        self.assertIn("has not caught up", west.refusal("admin", "replication", "switch", "cut", *flags))
        self.wan.heal()
        self.assertIn("back in time", west.verify("paused")[1]["note"])
        west.replication("resume", "paused")
        for name in names:
            self.assert_stops(name, accounts[name])
        west.replication("resync", "--yes", "paused", "--wait")
        east.put("paused/dan", "0")
        west.catch_up("paused", east)
        self.assertEqual(west.dump("paused/"), east.dump("paused/"))

    def test_a_two_way_link_stops(self):
        east, west = self.east, self.west
        self.open_accounts("both")
        west.follow(east, "both", "both/")
        west.make_two_way(east, "both", "both/")
        self.copy_folders(east)
        self.transfer("both")
        self.put_back(east)
        self.assertIn("back in time", west.wait_for_state("both", "needs_resync")["error"])

    def test_a_link_goes_on_after_restarts_and_with_a_standby_that_was_put_back(self):
        east, west = self.east, self.west
        self.open_accounts("kept")
        west.follow(east, "kept", "kept/")
        self.copy_folders(west)
        accounts = self.transfer("kept")
        with self.stopped(east, kill=True):
            self.put_back(west)
        self.assertEqual(west.catch_up("kept", east)["state"], "following")
        self.assertEqual(west.dump("kept/"), accounts)


class Processes(PutBackTest):
    EAST = {"nodes": 1}

    def test_a_link_stops_although_the_gateway_of_its_source_kept_running(self):
        self.open_accounts("stream")
        self.west.follow(self.east, "stream", "stream/")
        self.copy_folders(self.east, kill=True)
        accounts = self.transfer("stream")
        self.put_back(self.east, kill=True)
        self.assert_stops("stream", accounts)

    def test_a_link_stops_if_only_the_storage_node_was_put_back(self):
        self.open_accounts("node")
        self.west.follow(self.east, "node", "node/")
        self.copy_folders(self.east)
        accounts = self.transfer("node")
        self.put_back(self.east, only=[self.east.folder / "node-0"])
        self.assert_stops("node", accounts)

        # Later starts of that folder lose nothing.
        self.west.replication("resync", "--yes", "node", "--wait")
        with self.stopped(self.east, kill=False):
            pass
        self.assertEqual(self.west.catch_up("node", self.east)["state"], "following")


class ChangeLog(PutBackTest):
    def restorable(self):
        """A version above all acknowledged writes, once the schedule has stored it."""
        now = self.east.now()

        def stored():
            status = json.loads(self.east.run("admin", "backup", "status")[1] or "{}")
            version = int(status.get("restorable_version") or 0)
            return version > now and version

        return wait_until("the present can be restored", stored)

    def restored(self, archive, version, into):
        flags = ["--cluster", self.east.status()["cluster_id"], "--to", version, "--prefix", "log/", "--into", into]
        self.west.cli("admin", "backup", "restore", archive, *flags)
        return {key.removeprefix(into): value for key, value in self.west.dump(into).items()}

    def test_a_change_log_does_not_continue_across_folders_that_were_put_back(self):
        east, archive = self.east, self.east.folder.parent / "archive"
        archive.mkdir()
        self.open_accounts("log")
        east.cli("admin", "backup", "schedule", archive, "--log", "--unencrypted")
        self.restorable()
        self.copy_folders(east)
        east.put_many({"log/ann": "50", "log/bob": "150"})
        lost = self.restorable()
        self.put_back(east)
        east.put_many({"log/bob": "90", "log/cy": "110"})
        present = self.restorable()
        self.assertEqual(self.restored(archive, present, "present/"), {"ann": "100", "bob": "90", "cy": "110"})
        self.assertEqual(self.restored(archive, lost, "lost/"), {"ann": "50", "bob": "150", "cy": "100"})
