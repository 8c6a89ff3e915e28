"""The planned switch: under the bank's load, interrupted at every step, and aborted."""

import contextlib
import itertools
import random
import time

from bank import Bank
from launcher import wait_until
from regions import SEED, RegionsTest


def takes_writes(region, prefix):
    """Only a refusal that names the cause counts as a no."""

    def answer():
        found = region.call("PUT", f"/keys/{prefix}probe", region.name)
        return (found.status == 200 or "read_only" in found.text) and found

    return wait_until(f"{region.name} takes or refuses a write", answer).status == 200


def switch_command(standby, source, name):
    return ["admin", "replication", "switch", name, *standby.reverse_flags(source, name, f"{name}/")]


@contextlib.contextmanager
def killed_after(region, command):
    """Yields the lines in which the command reports its steps, and kills it after the block."""
    with region.spawn(*command) as process:
        try:
            yield process.stderr
        finally:
            process.kill()


class Switch(RegionsTest):
    def check_at_rest(self, bank, name, source, standby):
        standby.catch_up(name, source)
        state = source.dump(f"{name}/")
        self.assertEqual(standby.dump(f"{name}/"), state)
        bank.check_complete(state)
        wait_until("nothing needs attention", lambda: not source.status()["warnings"] + standby.status()["warnings"])
        for region in (standby, source):
            region.replication("remove", "--yes", name, "--link", check=False)
            region.replication("remove", "--yes", name, "--export", check=False)

    def test_a_switch_that_is_killed_at_any_step_can_be_repeated_or_aborted(self):
        source, standby = self.east, self.west
        bank, generator, seen = Bank("killed/", source, standby, pause=0.1), random.Random(SEED), set()
        standby.follow(source, "killed", "killed/")
        with bank:
            for steps, aborts in itertools.product(range(1, 7), (False, True)):
                command = switch_command(standby, source, "killed")
                with killed_after(standby, [*command, "--source", source.native[0]]) as lines:
                    for line in itertools.islice(lines, steps):
                        # The last writes are held up, so that the kill also finds both clusters read-only.
                        if "read-only" in line and steps == 4:
                            self.wan.cut(silently=True)
                    # The call of this step is on its way, or is being executed.
                    time.sleep(generator.uniform(0, 0.05))
                # In this order, because the standby opens after the source has closed.
                writable = tuple(takes_writes(it, "killed/") for it in (standby, source))
                self.assertNotEqual(writable, (True, True))
                seen.add(writable)
                self.wan.heal()
                if aborts and standby.cli(*command, "--abort", check=False) is not None:
                    self.assertEqual(standby.link("killed")["state"], "following")
                else:
                    self.assertEqual(standby.cli(*command)["source_version"], standby.cli(*command)["source_version"])
                    source, standby = standby, source
                self.assertEqual([takes_writes(it, "killed/") for it in (source, standby)], [True, False])
                bank.wait_for_transfers(2, source)
        self.assertEqual(seen, {(False, True), (False, False), (True, False)})
        self.check_at_rest(bank, "killed", source, standby)

    def test_a_switch_and_its_abort_at_the_same_time_leave_at_most_one_writer(self):
        source, standby = self.east, self.west
        bank = Bank("race/", source, standby, pause=0.1)
        standby.follow(source, "race", "race/")
        with bank:
            for steps in (2, 3, 4):
                command = switch_command(standby, source, "race")
                with killed_after(standby, command) as lines:
                    list(itertools.islice(lines, steps))
                    standby.run(*command, "--abort")
                    list(lines)
                self.assertFalse(takes_writes(standby, "race/") and takes_writes(source, "race/"))
                standby.cli(*command)
                source, standby = standby, source
                bank.wait_for_transfers(2, source)
        self.check_at_rest(bank, "race", source, standby)

    def test_a_switch_that_cannot_succeed_leaves_the_source_writable(self):
        east, west = self.east, self.west
        west.follow(east, "bad", "bad/")
        switch, reader = ["admin", "replication", "switch"], east.reader_key("bad", "bad/")
        good = dict(zip(*[iter(west.reverse_flags(east, "bad", "bad/"))] * 2))

        def refusal(changes, name="bad"):
            flags = [word for pair in (good | changes).items() if pair[1] for word in pair]
            error = west.refusal(*switch, name, *flags, "--timeout", "10s")
            self.assertTrue(takes_writes(east, "bad/"), error)
            self.assertFalse(takes_writes(west, "bad/"), error)
            return error

        self.assertIn("no link", refusal({}, name="other"))
        self.assertIn("--source-api-key-file", refusal({"--source-api-key-file": None}))
        self.assertIn("may not admin", refusal({"--source-api-key-file": reader}))
        self.assertIn("--reverse-api-key-file", refusal({"--reverse-api-key-file": None}))
        self.assertIn("reverse link", refusal({"--reverse-api-key-file": reader}))
        self.assertIn("reverse link", refusal({"--reverse-from": east.native[0]}))
        itself = {"--source": west.native[0], "--source-certs-dir": west.certs, "--source-api-key-file": west.admin_key}
        self.assertIn("not the source", refusal(itself))
        west.replication("pause", "bad")
        self.assertIn("paused", refusal({}))
        west.replication("resume", "bad")

        # The link fails after the source has stopped taking writes. The command itself still reaches the source.
        command = [*switch_command(west, east, "bad"), "--source", east.native[0], "--timeout", "15s"]
        with killed_after(west, command) as lines:
            next(line for line in lines if "read-only" in line)
            self.wan.cut()
            self.assertIn("takes writes again", lines.read())
        self.assertTrue(takes_writes(east, "bad/"))
        self.wan.heal()
        self.assertNotIn("bad", [it["name"] for it in west.status()["exports"]])
        for region in (west, east):
            region.replication("remove", "--yes", "bad")
