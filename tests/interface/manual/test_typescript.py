"""The TypeScript and JavaScript programs of the manual have the right types, and run."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import guide
import pytest
from database import CLIENTS, Database, run
from documents import blocks, read

TOOLS = Path(os.environ["RANGEDB_NODE_TOOLS"])
TSC = TOOLS / ".bin/tsc"
README = read("client/typescript/README.md")
# What the README's examples of credentials leave to the reader.
CREDENTIALS = """import { Client } from "rangedb";
declare const session: { currentToken(): string }, username: string, password: string;
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder in which the client is installed."""
    folder = tmp_path_factory.mktemp("typescript")
    package = shutil.copytree(CLIENTS / "client/typescript", folder / "node_modules/rangedb")
    run(TSC, "--project", package, "--typeRoots", TOOLS / "@types", "--noEmit", "false", "--noCheck", cwd=folder)
    return folder


def build(project: Path, name: str, source: str, *flags: str) -> Path:
    (project / f"{name}.mts").write_text(source, encoding="utf-8")
    types = ("--typeRoots", str(TOOLS / "@types"), "--types", "node", "--skipLibCheck")
    run(TSC, "--strict", "--target", "es2022", "--module", "nodenext", *types, *flags, f"{name}.mts", cwd=project)
    return project / f"{name}.mjs"


def scoped(examples: list[str]) -> Iterator[str]:
    """All but the first example have a scope of their own."""
    yield examples[0]
    for it in examples[1:]:
        yield f"await db.transact(async (txn) => {{\n{it}}});" if guide.needs_transaction(it) else f"{{\n{it}}}"


def test_the_guide(project: Path, database: Database) -> None:
    source = database.with_addresses("\n".join(scoped(guide.examples("typescript"))))
    guide.check_results(database, database.run("node", build(project, "guide", source)))


def test_the_readme(project: Path, database: Database) -> None:
    source = "\n".join(scoped(blocks(README, "js"))).replace("new Client()", f'new Client("http://{database.http}")')
    # JavaScript need not check for `undefined`.
    printed = database.run("node", build(project, "readme", source, "--strictNullChecks", "false"))
    assert printed.startswith("sold\n") and "orders/1 250\n" in printed and printed.endswith("host-1\n")
    assert {"stock/apples": "10", "reports/latest": "done"}.items() <= database.values().items()


def test_the_credentials_of_the_readme_compile(project: Path) -> None:
    examples = blocks(README, "ts")
    assert examples and build(project, "credentials", "\n".join([CREDENTIALS, *examples])).exists()


def test_the_fixture(project: Path) -> None:
    [source] = blocks(read("docs/develop/testing.md"), "ts")
    assert "pass 1" in run("node", build(project, "fixture", source), cwd=project)
