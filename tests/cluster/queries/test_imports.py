"""An import stores the true rows of a file, or refuses it before the first write and names the flag that decides."""

import base64
import contextlib
import csv
import io
import itertools
import json
import unittest
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import harness

stack = contextlib.ExitStack()
prefixes = (f"t{number}/" for number in itertools.count())
db: harness.Database


def setUpModule() -> None:
    global db
    unittest.addModuleCleanup(stack.close)
    db = stack.enter_context(harness.database())


def run_import(name: str, content: str | bytes, prefix: str, flags: str) -> tuple[int, str]:
    """Imports a file of this name, or a pipe for `-`. Returns the exit code and the messages."""
    data = content.encode() if isinstance(content, str) else content
    if name != "-":
        (db.folder / name).write_bytes(data)
        (db.folder / f"{name}.import-state").unlink(missing_ok=True)
    code, _, errors = db.run("rangedb-cli", "import", name, "--prefix", prefix, *flags.split(), stdin=data)
    return code, errors


def stored(prefix: str) -> dict[str, str]:
    entries = map(json.loads, db.cli("export", "--prefix", prefix).splitlines())
    return {it["key"].removeprefix(prefix): it["value"] for it in entries}


def rows(prefix: str) -> list[Any]:
    return [json.loads(value) for value in stored(prefix).values()]


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class ImportCase(unittest.TestCase):
    def imports(self, name: str, content: str | bytes, flags: str = "--infer-types", prefix: str = "") -> str:
        """Returns the prefix, which is a new one by default."""
        prefix = prefix or next(prefixes)
        code, errors = run_import(name, content, prefix, flags)
        self.assertEqual(code, 0, errors)
        return prefix

    def refuses(self, name: str, content: str, flags: str, remedy: str, prefix: str = "") -> None:
        prefix = prefix or next(prefixes)
        before = stored(prefix)
        code, errors = run_import(name, content, prefix, flags)
        self.assertEqual((code, stored(prefix)), (2, before), errors)
        self.assertIn(remedy, errors.splitlines()[-1])


