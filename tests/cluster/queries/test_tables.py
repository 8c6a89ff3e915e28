"""Tables on the command line: the types and keys of an import, results as CSV and TSV, and queries of several lines."""

import contextlib
import csv
import gzip
import io
import json
import subprocess
import unittest

import harness

stack = contextlib.ExitStack()


def setUpModule():
    global db
    unittest.addModuleCleanup(stack.close)
    db = stack.enter_context(harness.database())
    db.load({f"n/{number}": {"a": number, "range": "x;\ny"} for number in (1, 2, 3)})


def run_import(text, flags):
    return db.run("rangedb-cli", "import", "-", *flags.split(), stdin=text.encode())


def preview(text, flags):
    """Returns the first keys, their values, and the messages."""
    code, out, errors = run_import(text, f"--dry-run {flags}")
    assert code == 0, errors
    keys, values = zip(*(line.split("\t") for line in out.splitlines()), strict=True)
    return list(keys), list(values), errors


class Types(unittest.TestCase):
    def test_a_column_gets_the_type_of_all_its_cells(self):
        for cells, expected, message in [
            ("1|-2.50|+.5|1E-3|\u22127| 8 |", "1 -2.50 0.5 1E-3 -7 8 null", "x=number"),
            ("0.12345678901234567890123|9007199254740992", "0.12345678901234567890123 9007199254740992", "x=number"),
            ("1,234.5|1,000", "1234.5 1000", "x=number"),
            ("1.234,5|1,000|-0,5", "1234.5 1.000 -0.5", "x=decimal-comma"),
            ("TRUE|false|", "true false null", "x=boolean"),
            ("|NULL", "null null", "x=null"),
            ("1|NA", "1 null", "line 3: `NA` in `x` is read as null"),
            ("DE|NA|", '"DE" "NA" null', "x=text"),
            ("10115|01067", '"10115" "01067"', "line 3: `01067` in `x` may be an id"),
            ("1|9007199254740993", '"1" "9007199254740993"', "may be an id"),
            ("+49301234", '"+49301234"', "may be an id"),
            ("1|2|3a|4b", '"1" "2" "3a" "4b"', "line 4: `3a` in `x` is no number"),
            ("1|1e999", '"1" "1e999"', "is no number"),
        ]:
            text = "n;x\n" + "".join(f"1;{cell}\n" for cell in cells.split("|"))
            _, values, errors = preview(text, "--infer-types")
            self.assertEqual(values, [f'{{"n":1,"x":{it}}}' for it in expected.split()])
            self.assertIn(message, errors)

    def test_other_columns_and_flags_decide_what_a_column_leaves_open(self):
        for text, flags, expected in [
            ("a,b\n1.234,2", "--infer-types", {"a": 1.234, "b": 2}),
            ("a;b\n1.234;2.5", "--infer-types", {"a": 1.234, "b": 2.5}),
            ("a;b\n1,234;2,5", "--infer-types", {"a": 1.234, "b": 2.5}),
            ("a;b\n1,234;2", "--infer-types --type A=number --type 2=text", {"a": 1234, "b": "2"}),
            ("a;b\n1.234;", "--type a=decimal-comma", {"a": 1234, "b": None}),
            ("a,b\n007,Yes", "--type a=number --type b=boolean", {"a": 7, "b": True}),
        ]:
            self.assertEqual(json.loads(preview(text, flags)[1][0]), expected)

    def test_a_doubtful_or_bad_table_is_refused_before_its_first_write(self):
        for text, flags, cause in [
            ('a,b\n1,2\n"1,234",2', "", "line 3: `1,234` in `a` is ambiguous; give --type 'a=number'"),
            ("a;b\n1.234;2", "", "is ambiguous"),
            ("a;b\n1.5;2\n1,5;2", "", "has a decimal comma, and other cells have a point"),
            ("a,b\n1,2\n2,2\n3kg,2", "", "line 4: `3kg` in `a` is no number"),
            ('a,b\n"1,2",2.5', "", "is ambiguous"),
            ("a,b\n192.168.100.200,2", "", "is ambiguous"),
            ("a,b\n1,2\n1,2\n\x1bx,2", "--type a=number", r"line 4: `\x1bx` is not a number"),
            ("a,b\n1,2\n1,2,3", "", "line 3: the row has 3 cells"),
            ("a,b\n1,2\n,2", "--key-column a", "line 3: "),
            ("a,b\n1,2", "--type c=number", "no column `c`"),
            ("a,b\n1,2", "--type a=date", "text, number, decimal-comma and boolean"),
            ("a,b\n1,2", "--key-column a,b", "repeat the flag"),
            ("1,2\n3,4", "", "needs a header"),
            ('{"a": 1}', "", "only to CSV and TSV"),
        ]:
            code, _, errors = run_import(text, f"--prefix bad/ --infer-types {flags}")
            self.assertTrue(code == 2 and cause in errors, (text, errors))
        self.assertEqual(db.cli("range", "--prefix", "bad/"), "")

    def test_the_last_row_of_a_large_file_or_pipe_counts(self):
        data = gzip.compress(("a,b\n" + f"1,{'x' * 1000}\n" * 1200 + "01,y\n").encode())
        (db.folder / "late.csv.gz").write_bytes(data)
        db.cli("import", "late.csv.gz", "--prefix", "late/", "--infer-types")
        self.assertEqual(json.loads(db.cli("get", "late/0000000001"))["a"], "1")
        verify = "import - --prefix late/ --infer-types --verify --output json"
        self.assertEqual(json.loads(db.cli(*verify.split(), stdin=data))["records"], 1201)


