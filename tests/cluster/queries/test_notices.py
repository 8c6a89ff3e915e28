"""Notices, DESCRIBE and cursors, through REST and the command line."""

import json
import re
import unittest
from urllib.request import ProxyHandler, build_opener

from harness import database

DAYS = 300


def day(number):
    value = {"temp": f"{number / 4}", "Wind Speed": number, "sky": "rain", "zip": "01067", "wet": True, "gap": None}
    value |= {"tags": ["a"], "hours": [{"mm": 1}], "place": {"name": "x,}", "id": number or "none"}}
    return json.dumps(value | ({"rare": 1} if number == DAYS - 1 else {}) | ({"most": number} if number > 20 else {}))


class Notices(unittest.TestCase):
    def query(self, sql, *parameters, target="/query", **members):
        status, text = db.post(json.dumps({"sql": sql, "parameters": parameters, **members}), target)
        self.assertEqual(status, 200, text)
        return json.loads(text)

    def test_a_field_that_no_row_has_is_named(self):
        for sql in ["SELECT * FROM 'days/' WHERE Sky = 'rain'", "SELECT sky AS Sky FROM 'days/' WHERE Sky != ''"]:
            self.assertRegex(self.query(sql)["notices"][0], "^no row examined has `Sky`, .*DESCRIBE")
        self.assertIn(r"no\u{1b}", self.query('SELECT "no\x1b[2J" FROM "days/"')["notices"][0])

    def test_numbers_that_are_ordered_as_text_are_named(self):
        for clauses in ["ORDER BY temp LIMIT 1", "WHERE temp > '70'", "GROUP BY temp ORDER BY temp"]:
            self.assertRegex(self.query(f"SELECT temp FROM 'days/' {clauses}")["notices"][0], "^`temp` is text.*CAST")
        self.assertRegex(self.query("SELECT max(temp) FROM 'days/'")["notices"][0], "^`temp` is text.*CAST")

    def test_right_queries_get_none(self):
        for sql in [
            "SELECT sum(rare), max(zip), max(CAST(temp AS REAL)), count(gap) FROM 'days/' WHERE wet AND 'a' IN tags",
            "SELECT sky FROM 'days/' WHERE temp = '1000'",
            "SELECT max(most > 1) + 1 FROM 'days/' HAVING max(lower(sky)) = 'rain' AND max(wet) = TRUE",
            "SELECT sky FROM 'days/' WHERE most IS NULL",
            "SELECT sky FROM 'days/' WHERE CAST(place.id AS TEXT) = 'other'",
            "SELECT most FROM 'days/' ORDER BY most LIMIT 3",
            "SELECT most FROM 'days/' LIMIT 1",
            "SELECT a FROM 'days/' WHERE _key = 'days/none'",
            "SELECT a FROM 'empty/'",
            "SELECT * FROM 'odd/'",
            "SELECT * FROM 'odd/1' WHERE _value LIKE 'p%'",
            "EXPLAIN SELECT a FROM 'days/'",
        ]:
            self.assertNotIn("notices", self.query(sql), sql)

    def test_the_command_line_prints_notices_on_stderr(self):
        code, out, errors = db.run("rangedb-cli", "--output", "json", "query", "SELECT max(Temp) AS t FROM 'days/'")
        self.assertEqual((code, out), (0, '{"t":null}\n'))
        self.assertRegex(errors, "(?m)^notice: no row examined has `Temp`")

    def test_describe_lists_fields_as_queries_write_them(self):
        result = self.query("describe $1;", "days/")
        types = {"temp": "number as text", '"Wind Speed"': "number", "sky": "text", "zip": "text", "wet": "boolean"}
        types |= {"gap": "null", "tags": "array", "hours": "array", "place": "object", "place.name": "text"}
        rows = [[*field, DAYS] for field in (types | {"place.id": "number or text"}).items()]
        self.assertEqual(result["rows"], [*rows, ["most", "number", DAYS - 21], ["rare", "number", 1]])
        self.assertEqual((result["columns"], result.get("notices")), (["field", "type", "rows"], None))
        self.assertEqual(
            self.query('DESCRIBE "odd/"')["rows"], [["_value", "number or text", 4], ["base64", "text", 1]]
        )
        self.assertEqual(self.query('DESCRIBE "empty/"')["rows"], [])
        for sql in ["DESCRIBE", "DESCRIBE days", "DESCRIBE 'days/' LIMIT 1", "EXPLAIN DESCRIBE 'days/'"]:
            self.assertEqual(db.post(json.dumps({"sql": sql}))[0], 400, sql)

    def test_describe_names_its_limits(self):
        db.load({f"wide/{n:04}": json.dumps({f"a{n}": 1, f"b{n}": 1}) for n in range(1100)})
        result = self.query("DESCRIBE 'wide/'")
        self.assertEqual((len(result["rows"]), result["statistics"]["rows_examined"]), (1000, 1000))
        self.assertRegex(" ".join(result["notices"]), "after row 1000.*left out")

    def test_a_cursor_is_returned_on_request_and_keeps_its_version(self):
        sql = "SELECT most FROM 'days/' ORDER BY most DESC LIMIT 2"
        self.assertNotIn("cursor", self.query(sql))
        self.assertIn("cursor", self.query(sql, cursor=None))
        first = self.query(sql, cursor="")
        second = self.query(sql, cursor=first["cursor"], target="/query?max_age_ms=5000")
        self.assertEqual((second["rows"], second["version"]), ([[297], [296]], first["version"]))
        for cursor, target in [("?", "/query"), (first["cursor"], f"/query?at={int(first['version']) - 1}")]:
            status, text = db.post(json.dumps({"sql": sql, "cursor": cursor}), target)
            self.assertEqual((status, json.loads(text)["field"]), (400, "cursor"))
        flag = re.search(r"--cursor=\S+", db.run("rangedb-cli", "query", sql, "--cursor=")[2])[0]
        self.assertEqual(db.cli("query", sql, flag).split(), ["most", "297", "296"])

    def test_a_cursor_takes_another_limit_and_outlives_its_version_on_request(self):
        db.load({f"links/{n}": str(n) for n in (1, 2, 4)})
        forms = [f"SELECT _value FROM 'links/' {it} LIMIT " for it in ("", "ORDER BY 1", "GROUP BY 1")]
        cursors = {sql: self.query(sql + "1", cursor="")["cursor"] for sql in forms}
        db.load({"links/3": "3"})
        for sql, cursor in cursors.items():
            self.assertEqual(self.query(sql + "2", cursor=cursor)["rows"], [[2], [4]])
        # A version stays readable until garbage is removed.
        db.cli("delete", "links/4")
        db.cli("admin", "reclaim", "links/", "--yes")
        for sql, cursor in cursors.items():
            self.assertIn("version_too_old", db.post(json.dumps({"sql": sql + "1", "cursor": cursor}))[1])
            self.assertEqual(db.cli("query", sql + "2", f"--cursor={cursor}", "--latest").split()[1:], ["2", "3"])

    def test_keys_after_a_key_stay_within_their_prefix(self):
        def listed(parameters):
            with build_opener(ProxyHandler({})).open(f"http://{db.http_address}/keys?prefix=odd/&{parameters}") as page:
                return json.load(page)

        keys = db.cli("range", "--prefix=odd/", "--keys-only").split()
        for after in ("", "days/1", "odd/", "odd/2", "z"):
            later = [it for it in keys if it > after]
            earlier = [it for it in reversed(keys) if not after or it < after]
            self.assertEqual(listed(f"after={after}&count")["count"], len(later))
            for options, expected in [([f"after={after}"], later), ([f"after={after}", "reverse"], earlier)]:
                self.assertEqual([it["key"] for it in listed("&".join(options))["entries"]], expected)
                flags = (f"--{it}" for it in options)
                self.assertEqual(db.cli("range", "--prefix=odd/", "--keys-only", *flags).split(), expected)


if __name__ == "__main__":
    with database() as db:
        db.load({f"days/{number:03}": day(number) for number in range(DAYS)})
        db.load({"odd/1": "plain", "odd/2": "7", "odd/3": '{"base64": "a", "base64": "b"}', "odd/4": "{}"})
        db.load({"odd/6": "{"})
        db.cli("put", "odd/5", "--value-file", "-", stdin=b"\xff")
        db.cli("admin", "ranges", "split", "--at", "days/150", "--wait")
        for field in ("temp", "most"):
            db.cli("admin", "indexes", "create", f"by-{field.lower()}", "--prefix", "days/", "--field", field, "--wait")
        is_passed = unittest.main(exit=False).result.wasSuccessful()
    raise SystemExit(not is_passed)