class ReplacedRows(ImportCase):
    JANUARY = "item,sold\nlamp,1\nmug,2\ndesk,3\n"
    FEBRUARY = "item,sold\nlamp,40\nchair,50\n"

    def test_a_second_table_is_refused_appended_or_put_in_place_of_the_first(self) -> None:
        prefix = self.imports("january.csv", self.JANUARY)
        self.refuses("february.csv", self.FEBRUARY, "--infer-types", "--append", prefix)
        self.refuses("-", '{"sold": 7}', "--key-row-number", "--replace", prefix)
        self.imports("january.csv", self.JANUARY, prefix=prefix)
        db.cli("put", f"{prefix}7-notes", '{"sold": 0}')
        self.imports("february.csv", self.FEBRUARY, "--infer-types --append", prefix)
        self.assertEqual([row["sold"] for row in rows(prefix)], [1, 2, 3, 40, 50, 0])
        self.refuses("empty.csv", "item,sold\n", "--infer-types --replace", "with rows", prefix)
        self.imports("-", self.FEBRUARY, "--infer-types --replace", prefix)
        self.assertEqual([row["sold"] for row in rows(prefix)], [40, 50, 0])

    def test_a_shorter_table_leaves_no_rows_of_the_longer_one_unasked(self) -> None:
        prefix = self.imports("january.csv", self.JANUARY)
        self.refuses("mended.csv", self.JANUARY.removesuffix("desk,3\n"), "--infer-types", "--replace", prefix)

    def test_concurrent_imports_replace_no_rows_of_each_other(self) -> None:
        def run(file: int, prefix: str, flags: str) -> int:
            text = "file,line\n" + "".join(f"{file},{line}\n" for line in range(500))
            return run_import(f"part{file}.csv", text, prefix, f"--infer-types {flags}")[0]

        for flags, accepted in [("", 1), ("--append", 4)]:
            with self.subTest(flags), ThreadPoolExecutor(4) as pool:
                prefix = next(prefixes)
                codes = list(pool.map(run, range(4), [prefix] * 4, [flags] * 4))
                self.assertEqual(sorted(codes), [0] * accepted + [2] * (4 - accepted))
                expected = [(file, line) for file in range(4) if codes[file] == 0 for line in range(500)]
                self.assertEqual(sorted((row["file"], row["line"]) for row in rows(prefix)), expected)

    def test_rows_with_a_key_column_replace_others_only_on_request(self) -> None:
        flags = "--key-column item --infer-types"
        prefix = self.imports("january.csv", self.JANUARY, flags)
        self.imports("more.csv", "item,sold\nfan,4\n", flags, prefix)
        for more in ["", "--append"]:
            self.refuses("february.csv", self.FEBRUARY, f"{flags} {more}", "--replace", prefix)
        self.imports("february.csv", self.FEBRUARY, f"{flags} --replace", prefix)
        self.assertEqual([row["sold"] for row in rows(prefix)], [50, 3, 4, 40, 2])

    def test_a_repeated_value_of_a_key_column_is_refused(self) -> None:
        for name, text, flags in [
            ("a.csv", "id,n\na,1\nb,2\na,3\n", "--key-column id --row-as-json"),
            ("-", "id,n\na,1\nb,2\na,3\n", "--key-column id --value-column n"),
            ("-", '{"id":"a","n":1}\n{"id":"a","n":3}\n', "--key-column id --row-as-json"),
            ("a.csv", "id,n\na,1\na,1.0\n", "--key-column id --key-column n --type n=number"),
        ]:
            with self.subTest(text, flags=flags):
                self.refuses(name, text, flags, "--replace")

    def test_an_interrupted_append_continues_with_its_numbers(self) -> None:
        prefix = self.imports("january.csv", self.JANUARY)
        db.cli("put", f"{prefix}0000000004", '{"item":"lamp","sold":40}')
        (db.folder / "state.json").write_text('{"records":0,"rows_before":3}')
        self.imports("-", self.FEBRUARY, "--infer-types --append --resume-file state.json", prefix)
        self.assertEqual([row["sold"] for row in rows(prefix)], [1, 2, 3, 40, 50])

    def test_keys_and_values_replace_stored_and_earlier_ones(self) -> None:
        prefix = self.imports("a.csv", "key,value\na,1\n", "")
        self.imports("a.csv", "key,value\na,2\na,3\n", "", prefix)
        self.assertEqual(stored(prefix), {"a": "3"})


class Rows(ImportCase):
    def test_a_table_with_two_readings_needs_the_flag_that_decides(self) -> None:
        for text, remedy, count in [
            ("guest\nCurie, Marie\nNoether, Emmy\nMeitner, Lise\n", "--separator tab", 3),
            ("Eva,28,Oslo\nTom,52,Lima\nJo,33,Bern\n", "--header no", 3),
            ("Eva,Oslo\nTom,Lima\n", "--header no", 2),
            ("id,item,sold\n1,lamp,10\n2,mug,20\n3,de", "--allow-incomplete", 3),
            ("company,stations\nShell,20\nAral,30\nTotal,11\n", "--extra-rows keep", 3),
            ("item,sold\nlamp,1\n# counted by Eva, in May\n", "--extra-rows skip", 1),
        ]:
            for name in ["a.csv", "-"]:
                with self.subTest(text, name=name):
                    self.refuses(name, text, "--infer-types", remedy)
                    self.assertEqual(len(rows(self.imports(name, text, f"--infer-types {remedy}"))), count)

    def test_what_surrounds_the_rows_needs_no_flag(self) -> None:
        clean = [{"item": "lamp", "weight": 5}, {"item": "desk", "weight": 40}]
        for text in [
            "item,weight\nlamp,5\ndesk,40\nTotal,45\n",
            "Our stock\nitem,weight\nlamp,5\n\n,\ndesk,40",
            "item,weight\n,kg\nlamp,5\ndesk,40\n",
            "item,weight\n lamp ,5 kg\ndesk,40 kg\n",
        ]:
            with self.subTest(text):
                self.assertEqual(rows(self.imports("a.csv", text)), clean)
        self.assertEqual(rows(self.imports("a.csv", "a,b\n1,2\n3\n")), [{"a": 1, "b": 2}, {"a": 3, "b": None}])

    def test_a_quoted_line_break_in_tsv_stays_in_its_cell(self) -> None:
        text = 'item\tplace\tqty\tprice\r\nlamp\t"row 4\ntop"\t3\t12\r\nmug\trow 1\t9\t2\r\n'
        for flags in ["--infer-types", "--infer-types --format tsv"]:
            found = rows(self.imports("a.tsv", text, flags))
            self.assertEqual([(row["place"], row["price"]) for row in found], [("row 4\ntop", 12), ("row 1", 2)])

    def test_a_late_line_with_two_readings_precedes_the_first_write(self) -> None:
        text = "key\tvalue\n" + "".join(f"k{it}\t{'v' * 1000}\n" for it in range(1200))
        self.refuses("a.tsv", text + "z\tC:\\temp\n", "", "--escapes")

    def test_a_header_of_keys_and_values_is_not_stored(self) -> None:
        self.refuses("a.csv", "item,sold\nlamp,1\nmug,2\n", "", "--header yes")


