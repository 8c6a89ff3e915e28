"""Queries through the command line, the shell and REST: forms of results, parameters, and bad input."""

import contextlib
import json
import unittest

import harness

BIG = 2**64 + 1
ODD = "x' OR 'a' = 'a\" --\x1b[2J"
ORDERS = {
    "orders/1": json.dumps({"name": "Ann", "zip": "01234", "total": BIG}),
    "orders/2": json.dumps({"name": ODD, "zip": "1234", "total": 1, "tags": ["a", {"b": None}]}),
    "orders/3": "not JSON",
}
LINES = "application/x-ndjson"
stack = contextlib.ExitStack()


def setUpModule():
    global db
    unittest.addModuleCleanup(stack.close)
    db = stack.enter_context(harness.database())
    db.load(ORDERS)


def query(*arguments, stdin=b""):
    return db.run("rangedb-cli", "query", *arguments, stdin=stdin)


def rows(*arguments, stdin=b""):
    return [json.loads(line) for line in db.cli("query", "--output", "json", *arguments, stdin=stdin).splitlines()]


class CommandLine(unittest.TestCase):
    def test_a_table_is_aligned_and_exact_and_has_no_control_characters(self):
        code, out, errors = query("SELECT total, tags, name FROM 'orders/'")
        expected = [
            "               total  tags              name",
            "18446744073709551617  NULL              Ann",
            """                   1  ["a",{"b":null}]  x' OR 'a' = 'a" --\\x1b[2J""",
            "                NULL  NULL              NULL",
        ]
        self.assertEqual((code, out.splitlines(), errors), (0, expected, "3 rows; examined 3 in 1 range\n"))

    def test_parameters_are_values_of_the_stated_type_in_the_stated_order(self):
        def keys(condition, *parameters):
            return [row["_key"] for row in rows(f"SELECT _key FROM 'orders/' WHERE {condition}", *parameters)]

        self.assertEqual(keys("name = $1", "--param", ODD), ["orders/2"])
        self.assertEqual(keys("zip = $1", "--param", "1234"), ["orders/2"])
        code, out, errors = query("SELECT _key FROM 'orders/' WHERE total > $1", "--param", "0")
        self.assertTrue(code == 2 and not out and "--param-json" in errors, errors)
        self.assertEqual(keys("total = $1 AND zip = $2", "--param-json", str(BIG), "--param", "01234"), ["orders/1"])
        self.assertEqual(keys("total IN ($1)", "--param-json", f"[1, {BIG - 1}]"), ["orders/2"])
        self.assertEqual(rows("SELECT sum(total) AS sum FROM $1", "--param", "orders/"), [{"sum": BIG + 1}])

    def test_keys_that_are_not_text_are_parameters_and_cells(self):
        db.cli("put", b"binary/\xff", b"\xfe")
        found = rows("SELECT * FROM 'binary/' WHERE _key = $1", "--param", b"binary/\xff")
        self.assertEqual(found, [{"_key": {"base64": "YmluYXJ5L/8="}, "_value": {"base64": "/g=="}}])

    def test_old_versions_and_other_replicas_are_read(self):
        version = db.cli("put", "counter/a", "1").strip()
        db.cli("incr", "counter/a")
        sql = "SELECT sum(_value) AS sum FROM 'counter/'"
        self.assertEqual(rows(sql, "--at", version), [{"sum": 1}])
        self.assertEqual(rows(sql, "--follower", "--no-index"), [{"sum": 2}])
        self.assertIn(rows(sql, "--max-age", "1h"), [[{"sum": it}] for it in (None, 1, 2)])
        self.assertIn('"rows":[[1]]', db.post(json.dumps({"sql": sql}), f"/query?at={version}")[1])

    def test_an_error_points_at_its_position_in_files_of_any_encoding(self):
        sql = "-- größte\r\nSELECT name\r\n\tFROM 'é' JOIN b\r\n"
        for encoding in ["utf-8", "utf-8-sig", "utf-16"]:
            code, out, errors = query("--file", "-", stdin=sql.encode(encoding))
            first, *rest = errors.splitlines()
            self.assertRegex(first, "^rangedb-cli: line 3, column 11: .*JOIN")
            self.assertEqual((code, out, rest), (2, "", ["   FROM 'é' JOIN b", "            ^"]))

    def test_bad_input_is_refused_with_its_cause(self):
        for arguments, cause in [
            (["SELECT * FROM 'orders/' WHERE name = $1"], "$1"),
            (["SELECT * FROM 'orders/'", "--param", "unused"], "$1"),
            (["SELECT * FROM $1", "--param-json", "orders/"], "not JSON"),
            (["SELECT * FROM 'orders/' ORDER BY name LIMIT -1"], "LIMIT"),
            (["SELECT * FROM 'orders/' WHERE " + "(" * 30_000], "line 1"),
            (["DELETE FROM 'orders/'"], "DELETE"),
            ([""], "line 1, column 1"),
            (["--file", "missing.sql"], "missing.sql"),
        ]:
            code, out, errors = query(*arguments)
            self.assertTrue(code == 2 and not out and cause in errors and len(errors) < 1000, errors)

    def test_the_shell_takes_a_query_as_a_line_but_not_in_a_transaction(self):
        script = """select name FROM "orders/" WHERE zip = $1 AND name != 'a  b'; --param 01234 --output json
            EXPLAIN SELECT * FROM "orders/" WHERE zip = 1
            BEGIN
            SELECT * FROM "orders/"
        """
        code, out, errors = db.run("rangedb-cli", "shell", stdin=script.encode())
        self.assertRegex(out, r'^\{"name":"Ann"\}\nplan .*\nscan .*\n$')
        self.assertTrue(code == 2 and "line 4: QUERY does not run in a transaction" in errors, errors)


