"""No read of a standby shows the keys as they were in the middle of a copy."""

import json

from regions import RegionsTest

# A copy of them has several chunks.
KEYS, VALUE_BYTES = 12, 1 << 20


class Copies(RegionsTest):
    DELAY = 0

    def write_all(self, letter):
        self.east.put("copy/0", letter)
        for number in range(1, KEYS - 1):
            self.east.put(f"copy/{number:02}", letter * VALUE_BYTES)
        self.east.put("copy/z", letter)

    def assert_reads_after_copy(self, letter):
        west, ends = self.west, ("copy/0", "copy/z")
        page = west.must("GET", "/keys", prefix="copy/", limit=1)
        self.assertEqual(west.call("GET", "/keys", prefix="copy/", limit=1, cursor=page["cursor"]).status, 200)
        first, last = (west.call("GET", f"/keys/{it}").version for it in ends)
        self.assertLess(first, last)
        count = {"sql": 'SELECT count(*) FROM "copy/"'}
        # Before the copy, and in the middle of it.
        for age_ms in (60_000, (west.now() >> 18) - ((first + last) >> 19)):
            stale = {"max_age_ms": age_ms}
            self.assertEqual([west.call("GET", f"/keys/{it}", **stale).text for it in ends], [letter, letter])
            self.assertEqual(west.must("GET", "/keys", prefix="copy/", count="true", **stale)["count"], KEYS)
            output = west.run("query", count["sql"], "--max-age", f"{age_ms}ms")
            self.assertIn(str(KEYS), output[1], output)
        for path, query in (("/keys/copy/z", {}), ("/keys", {"prefix": "copy/"}), ("/keys", {"prefix": ""})):
            answer = west.call("GET", path, at=first, **query)
            self.assertEqual(json.loads(answer.text)["code"], "version_too_old")
        self.assertIn("too old", west.refusal("query", count["sql"], "--at", first))
        self.assertEqual(west.call("GET", "/keys/other", at=first).text, "own")

    def test_stale_reads_and_reads_at_a_version_avoid_the_first_copy_and_a_resync(self):
        east, west = self.east, self.west
        west.put("other", "own")
        self.write_all("a")
        west.follow(east, "copy", "copy/")
        self.assert_reads_after_copy("a")

        west.replication("pause", "copy")
        self.write_all("b")
        before = west.now()
        west.replication("resync", "--yes", "copy")
        began = west.cli("txn", "begin")["id"]
        west.catch_up("copy", east)
        self.assertIn("transaction", west.refusal("txn", "get", "--id", began, "copy/z"))
        self.assert_reads_after_copy("b")
        self.assertEqual(west.call("GET", "/keys/copy/z", at=before).text, "a")