class Types(ImportCase):
    def column(self, text: str, flags: str = "--infer-types") -> list[Any]:
        return [row["x"] for row in rows(self.imports("a.csv", text, flags))]

    def test_two_spellings_of_one_number_stay_text(self) -> None:
        self.assertEqual(self.column("n,x\na,1.2\nb,1.20\n"), ["1.2", "1.20"])
        self.assertEqual(self.column("n,x\na,2.50\nb,3\nc,2.50\n"), [2.5, 3, 2.5])

    def test_an_infinite_number_becomes_null_only_on_request(self) -> None:
        text = "n,x\na,1\nb,inf\nc,2\n"
        self.refuses("a.csv", text, "--infer-types", "x=number")
        self.assertEqual(self.column(text, "--type x=number"), [1, None, 2])

    def test_the_separator_decides_about_a_point(self) -> None:
        self.assertEqual(self.column("n,x\na,126.329\nb,218.095\n"), [126.329, 218.095])
        for separator in ";\t":
            text = "n;x\na;126.329\nb;218.095\n".replace(";", separator)
            self.refuses("a.csv", text, "--infer-types", "x=decimal-comma")
            self.assertEqual(self.column(text, "--type x=decimal-comma"), [126329, 218095])

    def test_rows_get_their_types_by_default(self) -> None:
        text = "id,x\na,9\nb,250\nc,1000\n"
        for name, flags in itertools.product(["a.csv", "-"], ["--key-column id --row-as-json", "--key-row-number"]):
            prefix = self.imports(name, text, flags)
            self.assertEqual(db.cli("query", f"SELECT max(x) m FROM '{prefix}'", "--output", "json"), '{"m":1000}\n')
        self.assertEqual(self.column(text, "--type *=text"), ["9", "250", "1000"])

    def test_an_export_keeps_its_json_with_the_flags_of_a_table(self) -> None:
        source = self.imports("a.csv", "item,sold\nlamp,1\nmug,2\n")
        for kind, flags in itertools.product(["csv", "tsv", "json"], ["--infer-types", "--row-as-json"]):
            with self.subTest(kind, flags=flags):
                prefix = self.imports("-", db.cli("export", "--prefix", source, "--format", kind), flags)
                self.assertEqual(stored(prefix + source), stored(source))

    def test_a_replacement_character_is_text_in_any_encoding(self) -> None:
        self.assertEqual(stored(self.imports("a.csv", "key,value\na,\ufffd\n".encode("utf-16"), "")), {"a": "\ufffd"})


