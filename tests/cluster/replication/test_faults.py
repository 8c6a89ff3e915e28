"""The promotion of a standby under the bank's load, and failing back."""

import json

from bank import Auditor, Bank, Cuts
from launcher import wait_until
from regions import RegionsTest, paused


class Faults(RegionsTest):
    EAST = WEST = {"nodes": 3, "gateways": 2}

    def executing_gateway(self, name):
        """The gateway of the standby that applies the link's changes."""
        address = self.west.wait_for_link(name, lambda it: it["gateway"], "has a gateway")["gateway"]
        return self.west.gateways[self.west.native.index(address)]

    def test_a_promoted_standby_has_the_printed_version_and_a_resumed_gateway_changes_nothing(self):
        east, west = self.east, self.west
        east.wait_until_ready()
        bank = Bank("lost/", east)
        west.follow(east, "lost", "lost/")
        with bank:
            with Cuts(self.wan), Auditor(bank, west) as auditor:
                auditor.wait_for_states(5)
            gateway = self.executing_gateway("lost")
            own = west.gateways.index(gateway)
            with west.without_gateway(own), paused(gateway):
                version = int(west.replication("promote", "--yes", "lost")["source_version"])
                state = west.dump("lost/")
                bank.wait_for_transfers(5)
            # The gateway has run again, and has had the time for many chunks.
            wait_until("the gateway serves", lambda: west.call("GET", "/keys", gateway=own).status == 200)
            bank.wait_for_transfers(40)

        self.assertEqual(state, east.dump("lost/", at=version))
        self.assertEqual(west.dump("lost/"), state)
        bank.check_state(state)
        kept = {entry for entry, (_, committed) in bank.acknowledged.items() if committed <= version}
        self.assertEqual(kept, bank.acknowledged.keys() & state.keys())
        for gateway in range(2):
            west.put(f"lost/new/{gateway}", "west", gateway=gateway)
        self.assertEqual(int(west.replication("promote", "--yes", "lost")["source_version"]), version)

    def test_a_switch_is_refused_while_a_node_is_down(self):
        east, west = self.east, self.west
        east.put("down/a", "1")
        west.follow(east, "down", "down/")
        switch = ["admin", "replication", "switch", "down", *west.reverse_flags(east, "down", "down/")]
        east.nodes[2].kill()
        try:
            self.assertIn("node", west.refusal(*switch))
            east.put("down/a", "2")
        finally:
            east.nodes[2].start()
        east.wait_until_ready()
        west.cli(*switch)
        self.assertEqual(west.get("down/a"), "2")


class FailingBack(RegionsTest):
    def test_the_lost_writes_are_listed_and_the_old_source_takes_over_again(self):
        east, west = self.east, self.west
        east.put_many({"shop/kept": "1", "shop/changed": "1", "shop/deleted": "1"})
        west.follow(east, "shop", "shop/")
        self.wan.cut()
        east.put("shop/changed", "lost")
        east.delete("shop/deleted")
        east.put("shop/added", "lost")
        east.kill()
        version = west.replication("promote", "--yes", "shop")["source_version"]
        west.put("shop/new", "west")
        wanted = {"shop/kept": "1", "shop/changed": "1", "shop/deleted": "1", "shop/new": "west"}
        self.assertEqual(west.dump("shop/"), wanted)

        east.restart()
        self.wan.heal()
        _, changes, _ = east.run("watch", "shop/", "--from", version, "--limit", 3)
        lost = [json.loads(line)["key"] for line in changes.splitlines()]
        self.assertEqual(lost, ["shop/changed", "shop/deleted", "shop/added"])
        # Both have writes that the other one lacks, so nothing may go on without a copy.
        switch = ["admin", "replication", "switch", "shop"]
        self.assertIn("--overwrite", west.refusal(*switch, *west.reverse_flags(east, "shop", "shop/")))
        west.replication("allow", "shop", "--prefix", "shop/")
        create = ["admin", "replication", "create", "shop", *west.from_flags("shop", "shop/"), "--wait"]
        self.assertIn("--overwrite", east.refusal(*create))
        with Cuts(self.wan):
            east.cli(*create, "--overwrite", "--yes")
            self.assertEqual(east.dump("shop/"), wanted)
            east.cli(*switch, *east.reverse_flags(west, "shop", "shop/"))
            east.put("shop/back", "east")
            west.catch_up("shop", east)
        self.assertEqual(west.dump("shop/"), wanted | {"shop/back": "east"})
        wait_until("nothing needs attention", lambda: not east.status()["warnings"] + west.status()["warnings"])
