"""Runs the tests of `tests/interface/manual` on a manual, with the clients of a tree."""

import functools
import os
import shutil
import sys
from pathlib import Path
from typing import NamedTuple

from documents import REPOSITORY, blocks
from release import new_folder, run

# SIGINT lets the tests stop the processes that they have started.
TIME_LIMIT = ("timeout", "--foreground", "--signal=INT", "--kill-after=60", "1200")


class Suite(NamedTuple):
    file: str
    # The languages of the blocks that it runs, and their pages. Other files count as a whole.
    languages: str
    sources: tuple[str, ...]

    def code(self, manual: Path) -> list[str]:
        found = []
        for file in (it for pattern in self.sources for it in sorted(manual.glob(pattern))):
            text = file.read_text(encoding="utf-8")
            found += blocks(text, self.languages) if file.suffix == ".md" else [text]
        return found


GUIDE = "docs/develop/*.md"
SUITES = {
    "terminal": Suite(
        "interface/manual/test_terminal.py",
        "console",
        ("README.md", "docs/start/tutorial.md", "client/rust/examples/stock.rs"),
    ),
    "rest": Suite("interface/manual/test_rest.py", "console", ("docs/reference/rest.md", "docs/develop/counters.md")),
    "python": Suite(
        "interface/manual/test_python.py", "python", (GUIDE, "client/python/README.md", "client/python/examples/*.py")
    ),
    "typescript": Suite(
        "interface/manual/test_typescript.py", "typescript|ts|js", (GUIDE, "client/typescript/README.md")
    ),
    "rust": Suite(
        "interface/manual/test_rust.py", "rust|rust,no_run", (GUIDE, "README.md", "client/rust/examples/*.rs")
    ),
    "go": Suite("interface/manual/test_go.py", "go", (GUIDE, "client/go/README.md")),
    "undo": Suite("interface/manual/test_undo.py", "bash", ("docs/operate/undo.md", "docs/operate/backup.md")),
    "recipes": Suite("ecosystem/python/test_recipes.py", "python", ("docs/develop/recipes.md",)),
}


def run_suites(names: list[str], manual: Path, clients: Path = REPOSITORY, **variables: str) -> str:
    """Returns the counts of the tests."""
    environment = os.environ | {
        "PYTHONPATH": f"{REPOSITORY / 'tests/support'}:{python_client(clients)}",
        "RANGEDB_TEST_MANUAL": str(manual),
        "RANGEDB_TEST_CLIENTS": str(clients),
        "TMPDIR": str(new_folder()),
        **variables,
    }
    # An older manual may lack a language.
    names = [it for it in names if SUITES[it].code(manual)]
    # The recipes have fixtures of their own, in a module with the same name.
    groups = [[it for it in names if it != "recipes"], [it for it in names if it == "recipes"]]
    pytest = (*TIME_LIMIT, sys.executable, "-B", "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider")
    outputs = [
        run(*pytest, *(f"tests/{SUITES[it].file}" for it in group), env=environment) for group in groups if group
    ]
    return "; ".join(it.splitlines()[-1] for it in outputs)


@functools.cache
def python_client(tree: Path) -> Path:
    """The folder in which it is installed. It is built from a copy, because a build leaves files in the source."""
    folder = new_folder()
    shutil.copytree(tree / "proto", folder / "proto")
    source = shutil.copytree(tree / "client/python", folder / "client/python", ignore=shutil.ignore_patterns("build"))
    flags = ("--no-index", "--no-deps", "--no-build-isolation", "--no-compile")
    run(sys.executable, "-m", "pip", "install", *flags, "--target", folder / "installed", source)
    return folder / "installed"
