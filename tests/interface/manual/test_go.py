"""The Go programs of the manual compile, and run."""

import re
import shutil
from pathlib import Path

import guide
from database import CLIENTS, Database, run
from documents import blocks, read

# The guide's examples are the body of a function, and leave the imports to the reader.
GUIDE = """package main

import ("context"; "errors"; "fmt"; "log"; "time"; "rangedb")

func main() {
    if err := run(context.Background()); err != nil { log.Fatal(err) }
}

func run(ctx context.Context) error {
    EXAMPLES
    return nil
}
"""


def write_module(folder: Path, file: str, source: str) -> Path:
    """It has the requirements of the client, so nothing is fetched."""
    module, client = folder / "program", CLIENTS / "client/go"
    module.mkdir()
    shutil.copy(client / "go.sum", module)
    manifest = re.sub(r"^module .*", "module program", (client / "go.mod").read_text())
    (module / "go.mod").write_text(f"{manifest}\nrequire rangedb v0.0.0\nreplace rangedb => {client}\n")
    (module / file).write_text(source, encoding="utf-8")
    return module


def run_program(database: Database, source: str) -> str:
    return database.run("go", "-C", write_module(database.folder, "main.go", source), "run", ".")


def test_the_guide(database: Database) -> None:
    first, *later = guide.examples("go")
    source = GUIDE.replace("EXAMPLES", "\n".join([first, *(f"{{\n{it}}}" for it in later)]))
    guide.check_results(database, run_program(database, database.with_addresses(source)))


def test_the_readme(database: Database) -> None:
    [source] = blocks(read("client/go/README.md"), "go")
    assert run_program(database, source) == "2 left\n"
    assert database.values() == {"stock/apples": "2"}


def test_the_fixture(tmp_path: Path) -> None:
    [source] = blocks(read("docs/develop/testing.md"), "go")
    assert run("go", "test", "-count=1", cwd=write_module(tmp_path, "fixture_test.go", source)).startswith("PASS")