class Producers(ImportCase):
    def test_the_copy_of_postgresql_keeps_its_values(self) -> None:
        lines = "1\ttwo\\nlines in E:\\\\mail\t\\N\n2\t\\N\t7\n3\t\t8\n"
        expected = [[1, "two\nlines in E:\\mail", None], [2, None, 7], [3, "", 8]]
        for text, flags in [("id\tnote\tdays\n" + lines, ""), (lines + "\\.\n", "--header no")]:
            found = rows(self.imports("a.tsv", text, f"--infer-types {flags}"))
            self.assertEqual([list(row.values()) for row in found], expected)

    def test_a_field_named_flags_does_not_mean_base64(self) -> None:
        values = {"cache": "true", "level": "warn", "port": "9090"}
        objects = [{"key": key, "value": value, "flags": 0} for key, value in values.items()]
        for text in ["\n".join(map(json.dumps, objects)), json.dumps(objects)]:
            for flags in ["", "--format json"]:
                self.assertEqual(stored(self.imports("-", text, flags)), values)

    def test_consul_is_decoded_unless_a_flag_says_otherwise(self) -> None:
        objects = [{"key": "a", "flags": 0, "value": encoded("on")}, {"key": "b", "flags": 0, "value": ""}]
        self.assertEqual(stored(self.imports("-", json.dumps(objects), "")), {"a": "on", "b": ""})
        self.assertEqual(stored(self.imports("-", json.dumps(objects), "--format json"))["a"], encoded("on"))
        self.refuses("-", "\n".join(map(json.dumps, objects)), "", "--format consul")
        objects[1]["flags"] = 42
        self.refuses("-", json.dumps(objects), "", "--drop-flags")
        self.assertEqual(len(stored(self.imports("-", json.dumps(objects), "--drop-flags"))), 2)

    def test_what_a_dump_of_etcd_loses_needs_a_flag(self) -> None:
        first, second = ({"key": encoded(key), "value": encoded("v")} for key in "ab")
        for response, flag in [
            ({"kvs": [first, {**second, "lease": 7587}], "count": 2}, "--drop-leases"),
            ({"kvs": [first, second], "more": True, "count": 9}, "--allow-incomplete"),
            ({"kvs": [{"key": first["key"]}, {"key": second["key"]}], "count": 2}, "--allow-incomplete"),
        ]:
            for name in ["etcd.json", "-"]:
                with self.subTest(flag, name=name):
                    self.refuses(name, json.dumps(response), "", flag)
                    self.assertEqual(list(stored(self.imports(name, json.dumps(response), flag))), ["a", "b"])


class Spreadsheets(ImportCase):
    def result(self, texts: list[str], kind: str) -> str:
        prefix = next(prefixes)
        db.load({f"{prefix}{at}": {"id": at, "x": text} for at, text in enumerate(texts)})
        return db.cli("query", f"SELECT id, x FROM '{prefix}'", "--format", kind)

    def test_numbers_in_a_result_are_no_formulas(self) -> None:
        self.assertEqual(self.result(["+49301234", "-5"], "csv"), "id,x\n0,+49301234\n1,-5\n")

    def test_an_import_restores_the_other_cells_of_a_result(self) -> None:
        texts = ["+49301234", "-5", "=1+1", "'=1+1", "@all;'x;-y", "+49 30 1234", "a\n=b\\", "\x1b\\x1b"]
        for kind, separator in [("csv", ","), ("tsv", "\t")]:
            text = self.result(texts, kind)
            cells = [row[1] for row in csv.reader(io.StringIO(text, newline=""), delimiter=separator)]
            self.assertEqual([it for it in cells if it.startswith(tuple("=+-@"))], texts[:2])
            self.assertEqual(rows(self.imports("-", text)), [{"id": at, "x": it} for at, it in enumerate(texts)])

    def test_an_apostrophe_of_another_program_stays(self) -> None:
        self.assertEqual(rows(self.imports("a.csv", "id,x\n1,'=1\n")), [{"id": 1, "x": "'=1"}])

    def test_an_export_begins_no_formula_unless_asked(self) -> None:
        prefix, values = next(prefixes), {"a": "x;=1+1", "b": "-5"}
        db.load({prefix + key: value for key, value in values.items()})
        export = ["export", "--prefix", prefix, "--format", "tsv"]
        text = db.cli(*export)
        self.assertEqual(text, f"{prefix}a\tx;\\x3d1+1\n{prefix}b\t-5\n")
        self.assertEqual(stored(self.imports("-", text, "") + prefix), values)
        self.assertEqual(db.cli(*export, "--escape-formulas"), text)
        self.assertEqual(db.cli(*export, "--escape-formulas=no"), db.cli("range", "--prefix", prefix))


if __name__ == "__main__":
    unittest.main()
