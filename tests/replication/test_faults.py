"""A standby under the bank's load and faults, its promotion, and failing back."""

import itertools
import json
import os
import time

from bank import Auditor, Background, Bank, Cuts, kill_for, pause_for
from launcher import wait_until
from regions import RegionsTest, paused

ROUNDS = int(os.environ.get("RANGEDB_TEST_ROUNDS") or 3)
SHELF_KEYS = 6


class Shelf(Background):
    """Fills a prefix in one transaction, and empties it with a `DeleteRange`. A standby has all its keys or none."""

    def __init__(self, prefix, source, standby):
        super().__init__([self.change, self.look], 0.3)
        self.prefix, self.source, self.standby = prefix, source, standby
        self.numbers, self.sizes = itertools.count(), set()

    def change(self, generator):
        if generator.random() < 0.5:
            self.source.call("DELETE", "/keys", prefix=self.prefix, timeout_ms=3000)
            return
        value = str(next(self.numbers))
        writes = [{"op": "put", "key": f"{self.prefix}{it}", "value": value} for it in range(SHELF_KEYS)]
        self.source.call("POST", "/batch", {"writes": writes}, timeout_ms=3000)

    def look(self, _):
        answer = self.standby.call("GET", "/keys", prefix=self.prefix, timeout_ms=3000)
        if answer.status == 200:
            values = [it["value"] for it in answer.json()["entries"]]
            assert values in ([], values[:1] * SHELF_KEYS), f"the standby shows {answer.text}"
            self.sizes.add(len(values))


def split(region, *keys):
    """A split is refused while its range has no leader."""

    def is_split(key):
        region.cli("admin", "ranges", "split", "--at", key, "--wait", check=False)
        return key in [it["start"] for it in region.cli("admin", "ranges", "list", check=False) or []]

    for key in keys:
        wait_until(f"a range begins at {key}", lambda key=key: is_split(f"bank/{key}"))


class Faults(RegionsTest):
    EAST = WEST = {"nodes": 3, "gateways": 2}

    def executing_gateway(self, name):
        """The gateway of the standby that applies the link's changes."""
        address = self.west.wait_for_link(name, lambda it: it["gateway"], "has a gateway")["gateway"]
        return self.west.gateways[self.west.native.index(address)]

    def test_every_read_of_the_standby_has_the_total_and_both_are_equal_at_rest(self):
        east, west = self.east, self.west
        bank = Bank("bank/", east, pause=0.2)
        west.follow(east, "bank", "bank/")
        for region in (east, west):
            region.cli("admin", "config", "set", "range_merge_size", "0B")

        with bank, Auditor(bank, west, 0.1) as auditor, Shelf("bank/shelf/", east, west) as shelf, Cuts(self.wan, 3):
            for number in range(ROUNDS):
                faults = [
                    lambda n=number: split(east, f"account/{n + 4:02}", f"shelf/{n + 2}"),
                    lambda n=number: split(west, f"account/{n + 9:02}", f"shelf/{n + 3}"),
                    lambda n=number: kill_for(east.nodes[n % 3], 1),
                    lambda n=number: kill_for(west.nodes[n % 3], 1),
                    lambda n=number: kill_for(east.gateways[n % 2], 1),
                    lambda: kill_for(self.executing_gateway("bank"), 1),
                    lambda n=number: pause_for(east.gateways[n % 2], 3),
                    lambda: self.pause_until_replaced("bank"),
                    lambda n=number: kill_for((west, east)[n % 2].placement, 1),
                ]
                for index, fault in enumerate(faults):
                    print(f"{time.strftime('%H:%M:%S', time.gmtime())} round {number}, fault {index}", flush=True)
                    fault()
                    bank.wait_for_transfers(2)
                    auditor.wait_for_states(1)
            wait_until("the standby has shown a full and an empty shelf", lambda: shelf.check() or len(shelf.sizes) > 1)

        west.catch_up("bank", east)
        state = west.dump("bank/")
        self.assertEqual(state, east.dump("bank/"))
        bank.check_complete(state)
        print(f"{len(bank.acknowledged)} transfers, {len(auditor.states)} states read, {self.wan.cuts} cuts")

    def pause_until_replaced(self, name):
        """The paused gateway resumes with a chunk that another one has applied or passed."""
        gateway = self.executing_gateway(name)
        own = self.west.gateways.index(gateway)
        with self.west.without_gateway(own), paused(gateway):
            self.west.catch_up(name, self.east)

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
                version = int(west.replication("promote", "lost")["source_version"])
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
        self.assertEqual(int(west.replication("promote", "lost")["source_version"]), version)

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
        version = west.replication("promote", "shop")["source_version"]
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
            east.cli(*create, "--overwrite")
            self.assertEqual(east.dump("shop/"), wanted)
            east.cli(*switch, *east.reverse_flags(west, "shop", "shop/"))
            east.put("shop/back", "east")
            west.catch_up("shop", east)
        self.assertEqual(west.dump("shop/"), wanted | {"shop/back": "east"})
        wait_until("nothing needs attention", lambda: not east.status()["warnings"] + west.status()["warnings"])
