"""Snapshot files between RangeDB and etcd. `kubernetes.py snapshot` makes the same round trip with a large store."""

import base64
import hashlib
import json
import subprocess
import unittest
from concurrent.futures import ThreadPoolExecutor

from harness import ETCD_PROGRAMS, STORE, Etcd
from test_stores import COMPACTED, WithDev, contents, post, request, wait_for_store, write

# etcd 3.5.1 does not load leases with negative ids, not even from its own files.
LEASES = (7, 2**62, 256)


def etcdutl(*arguments):
    result = subprocess.run([ETCD_PROGRAMS / "etcdutl", *arguments], capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stderr


def save(system, file):
    """`status` checks that each page is used once."""
    system.etcdctl("snapshot", "save", file)
    etcdutl("snapshot", "status", file)
    return file


def restored(folder, file):
    etcd = Etcd(folder, "--heartbeat-interval=20", "--election-timeout=200")
    etcdutl("snapshot", "restore", file, "--data-dir", etcd.folder / "etcd-0")
    return etcd


def fill(system, keys, large_values):
    """The order of the revisions is not that of the keys, and the last change is a deletion. Returns its revision."""
    for ttl, lease in enumerate((*LEASES, 99), 7200):
        post(system, "lease/grant", {"ID": str(lease), "TTL": ttl})

    def put(step):
        batch = step % (keys // 100)
        pairs = [(f"many/{number}/{batch}", f"{step}," * number) for number in range(100)]
        write(system, *pairs, lease=str(LEASES[step % 3] if step % 7 == 3 else 0))

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(put, range(keys // 80)))
    for number in range(large_values):
        write(system, (f"large/{number}", bytes([number]) * (1_500_000 - number * 4099)))
    write(system, (b"\0", ""), (b"\xff\xff", b"\0\xff"), ("k" * 8000, "long"), ("deleted", ""))
    return system.etcdctl.json("del", "deleted")["header"]["revision"]


def state(system):
    """The keys with all their fields, and the leases with their times to live and their keys."""
    ids = [it["ID"] for it in post(system, "lease/leases", {}).get("leases", [])]
    leases = [post(system, "lease/timetolive", {"ID": it, "keys": True}) for it in ids]
    return contents(system), {it["ID"]: (it["grantedTTL"], sorted(it.get("keys", []))) for it in leases}


def import_file(system, file):
    imported = system.cli("admin", "etcd", "import", "--from-snapshot", file, STORE, "--timeout", "1m")
    wait_for_store(system)
    return imported


def aged(file, years):
    """Gives the snapshot of an empty store the revision that the store has at this age, and returns it."""
    pages, revision = file.read_bytes()[:-32], years * 365 * 86_400 * 64_000
    present = pages.partition(b"finishedCompactRev")[2][:9]
    pages = pages.replace(present, revision.to_bytes(8, "big") + b"_")
    file.write_bytes(pages + hashlib.sha256(pages).digest())
    return revision


class Snapshots(WithDev):
    def test_a_store_goes_into_etcd_and_comes_back(self):
        newest = fill(self.dev, 2000, large_values=1)
        wanted, ours = state(self.dev), save(self.dev, self.folder / "ours")
        etcd = self.enter(restored(self.folder / "etcd", ours))
        self.assertTrue(state(etcd) == wanted)
        self.assertIn(COMPACTED, etcd.etcdctl.refusal("get", "deleted", "--rev", newest - 1))

        # The file of etcd gets free pages, old versions and deletions.
        etcd.etcdctl("del", "many/1", "many/8")
        compacted = write(etcd, ("many/9/0", "changed"))
        self.assertGreater(compacted, newest)
        etcd.etcdctl("compact", "--physical", compacted)
        post(etcd, "lease/revoke", {"ID": LEASES[0]})
        write(etcd, ("many/9/0", "changed again"), ("many/9/3", "created again"))
        newest = etcd.etcdctl.json("del", "many/9/1")["header"]["revision"]
        self.cli("admin", "etcd", "remove", "--yes", STORE)
        self.assertEqual(int(import_file(self.dev, save(etcd, self.folder / "theirs"))["revision"]), newest)
        self.assertTrue(state(self.dev) == state(etcd))
        self.assertGreater(write(self.dev, ("later", "")), newest)

        write(etcd, ("z" * 9000, ""))
        too_long = save(etcd, self.folder / "too-long")
        self.assert_refused("9000 bytes", "admin", "etcd", "import", "--from-snapshot", too_long, "other/")
        self.assertEqual(int(self.native_keys("other/")), 0)

    def test_the_snapshot_of_an_old_store_is_imported(self):
        file = save(self.dev, self.folder / "empty")
        aged(file, years=1000)
        self.assert_refused("revision is above", "admin", "etcd", "import", "--from-snapshot", file, "other/")
        revision = aged(file, years=10)
        self.cli("admin", "etcd", "remove", "--yes", STORE)
        import_file(self.dev, file)
        self.assertGreater(write(self.dev, ("a", "a value")), revision)
        wanted, own = state(self.dev), save(self.dev, self.folder / "own")
        self.cli("admin", "etcd", "remove", "--yes", STORE)
        import_file(self.dev, own)
        self.assertEqual(state(self.dev), wanted)

    def test_a_bad_file_is_refused_before_anything_is_written(self):
        save(self.dev, self.folder / "empty")
        write(self.dev, ("a", "a value"), ("b", "v" * 100_000))
        lines = request(self.dev.endpoints[0], "POST", "/v3/maintenance/snapshot", {})[1].splitlines()
        good = b"".join(base64.b64decode(json.loads(line)["result"]["blob"]) for line in lines)
        file = self.folder / "file"
        command = ["admin", "etcd", "import", "other/", "--from-snapshot"]
        for words, bad in [
            ("no file of `etcdctl snapshot save`", b""),
            ("no file of `etcdctl snapshot save`", b"some text\n" * 1000),
            ("no checksum", good[:-32]),
            ("cut short", good[:50_000]),
            ("checksum is wrong", good.replace(b"a value", b"another")),
        ]:
            file.write_bytes(bad)
            self.assert_refused(words, *command, file)
        file.write_bytes(good)
        self.assert_refused("regular file", *command, self.folder)
        self.assert_refused("cannot be used with", *command, file, "--from", self.dev.endpoints[0])
        self.assertEqual(int(self.native_keys("other/")), 0)
        self.assertEqual(self.cli(*command, file)["keys"], 2)
        self.assert_refused("overwrites nothing", *command, file)


if __name__ == "__main__":
    unittest.main()
