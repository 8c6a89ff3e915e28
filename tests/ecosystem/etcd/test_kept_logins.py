"""The login of a store also protects it on the native ports, and in its snapshots."""

from __future__ import annotations

import hashlib
import json
import unittest

from harness import STORE, Dev, SecureServer
from test_closed_stores import SECRET, WithSecret, run_cli
from test_snapshots import etcdutl, restored
from test_users import administrator, client, enable

KEY = STORE + "ka"
REFUSAL = "requires a login"


class NativePorts(WithSecret):
    def test_anonymous_calls_get_nothing_of_a_store_with_a_login(self) -> None:
        dev = self.enter(Dev(self.folder / "dev"))
        dev.etcdctl("put", "a", "secret")
        api, moment = dev.url(dev.http[0]), self.moment(dev)
        watch = self.request(dev, f"{api}/watch?prefix={STORE}")
        self.assertEqual(self.request(dev, f"{api}/keys/{KEY}").status, 200)
        enable(dev.etcdctl, "pw")
        for path, body in (
            (f"keys/{KEY}", None),
            (f"keys/{KEY}?at={moment}", None),
            ("keys", None),
            (f"keys?prefix={STORE}&count", None),
            (f"watch?key={KEY}", None),
            ("query", {"sql": f'SELECT _value FROM "{STORE}"'}),
            ("batch", {"conditions": [{"key": KEY, "exists": False}], "then": [{"op": "delete", "key": "b"}]}),
        ):
            response = self.request(dev, f"{api}/{path}", body)
            self.assertEqual(response.status, 403, path)
            self.assertIn(REFUSAL, json.load(response)["detail"])
        for command in (
            ["get", KEY],
            ["export", "--prefix", STORE, "-"],
            ["admin", "rewind", STORE, "--to", moment, "--yes"],
            ["admin", "etcd", "remove", STORE, "--yes"],
        ):
            result = run_cli(dev, *command)
            self.assertIn(REFUSAL, result.stderr, command)
            self.assertNotEqual(result.returncode, 0)
        root = client(dev, "root:pw")
        root("put", "later", "secret")
        events = watch.read().decode()
        self.assertIn(REFUSAL, events)
        self.assertNotIn("later", events)
        self.assertEqual(self.request(dev, f"{api}/keys/native").status, 200)
        self.assertEqual(run_cli(dev, "admin", "doctor").returncode, 0)

        dev.cli("admin", "backup", "create", url := f"file://{self.folder}/backup", "--unencrypted")
        dev.cli("admin", "backup", "restore", url, "--prefix", STORE, "--into", "copy/")
        self.assertIn(REFUSAL, run_cli(dev, "get", "copy/ka").stderr)
        root("auth", "disable")
        dev.cli("admin", "etcd", "create", "copy/", "--open")
        for key in (KEY, "copy/ka"):
            self.assertTrue(self.request(dev, f"{api}/keys/{key}").read().endswith(b"secret"))


class Snapshots(WithSecret):
    def test_an_etcd_that_is_restored_from_a_snapshot_has_the_users(self) -> None:
        source, file = self.enter(SecureServer(self.folder / "source")), self.folder / "snapshot"
        admin = administrator(source)
        admin("put", "a", "secret")
        enable(admin, "first")
        admin("user", "passwd", "root", "--interactive=false", stdin="pw\n")
        admin("user", "add", "ann:of ann")
        admin("user", "add", "web", "--no-password")
        admin("role", "add", "app")
        admin("user", "grant-role", "ann", "app")
        # More than a page of etcd's file.
        for access, key in (("read", "a"), *(("readwrite", f"{n}" * 1000) for n in range(3))):
            admin("role", "grant-permission", "app", "--prefix", access, key)
        own_root = client(source, "root:pw")
        own_root("snapshot", "save", file)
        etcdutl("snapshot", "status", file)
        etcd = self.enter(restored(self.folder / "etcd", file))
        self.assertIn("user name is empty", etcd.etcdctl.refusal("get", "a"))
        self.assertIn("authentication failed", client(etcd, "root:first").refusal("get", "a"))
        root, ann = client(etcd, "root:pw"), client(etcd, "ann:of ann")
        self.assertEqual(ann("get", "a"), SECRET)
        self.assertIn("permission denied", ann.refusal("put", "a", "changed"))
        for command in (["user", "list"], ["role", "get", "app"]):
            self.assertEqual(root(*command), own_root(*command))
        root("user", "passwd", "ann", "--interactive=false", stdin="new\n")
        root("role", "grant-permission", "app", "write", "b")
        client(etcd, "ann:new")("put", "b", "written")

        reader = source.cli("auth", "api-key", "create", "--role", "reader")["key"]
        self.assertIn(b"$2b$", file.read_bytes())
        client(source, f"key:{reader}")("snapshot", "save", file)
        self.assertNotIn(b"$2b$", file.read_bytes())

    def test_a_file_that_does_not_tell_of_a_login_makes_a_closed_store(self) -> None:
        dev, file = self.enter(Dev(self.folder / "dev")), self.folder / "snapshot"
        dev.etcdctl("put", "a", "secret")
        dev.etcdctl("snapshot", "save", file)
        # As in the files of 0.2.0, the bucket `auth` has no records: their number precedes the two elements.
        pages = bytearray(file.read_bytes()[:-32])
        if (first_key := pages.find(b"authEnabled")) > 0:
            pages[first_key - 38] = 0
        file.write_bytes(pages + hashlib.sha256(pages).digest())
        dev.cli("admin", "etcd", "remove", STORE, "--yes")
        dev.cli("admin", "etcd", "import", STORE, "--from-snapshot", file)
        self.assert_closed(dev)
        dev.cli("admin", "etcd", "create", STORE, "--open")
        self.assert_open(dev)


if __name__ == "__main__":
    unittest.main()
