"""Values that do not fit a query give an error, and the others the true result, with every plan and on every page."""

import json
import unittest
from typing import Any

from harness import Database, database

ROWS = 200
# The rows from this one on are in a second range.
SPLIT = 100
db: Database


def ask(sql: str, *parameters: object, **members: object) -> dict[str, Any]:
    return json.loads(db.post(json.dumps({"sql": sql, "parameters": parameters, **members}))[1])


def table(name: str, odd: dict[int, str], *indexes: str, usual: str = '{"shop": 1, "total": %d}') -> None:
    """Each row has its number as `total`, unless it is odd."""
    db.load({f"{name}/{n:03}": odd.get(n, usual % n) for n in range(ROWS)})
    db.cli("admin", "ranges", "split", "--at", f"{name}/{SPLIT}", "--wait")
    for fields in indexes:
        flags = (f"--field={it}" for it in fields.split("-"))
        db.cli("admin", "indexes", "create", f"{name}-{fields}", "--prefix", f"{name}/", *flags, "--wait")


class Mixed(unittest.TestCase):
    def gives(self, rows: list[list[object]], sql: str, *parameters: object) -> None:
        for no_index in (False, True):
            answer = ask(sql, *parameters, no_index=no_index)
            self.assertEqual(answer.get("rows"), rows, (sql, no_index, answer))

    def fails(self, pattern: str, sql: str, *parameters: object, **members: object) -> None:
        answers = [ask(sql, *parameters, no_index=no_index, **members) for no_index in (False, True)]
        self.assertRegex(answers[0].get("detail", ""), pattern, (sql, answers[0]))
        self.assertEqual(answers[0], answers[1], sql)

    def test_numbers_that_are_not_finite_are_null(self) -> None:
        taxes = {5: "NaN", 7: "Infinity", 150: "-Infinity"}
        table("nan", {n: f'{{"total": {n}, "tax": {tax}}}' for n, tax in taxes.items()}, "total")
        self.gives([[sum(range(ROWS)), 0]], "SELECT sum(total), count(tax) FROM 'nan/'")
        sql = "SELECT _value FROM 'nan/' WHERE total = 5"
        self.gives([[{"total": 5, "tax": None}]], sql)
        self.assertEqual(ask(sql)["statistics"]["rows_examined"], 1)

    def test_invalid_json_is_an_error_with_its_key_if_a_field_is_read(self) -> None:
        table("bad", {120: "{'total': 1}", 130: '{"total": 1', 10: "plain text"}, "total")
        for rest in ["", "WHERE total = 3", "WHERE total IS NULL", "ORDER BY total LIMIT 1", "GROUP BY total"]:
            self.fails("`bad/120`.* begins like JSON", f"SELECT total FROM 'bad/' {rest}")
        self.gives([[ROWS, ROWS]], "SELECT count(*), count(_value) FROM 'bad/'")
        self.gives([[3]], "SELECT total FROM 'bad/' WHERE total = 3 AND typeof(_value) != 'text'")

    def test_another_type_is_an_error_unless_the_query_tests_the_type(self) -> None:
        table("sale", {150: '{"shop": 2, "total": "250"}', 160: '{"shop": 3, "total": "n/a"}'}, "total", "shop-total")
        for rest in ["total > 195", "total = 1", "total IN (1, 2)", "shop = 2 AND total < 5"]:
            for order in ["", "LIMIT 100", "ORDER BY total LIMIT 1", "ORDER BY _key DESC LIMIT 100"]:
                self.fails("`sale/150`, `total` has the type text", f"SELECT _key FROM 'sale/' WHERE {rest} {order}")
        self.fails("`sale/150`.*CAST", "SELECT sum(total) FROM 'sale/'")
        self.fails("`sale/000`, `total` has the type number", "SELECT _key FROM 'sale/' WHERE total > $1", "100")
        self.fails("`sale/160`.*TRY_CAST", "SELECT sum(CAST(total AS REAL)) FROM 'sale/'")
        self.fails("TRY_CAST", "SELECT CAST('1,250' AS REAL) FROM 'sale/'")
        self.gives([[199]], "SELECT total FROM 'sale/' WHERE total > 198 AND shop = 1")
        self.gives([[199]], "SELECT total FROM 'sale/' WHERE total > 198 AND typeof(total) = 'number'")
        self.gives([["250"], [199]], "SELECT total FROM 'sale/' WHERE TRY_CAST(total AS REAL) > 198")

    def test_the_page_that_needs_a_wrong_row_fails(self) -> None:
        table("page", {150: '{"total": "150"}'}, "total")
        sql, cursor = "SELECT total FROM 'page/' WHERE total >= 146 LIMIT 2", ""
        for rows in ([[146], [147]], [[148], [149]]):
            answers = [ask(sql, cursor=cursor, no_index=no_index) for no_index in (False, True)]
            self.assertEqual([it.get("rows") for it in answers], [rows, rows], answers)
            cursor = answers[0]["cursor"]
        self.fails("`page/150`", sql, cursor=cursor)

    def test_a_scan_meets_the_wrong_row_that_a_walk_of_the_keys_leaves_out(self) -> None:
        table("last", {5: '{"total": "5"}'})
        sql = "SELECT total FROM 'last/' WHERE total > 1 ORDER BY _key DESC LIMIT 1"
        self.assertEqual(ask(sql).get("rows"), [[ROWS - 1]])
        self.assertIn("`last/005`", ask(sql, no_index=True).get("detail", ""))

    def test_numbers_are_not_sorted_with_numbers_as_text(self) -> None:
        # A walk of the second range meets only text that is no number.
        texts = {n: json.dumps({"shop": 1, "total": "!?"[n % 2]}) for n in range(SPLIT, ROWS)}
        table("sort", texts | {150: '{"shop": 1, "total": "-5"}'}, "total", "shop-total")
        for order in ["total", "total DESC", "shop, total"]:
            self.fails("`total` is a number in some rows", f"SELECT total FROM 'sort/' ORDER BY {order} LIMIT 1")
        for item in ["min(total)", "max(total)", "count(DISTINCT total)", "DISTINCT total"]:
            self.fails("`total` is a number in some rows", f"SELECT {item} FROM 'sort/'")
        self.gives([[-5]], "SELECT min(TRY_CAST(total AS REAL)) FROM 'sort/'")
        self.gives([[0]], "SELECT total FROM 'sort/' ORDER BY typeof(total), total LIMIT 1")

    def test_text_in_double_quotes_is_an_error_unless_a_row_has_that_field(self) -> None:
        table("name", {190: '{"name": "x", "Nick Name": "x"}'}, "n", usual='{"name": "Ann", "n": %d}')
        for rest in ['name = "Ann"', 'n = 1 AND name IN (name, "Ann")', 'lower(name) != lower("Ann") OR n = 1 LIMIT 1']:
            self.fails("single quotes: 'Ann'", f"SELECT n FROM 'name/' WHERE {rest}")
        for rest in ['n = 1 AND name = "Nick Name"', "name = Ann", 'n > "Ann"', 'name = _value."Ann"']:
            self.gives([], f"SELECT n FROM 'name/' WHERE {rest}")
        self.gives([], "SELECT n FROM 'none/' WHERE name = \"Ann\"")

    def test_decimals_add_up(self) -> None:
        table("cent", {1: '{"amount": 0.10}', 2: '{"amount": "0.20"}', 150: '{"amount": -0.30}'})
        self.gives([[0, 0]], "SELECT sum(CAST(amount AS DECIMAL)), avg(CAST(amount AS DECIMAL) * 3) FROM 'cent/'")

    def test_all_letters_have_a_case(self) -> None:
        db.load({"case/1": '{"name": "Émile Zola"}'})
        sql = "SELECT lower(name), upper('é') FROM 'case/' WHERE name ILIKE 'émile%'"
        self.gives([["émile zola", "É"]], sql)


if __name__ == "__main__":
    with database() as db:
        db.cli("admin", "config", "set", "range_merge_size", "0B")
        is_passed = unittest.main(exit=False).result.wasSuccessful()
    raise SystemExit(not is_passed)