class NothingIsLost(unittest.TestCase):
    def store(self, text, prefix, flags=""):
        """Returns the summary as JSON, and the messages."""
        code, out, errors = run_import(text, f"--prefix {prefix} --key-row-number --output json {flags}")
        self.assertEqual(code, 0, errors)
        return json.loads(out), errors

    def ask(self, sql):
        """Returns the only cell of the result, and the messages."""
        code, out, errors = db.run("rangedb-cli", "query", sql, "--format", "tsv")
        self.assertEqual(code, 0, errors)
        return out.splitlines()[1], errors

    def test_a_header_with_an_empty_last_name_keeps_all_rows(self):
        for flags in ["", "--header yes", "--skip-lines 0"]:
            with self.subTest(flags):
                _, values, _ = preview("name,qty,\nAnn,3,paid\nBob,4,late\nCy,5,paid", f"--infer-types {flags}")
                self.assertEqual((len(values), values[0]), (3, '{"name":"Ann","qty":3,"column_3":"paid"}'))

    def test_an_ordinary_header_gets_no_warning(self):
        for text in ["name,town\nAnn,Ulm\nBob,Bonn", "land,2020,2021\nDE,1,2\nFR,3,4"]:
            self.assertNotIn("--header", preview(text, "--infer-types")[2])

    def test_files_with_different_types_need_a_cast(self):
        self.store("name,sold\na,5\nb,6", "sold/1/", "--infer-types")
        self.store("name,sold\nc,70\nd,some", "sold/2/", "--infer-types")
        self.assertIn("`sold` has the type text", db.run("rangedb-cli", "query", "SELECT sum(sold) FROM 'sold/'")[2])
        total, errors = self.ask("SELECT sum(CAST(nullif(sold, 'some') AS REAL)) FROM 'sold/'")
        self.assertEqual((total, "notice" in errors), ("81", False))

    def test_decimal_commas_are_summed(self):
        self.store("n;price\na;1,50\nb;2,75", "price/", "--infer-types")
        self.assertEqual(self.ask("SELECT sum(price) FROM 'price/'")[0], "4.25")

    def test_irregular_tables_are_imported_and_counted(self):
        names = ["records", "title_lines", "header_rows", "empty_rows", "short_rows"]
        cases = [
            ("a,b,a\n1,2,3", "", [1, 0, 1, 0, 0], "stored as `a_2`"),
            ("a,b\n1\n2,3", "", [2, 0, 1, 0, 1], "1 short row filled with null"),
            ("1,2\n3,4", "--header no", [2, 0, 0, 0, 0], "column_2=number"),
            (",\n,\n", "", [0, 0, 0, 2, 0], "not imported: 2 empty rows"),
            ("Sales\na,b\n1,2\n,\n3,4", "", [2, 1, 1, 1, 0], "1 title line, 1 header (`a`, `b`), 1 empty row"),
        ]
        for number, (text, flags, counts, message) in enumerate(cases):
            with self.subTest(text):
                summary, errors = self.store(text, f"irregular/{number}/", flags)
                self.assertEqual([summary.get(name) for name in names], counts)
                self.assertIn(message, errors)


class Keys(unittest.TestCase):
    def test_keys_come_from_columns_or_numbers_of_rows(self):
        both = "--key-column a --key-column b"
        for text, flags, expected in [
            ("a,b\n7,key\n\n7,y", "--infer-types", "0000000001 0000000002"),
            ("key,b\n7,x", "--infer-types", "7"),
            ("key,b\n7,x", "--key-row-number", "0000000001"),
            ("a,b\n9,x\n10,", f"{both} --infer-types", "0000000009/x 0000000010/"),
            ("a,b,c\nx/y,z,1\nx,y/z,2\nx%2Fy,z,3", f"{both} --value-column c", "x%2Fy/z x/y/z x%252Fy/z"),
            ('{"a": "9", "b": 9}', f"{both} --row-as-json", "9/0000000009"),
            ('[{"a": 1}, {"a": 1}]', "--key-row-number", "0000000001 0000000002"),
            ("k\tv", "--format tsv", "k"),
        ]:
            self.assertEqual(preview(text, f"--prefix p/ {flags}")[0], [f"p/{key}" for key in expected.split()])
        self.assertEqual(run_import("k\tv", "--prefix _/ --dry-run")[0], 2)

    def test_an_object_is_a_value(self):
        self.assertEqual(preview('{"key": "k", "value": {"a": [1.10, " "]}}', "")[1], ['{"a":[1.10," "]}'])

    def test_replaced_records_are_reported_also_after_a_resumption(self):
        text = "key,value\na,1\nb,2\na,3\nc,4\nb,5\na,6\n"
        flags = "--prefix twice/ --resume-file twice --output json"
        self.assertEqual(run_import(text.replace("c,4", "c"), flags)[0], 2)
        _, out, errors = run_import(text, flags)
        self.assertEqual([json.loads(out)[it] for it in ("resumed_at", "repeated_keys", "replaced_records")], [3, 2, 3])
        self.assertIn("2 keys occur more than once, which leaves 3 of 6 records", errors)


