"""The Python programs of the manual. `tests/ecosystem/python/test_recipes.py` judges the recipes."""

import sys
from pathlib import Path

import guide
from database import Database, run
from documents import MANUAL, blocks, read


def run_script(database: Database, source: str) -> str:
    script = database.folder / "script.py"
    script.write_text(database.with_addresses(source), encoding="utf-8")
    return database.run(sys.executable, script)


def test_the_guide(database: Database) -> None:
    guide.check_results(database, run_script(database, "\n".join(guide.examples("python"))))


def test_the_readme(database: Database) -> None:
    printed = "".join(run_script(database, it) for it in blocks(read("client/python/README.md"), "python"))
    assert printed.startswith("sold\n") and "orders/1 250\n" in printed and "nodes {" in printed
    assert {"stock/apples": "2", "reports/today": "done", "archive/visits": "10"}.items() <= database.values().items()


def test_the_example(database: Database) -> None:
    # `tests/ecosystem/python/test_ledger.py` runs the ledger.
    example, *others = sorted((MANUAL / "client/python/examples").glob("*.py"))
    assert {it.name for it in others} <= {"ledger.py"}
    assert database.run(sys.executable, example, database.grpc).startswith("400 of 400")


def test_the_fixture(tmp_path: Path) -> None:
    [source] = blocks(read("docs/develop/testing.md"), "python")
    (tmp_path / "test_fixture.py").write_text(source)
    assert "1 passed" in run(sys.executable, "-m", "pytest", "test_fixture.py", cwd=tmp_path)