class Rest(unittest.TestCase):
    def test_a_document_and_a_stream_have_the_same_exact_rows(self):
        body = json.dumps({"sql": "SELECT total, name FROM 'orders/' WHERE total IN ($1)", "parameters": [[BIG, 1]]})
        document = json.loads(db.post(body)[1])
        self.assertEqual((document["columns"], document["rows"]), (["total", "name"], [[BIG, "Ann"], [1, ODD]]))
        self.assertEqual(document["statistics"]["rows_examined"], 3)
        first, *middle, last = map(json.loads, db.post(body, accept=LINES)[1].splitlines())
        self.assertEqual((first["columns"], [line["row"] for line in middle]), (document["columns"], document["rows"]))
        self.assertTrue(last["end"] and last["statistics"]["rows_examined"] == 3 and int(first["version"]) > 0)

    def test_an_empty_result_has_its_columns(self):
        document = json.loads(db.post('{"sql": "SELECT a FROM \'none/\'"}')[1])
        self.assertEqual((document["columns"], document["rows"]), (["a"], []))

    def test_a_result_that_is_too_large_for_a_document_is_a_stream(self):
        db.load({f"large/{number}": json.dumps({"text": "x" * 700_000}) for number in range(3)})
        body = json.dumps({"sql": f"SELECT {', '.join(['text'] * 8)} FROM 'large/'"})
        status, text = db.post(body)
        self.assertTrue(status == 413 and LINES in text, text[:500])
        lines = db.post(body, accept=LINES)[1].splitlines()
        self.assertEqual([len(line) > 8 * 700_000 for line in lines], [False, True, True, True, False])
        self.assertTrue(json.loads(lines[-1])["end"])

    def test_bad_requests_name_their_field(self):
        deep = "[" * 100_000 + "]" * 100_000
        for body, field in [
            ("{}", "body"),
            ('{"sql": "SELECT * FROM $1", "parameters": "a"}', "body"),
            ('{"sql": "SELECT * FROM \'a\' OFFSET -1"}', "sql"),
            (f'{{"sql": "SELECT * FROM \'a\' WHERE a IN ($1)", "parameters": [{deep}]}}', "parameters"),
        ]:
            for accept in ["application/json", LINES]:
                status, text = db.post(body, accept=accept)
                self.assertEqual((status, json.loads(text)["field"]), (400, field), text)


if __name__ == "__main__":
    unittest.main()
