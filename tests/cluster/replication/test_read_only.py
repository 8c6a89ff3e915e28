"""A standby refuses every write, and nothing shows or removes the position of its link."""

import json
import uuid

from launcher import wait_until
from regions import RegionsTest, paused

REFUSED = 4


class ReadOnly(RegionsTest):
    DELAY = 0
    WEST = {"nodes": 3, "gateways": 2}

    def assert_refused(self, method, path, body=None, **query):
        def attempt():
            answer = self.west.call(method, path, body, **query)
            # A range may be without a leader for a moment.
            return answer.status != 503 and answer

        answer = wait_until(f"{method} {path} has a final answer", attempt)
        self.assertEqual(answer.status, 409, f"{method} {path} {body}: {answer}")
        self.assertEqual((answer.json()["code"], answer.json()["retry"]), ("read_only", "never"))

    def assert_command_refused(self, *arguments):
        code, output, error = self.west.run(*arguments)
        self.assertEqual(code, REFUSED, f"{arguments}: {output}{error}")
        self.assertIn("standby", error)

    def test_every_kind_of_write_is_refused(self):
        east, west, wanted = self.east, self.west, {"kinds/a": "1", "kinds/z": "2"}
        east.put_many(wanted)
        west.follow(east, "kinds", "kinds/")
        west.cli("admin", "ranges", "split", "--at", "kinds/m", "--wait")
        for key in ("kinds/a", "kinds/new"):
            self.assert_refused("PUT", f"/keys/{key}", "x")
            self.assert_refused("PATCH", f"/keys/{key}", ttl="1s")
            self.assert_refused("DELETE", f"/keys/{key}")
            self.assert_refused("POST", f"/increment/{key}")
        # In one range, in two, and beyond the prefix.
        for prefix in ("kinds/a", "kinds/", "k"):
            self.assert_refused("DELETE", "/keys", prefix=prefix)
        # Commits in one phase, async commits, and commits in two phases. Each also has a key outside the prefix.
        for keys in (["kinds/a"], ["kinds/z"], [f"kinds/z{number}" for number in range(300)]):
            writes = [{"op": "put", "key": key, "value": "x"} for key in ("kind", *keys)]
            self.assert_refused("POST", "/batch", {"writes": writes})
            self.assert_refused("POST", "/batch", {"conditions": [{"key": "kinds/a", "value": "1"}], "then": writes})
            token = west.must("POST", "/transactions")["token"]
            self.assert_refused("POST", "/transactions/commit", {"token": token, "reads": [], "writes": writes})
        self.assert_command_refused("put", "kinds/a", "x")
        locking = west.cli("txn", "begin", "--pessimistic")["id"]
        self.assert_command_refused("txn", "put", "--id", locking, "kinds/a", "x")
        file = west.folder / "import.jsonl"
        lines = (json.dumps({"key": f"kinds/i{number:04}", "value": "x" * 2000}) for number in range(2000))
        file.write_text("\n".join(lines))
        self.assertIn("standby", west.refusal("import", file))
        self.assertIn("kinds", west.refusal("admin", "rewind", "--yes", "kinds/", "--to", west.now()))
        self.assertIn("kinds", west.refusal("admin", "etcd", "create", "kinds/etcd/"))
        self.assertEqual(west.dump("kind"), wanted)

        # Other keys stay writable, also on a condition inside the prefix.
        conditional = {"conditions": [{"key": "kinds/a", "value": "1"}], "then": [{"op": "delete", "key": "kind"}]}
        self.assertTrue(west.must("POST", "/batch", conditional)["succeeded"])
        west.replication("promote", "--yes", "kinds")
        self.assertEqual(west.call("PUT", "/keys/kinds/a", "x").status, 200)

    def test_a_write_that_may_be_a_repetition_gets_a_final_answer(self):
        self.west.follow(self.east, "repeated", "repeated/")
        for method, path in (("PUT", "/keys/repeated/a"), ("POST", "/increment/repeated/a")):
            self.assert_refused(method, path, headers={"Idempotency-Key": str(uuid.uuid4())})

    def test_nodes_refuse_writes_of_a_frozen_gateway_and_after_a_restart(self):
        east, west = self.east, self.west
        east.put("nodes/a", "1")
        west.must("GET", "/keys", prefix="nodes/", gateway=1)
        with paused(west.gateways[1]), west.without_gateway(1):
            west.follow(east, "nodes", "nodes/")
        self.assert_refused("PUT", "/keys/nodes/a", "x", gateway=1)
        for node in west.nodes:
            node.kill()
        for node in west.nodes:
            node.start()

        def is_refused():
            answer = west.call("PUT", "/keys/nodes/a", "x")
            self.assertNotEqual(answer.status, 200)
            return answer.status == 409

        wait_until("the nodes refuse the write", is_refused)
        self.assertEqual(west.dump("nodes/"), {"nodes/a": "1"})


class Position(RegionsTest):
    DELAY = 0

    def assert_keys(self, wanted):
        west = self.west
        west.catch_up("all", self.east)
        self.assertEqual(west.dump(), wanted)
        self.assertEqual(west.must("GET", "/keys", count="true")["count"], len(wanted))
        self.assertEqual(west.must("POST", "/query", {"sql": 'SELECT count(*) FROM ""'})["rows"], [[len(wanted)]])
        for reverse in ("false", "true"):
            page = west.must("GET", "/keys", limit=2, reverse=reverse)["entries"]
            self.assertEqual([it["key"] for it in page], sorted(wanted, reverse=reverse == "true")[:2])
        file = west.folder / "export.jsonl"
        file.unlink(missing_ok=True)
        west.cli("export", file)
        self.assertEqual({json.loads(line)["key"] for line in file.read_text().splitlines()}, wanted.keys())

    def test_nothing_shows_or_removes_the_position(self):
        east, west = self.east, self.west
        # The position lies between these keys.
        first = {"A": "1", "a": "2"}
        east.put_many(first)
        west.follow(east, "all", "")
        self.assert_keys(first)
        archive, began = west.folder.parent / "archive", west.now()
        archive.mkdir()
        west.cli("admin", "backup", "schedule", archive, "--log")

        east.cli("delete", "--all", "--yes")
        self.assert_keys({})
        last = {"B": "3", "b": "4"}
        east.put_many(last)
        self.assert_keys(last)
        self.assertEqual(west.link("all")["state"], "following")
        code, output, error = west.run("watch", "", "--from", began, "--limit", 3)
        self.assertEqual(code, 0, error)
        changes = [json.loads(line) for line in output.splitlines()]
        self.assertEqual([it["key"] for it in changes if it["kind"] != "delete_range"], ["B", "b"])

        # Under another prefix, a position in the backup or in the change log would be a visible key.
        moment = west.now()
        restore = ["admin", "backup", "restore", archive, "--to", moment, "--prefix", "", "--into", "copy/"]
        wait_until("the change log has the moment", lambda: east.cli(*restore, check=False) is not None)
        self.assertEqual(east.dump("copy/"), {f"copy/{key}": value for key, value in last.items()})

        west.catch_up("all", east)
        promoted = west.replication("promote", "--yes", "all")
        west.cli("delete", "--all", "--yes")
        west.cli("admin", "reclaim", "--yes", "--all")
        self.assertEqual(west.dump(), {})
        self.assertEqual(west.replication("promote", "--yes", "all"), promoted)
        west.cli("admin", "rewind", "--yes", "--all", "--to", west.now())