class Results(unittest.TestCase):
    def test_no_text_is_a_formula_and_numbers_stay_numbers(self):
        cases = [
            (-1.5, "-1.5", "-1.5"),
            (None, "", ""),
            ([1, -2], "[1,-2]", "[1,-2]"),
            ('é,"b"\r\n\\', 'é,"b"\r\n\\', r'é,"b"\r\n\\'),
            ("-1+1", "'-1+1", "'-1+1"),
            (' "=A1"', '\' "=A1"', '\' "=A1"'),
            ("a;=A1,@b\n+c", "a;'=A1,@b\n'+c", r"a;'=A1,'@b\n+c"),
            ("\x1b[2J\r", r"\x1b[2J\r", r"\x1b[2J\r"),
        ]
        db.load({f"cells/{at}": {"=a": case[0]} for at, case in enumerate(cases)})
        sql = 'SELECT "=a" AS "=b" FROM "cells/"'
        rows = csv.reader(io.StringIO(db.cli("query", sql, "--format", "csv"), newline=""))
        self.assertEqual([row[0] for row in rows], ["'=b", *(case[1] for case in cases)])
        lines = db.cli("query", sql, "--format", "tsv").splitlines()
        self.assertEqual([line.split("\t")[0] for line in lines], ["'=b", *(case[2] for case in cases)])

    def test_an_empty_result_has_its_header(self):
        self.assertEqual(db.cli("query", "SELECT a, b FROM 'none/'", "--format", "tsv"), "a\tb\n")
        self.assertIn("--format csv", db.run("rangedb-cli", "query", "SELECT", "--output", "csv")[2])


def run_script(text, *flags):
    (db.folder / "script").write_text(text)
    return db.run("rangedb-cli", "shell", "script", "--output", "json", *flags)


class Shell(unittest.TestCase):
    def test_a_query_continues_over_lines(self):
        for query in [
            "SELECT a\nFROM 'n/'\n\nWHERE a = 2;",
            "-- one row\nselect a from 'n/'\n-- it's this\nwhere a > 1\nlimit 1",
            "SELECT a FROM 'n/' \\\nWHERE a = $1; --param-json 2",
            "SELECT\na -- it's a;\n/* ;\n*/ FROM 'n/' WHERE\n  range = 'x;\ny' AND a = 2\n;",
            "SELECT a FROM 'n/' WHERE a IN (2\n, 7)",
            "SELECT a FROM 'n/' WHERE a = 2",
        ]:
            code, out, errors = run_script(f"{query}\n{query}\n--timeout 60s GET none\n{query}")
            self.assertEqual((code, out), (0, '{"a":2}\n' * 3), errors)
            self.assertIn(f"line {2 * len(query.splitlines()) + 1}: not found", errors)
        self.assertRegex(run_script("EXPLAIN\nSELECT a\nFROM 'n/';\nDESCRIBE\n'n/';")[1], '(?s)"scan".*"range"')

    def test_an_unfinished_query_does_not_hide_the_start_of_a_transaction(self):
        for begin in ["BEGIN", "  BEGIN"]:
            code, _, errors = run_script(f"SELECT a,\n{begin}\nPUT hidden 1\nROLLBACK", "--keep-going")
            self.assertEqual((code, db.cli("range", "--prefix", "hidden")), (2, ""), errors)

    def test_an_endless_query_is_refused(self):
        code, _, errors = run_script("SELECT a\nFROM 'n/'\n" + f"{'x' * 100}\n" * 10_000)
        self.assertTrue(code == 2 and "64 KiB" in errors, errors)

    def test_an_open_pipe_gets_the_answer_to_a_whole_line(self):
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        command = ["timeout", "60", "rangedb-cli", "shell", "--output", "json"]
        with subprocess.Popen(command, env=db.environment, bufsize=0, **pipes) as shell:
            for query in [b"SELECT a FROM 'n/1'\n", b"SELECT a\nFROM 'n/1';\n"]:
                shell.stdin.write(query)
                self.assertEqual(shell.stdout.readline(), b'{"a":1}\n')
            shell.communicate()


if __name__ == "__main__":
    unittest.main()
