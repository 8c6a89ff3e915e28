"""The Rust programs of the manual compile and run. `test_terminal.py` runs that of the README."""

from pathlib import Path

import guide
from database import Database, run
from documents import MANUAL, blocks, read
from launcher import Launcher, Process, wait_until


def wait_for_output(process: Process, text: str) -> None:
    wait_until(f"'{text}' is printed", lambda: process.check_alive() and text in process.log.read_text())


def test_the_guide(rust: Path, database: Database) -> None:
    guide.check_results(database, database.run(rust / "guide", database.grpc))


def test_the_fixture_gives_each_test_its_own_database(rust: Path, tmp_path: Path) -> None:
    assert run(rust / "fixture", cwd=tmp_path) == "false\nfalse\n"


def test_the_readme_shows_the_program_that_it_runs() -> None:
    _comment, code = read("client/rust/examples/stock.rs").split("\n\n", 1)
    assert blocks(read("README.md"), "rust,no_run") == [code]


def test_every_example_is_run() -> None:
    tested = {"bank", "booking", "cache_beside_database", "config_reload", "jobs", "leader_election", "stock"}
    assert {it.stem for it in (MANUAL / "client/rust/examples").glob("*.rs")} <= tested


def test_the_examples_that_end(rust: Path, database: Database) -> None:
    database.run(rust / "bank", database.grpc, "alice", "bob", "10")
    assert database.values("balance/") == {"balance/alice": "90", "balance/bob": "110"}
    assert database.run(rust / "booking", database.grpc, "opera", "20", "4") == "sold 20\n"
    database.run(rust / "jobs", database.grpc, "add", "sweep")
    assert "doing: sweep\n" in database.run(rust / "jobs", database.grpc, "work")
    assert not database.values("jobs/")


def test_the_examples_that_wait(rust: Path, database: Database, launcher: Launcher) -> None:
    settings = launcher.launch("settings", rust / "config_reload", database.grpc)
    leader = launcher.launch("leader", rust / "leader_election", database.grpc, "alice", "10")
    database.put("config/colour", "blue")
    wait_for_output(settings, "blue")
    wait_for_output(leader, "alice has finished a task")
    assert "election/results/alice" in database.values()

    show = (rust / "cache_beside_database", database.grpc, "show", "7")
    database.put("products/7", "teapot")
    assert [database.run(*show), database.run(*show)] == ["<h1>teapot</h1>\n", "<h1>teapot</h1> (from the cache)\n"]
    cache = launcher.launch("cache", rust / "cache_beside_database", database.grpc, "invalidate")
    database.put("products/7", "kettle")
    wait_until("the page is renewed", lambda: cache.check_alive() and "kettle" in database.run(*show))
