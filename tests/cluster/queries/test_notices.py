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

    def test_each_mistake_gets_one_notice_with_and_without_indexes(self):
        for columns, rest, pattern in [
            ("*", "WHERE temp > 30", r"`temp` is used as number, .* number as text; .*CAST\(temp AS REAL\)"),
            ("*", "WHERE temp IN (1, 2)", "number as text"),
            ("sum(temp)", "", "number as text"),
            ("temp * 2", "LIMIT 1", "number as text"),
            ("max(temp)", "", "'9' is greater than '10'"),
            ("*", "ORDER BY temp DESC LIMIT 3", "'9' is greater"),
            ("temp, count(*)", "GROUP BY temp ORDER BY temp", "'9' is greater"),
            ("*", "WHERE temp > '30'", "'9' is greater"),
            ("*", "WHERE Sky = 'rain'", "`Sky` does not occur .* did you mean `sky`"),
            ("wind_speed", "", 'did you mean `"Wind Speed"`'),
            ("*", 'WHERE sky = "rain"', "single quotes: 'rain'"),
            ("*", 'WHERE _key = "days/001"', "single quotes: 'days/001'"),
            ("*", "WHERE tags = 'a'", "array with `value IN tags`"),
            ("*", "WHERE 'a' IN sky", "used as array"),
            ("hours.mm", "", r"hours\[0\].mm"),
            ("sky AS weather", "WHERE weather = 'rain'", "alias"),
            ("*", "WHERE most = '30'", "used as text, .* is number; .*without quotes"),
            ("*", "WHERE zip = 1067", "is text; .*single quotes"),
            ("*", "WHERE temp = 30", "number as text; .*single quotes"),
            ("*", "WHERE substr(zip, 1, 2) = 10", r"substr\(\) is used as number, but its type is text"),
            ("*", "WHERE '1067' = CAST(zip AS INT)", "CAST is used as text, but its type is number"),
            ("*", "WHERE length(zip) IN ('5')", "computed value is used as text"),
            ("*", "WHERE lower(sky) = length(zip)", "computed value is used as number"),
            ("*", "WHERE CASE WHEN wet THEN 1 END LIKE '1'", "computed value is used as text"),
            ("most + '1'", "", "constant or parameter is used as number"),
            ("sum(substr(zip, 1, 2))", "", "substr.* is used as number"),
            ("substr(zip, 1, 2) AS area", "GROUP BY area HAVING area = 1", "substr.* is used as number"),
            ("count(*)", "HAVING count(*) > '1'", "aggregate is used as text"),
            ("count(*)", "HAVING max(zip) = 1067", "`zip` is used as number"),
            ("sky", "WHERE place.id = 'other'", "`place.id` has mixed types .* number or text"),
            ("count(*) AS n", "GROUP BY n", "`n` does not occur .* alias"),
            ("*", "WHERE sky", "used as boolean"),
            ("*", "WHERE gap > 1", "is null$"),
            ("*", 'WHERE "no\x1b[2J" = 1', r"no\\u\{1b\}.*DESCRIBE"),
        ]:
            for no_index in (False, True):
                with self.subTest(columns=columns, rest=rest, no_index=no_index):
                    notices = self.query(f"SELECT {columns} FROM 'days/' {rest}", no_index=no_index).get("notices", [])
                    self.assertEqual(len(notices), 1, notices)
                    self.assertRegex(notices[0], pattern)
        statistics = self.query("SELECT * FROM 'days/' WHERE temp > 30")["statistics"]
        self.assertEqual((statistics["indexes"], statistics["rows_examined"]), (["by-temp"], 0))

    def test_right_queries_get_none(self):
        for sql in [
            "SELECT sum(rare), max(zip), max(CAST(temp AS REAL)), count(gap) FROM 'days/' WHERE wet AND 'a' IN tags",
            "SELECT sky FROM 'days/' WHERE temp = '1000'",
            "SELECT sum(most > 1) FROM 'days/' WHERE substr(zip, 1, 2) = '01' AND coalesce(most, 'none') = 30",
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

    def test_a_value_that_only_begins_like_json_is_named(self):
        tax = dict.fromkeys((5, 7, 9), float("nan"))
        db.load({f"orders/{n}": json.dumps({"total": 10, "tax": tax.get(n, 1)}) for n in range(10)})
        total, page = self.query("SELECT sum(total) FROM 'orders/'"), "SELECT total FROM 'orders/' LIMIT 3"
        self.assertEqual(total["rows"], [[70]])
        second = self.query(page, cursor=self.query(page, cursor="")["cursor"])
        for result in (total, second, self.query("DESCRIBE 'orders/'")):
            self.assertRegex("".join(result.get("notices", [])), "^the value of `orders/5` begins like JSON.*levels$")
        self.assertNotIn("notices", self.query("SELECT count(*) FROM 'orders/'"))
        invalid = ["{'a': 1}", '\ufeff {"a": 1', "[Infinity]", "{}{}", "[" * 101 + "]" * 101]
        values = {f"bad/{n}": value for n, value in enumerate([*invalid, "plain", "{}"])}
        db.load(values)
        for key, value in values.items():
            self.assertEqual(f"`{key}`" in self.query("SELECT a FROM $1", key)["notices"][0], value in invalid, value)
            self.assertNotIn("notices", self.query("SELECT _value FROM $1", key))

    def test_a_sample_stays_within_the_keys_of_its_query(self):
        self.assertIn("did you mean", self.query("SELECT Most FROM 'days/'")["notices"][0])
        self.assertNotIn("did you mean", self.query("SELECT Most FROM 'days/' WHERE _key < 'days/010'")["notices"][0])

    def test_the_command_line_prints_notices_on_stderr(self):
        code, out, errors = db.run("rangedb-cli", "--output", "json", "query", "SELECT max(temp) AS t FROM 'days/'")
        self.assertEqual((code, out), (0, '{"t":"9.75"}\n'))
        self.assertRegex(errors, "(?m)^notice: `temp` has numbers as text")

    def test_describe_lists_fields_as_queries_write_them(self):
        result = self.query("describe $1;", "days/")
        types = {"temp": "number as text", '"Wind Speed"': "number", "sky": "text", "zip": "text", "wet": "boolean"}
        types |= {"gap": "null", "tags": "array", "hours": "array", "place": "object", "place.name": "text"}
        rows = [[*field, DAYS] for field in (types | {"place.id": "number or text"}).items()]
        self.assertEqual(result["rows"], [*rows, ["most", "number", DAYS - 21], ["rare", "number", 1]])
        self.assertEqual((result["columns"], result.get("notices")), (["field", "type", "rows"], None))
        self.assertEqual(
            self.query('DESCRIBE "odd/"')["rows"], [["_value", "number or text", 3], ["base64", "text", 1]]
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
        db.cli("put", "odd/5", "--value-file", "-", stdin=b"\xff")
        db.cli("admin", "ranges", "split", "--at", "days/150", "--wait")
        for field in ("temp", "most", "Sky", "tags"):
            db.cli("admin", "indexes", "create", f"by-{field.lower()}", "--prefix", "days/", "--field", field, "--wait")
        is_passed = unittest.main(exit=False).result.wasSuccessful()
    raise SystemExit(not is_passed)
