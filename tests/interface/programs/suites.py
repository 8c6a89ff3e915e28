"""Runs the tests of a released client, with the client of any tree and the servers of any folder."""

import functools
import os
import re
import shlex
import shutil
import sys
from pathlib import Path

from releases import REPOSITORY, copy, excluded, extract, new_folder, replace, run, suite_of

# SIGINT lets the tests stop the processes that they have started.
TIME_LIMIT = ("timeout", "--foreground", "--signal=INT", "--kill-after=60", "900")
# One process, so that all files share one database.
ALL_FILES = """
import { describe } from "node:test";
describe("rangedb", { concurrency: 2 }, async () => {
  for (const file of process.argv.slice(2)) await import(file);
});
"""


def python(release: str, step: str, client: Path, programs: Path, files: str = "*") -> str:
    """Returns the counts of the tests."""
    tree, source, tools = extract(release), copy(client, "client/python", "proto"), python_environment()
    suite = suite_of(release, tree, "python")
    run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation", "./client/python", cwd=source)
    run(tools / "pip", "uninstall", "--yes", "rangedb")
    run(tools / "pip", "install", *source.glob("*.whl"))
    for file, name in excluded(release, step):
        if name and file.endswith(".py"):
            replace(suite / file, f"def {name}(", f"def excluded_{name}(")
    paths = {"PYTHONPATH": str(tree / "tests/support"), "PATH": f"{tools}:{os.environ['PATH']}"}
    tests = selected(release, step, suite, "test_*.py", files)
    output = run(
        *TIME_LIMIT, tools / "pytest", "-q", "--tb=short", *tests, cwd=suite, env=environment(programs) | paths
    )
    return output.splitlines()[-1]


def typescript(release: str, step: str, client: Path, programs: Path, files: str = "*") -> str:
    """Returns the counts of the tests."""
    tree, source = extract(release), copy(REPOSITORY, "deploy")
    suite = suite_of(release, tree, "typescript")
    shutil.copytree(client / "client/typescript", source / "client/typescript")
    shutil.copy(REPOSITORY / "LICENSE", source)
    shutil.copy(suite.parent / "scenarios/scenarios.json", suite)
    update_helpers(tree, suite)
    (suite / "package.json").write_text('{"private": true, "type": "module"}')
    (suite / "all.mjs").write_text(ALL_FILES)
    package = run(source / "deploy/npm-package.sh", source).strip()
    run("npm", "install", "--offline", "--no-audit", "--no-fund", package, cwd=suite)
    # A test runs the examples of the installed README, which must be the released ones.
    shutil.copy(tree / "client/typescript/README.md", suite / "node_modules/rangedb")
    for file, name in excluded(release, step):
        if name and file.endswith(".mjs"):
            replace(suite / file, f'it("{name}"', f'it.skip("{name}"')
    tests = selected(release, step, suite, "*.test.mjs", files)
    output = run(*TIME_LIMIT, "node", "--test-reporter=spec", "all.mjs", *tests, cwd=suite, env=environment(programs))
    return ", ".join(re.findall(r"(?:pass|skipped) \d+$", output, re.M))


def update_helpers(tree: Path, suite: Path) -> None:
    """Changes how released JavaScript tests are run, and none of their assertions."""
    # Today's helpers let a client's question for the cluster's id pass, and avoid ports that others may take.
    shutil.copy(REPOSITORY / "tests/ecosystem/typescript/lossy.mjs", suite)
    if (launcher := tree / "tests/support/launcher.mjs").exists():
        shutil.copy(REPOSITORY / "tests/support/launcher.mjs", launcher)
    # Tests that run at once share one thread, and use up each other's timeouts.
    for file in suite.glob("*.test.mjs"):
        file.write_text(file.read_text().replace("concurrency: true", "concurrency: 4"))


def with_released_cli(release: str, programs: Path) -> Path:
    """A folder of programs whose servers are those of `programs`. Other commands use the released Rust client."""
    folder, released = new_folder(), Path(run(REPOSITORY / "deploy/build-commit.sh", release).strip())
    for name in ("rangedb-placement", "rangedb-storage-node", "rangedb-gateway", "examples"):
        (folder / name).symlink_to(programs / name)
    new, old = (shlex.quote(str(it / "rangedb-cli")) for it in (programs, released))
    cli = folder / "rangedb-cli"
    cli.write_text(f'#!/bin/sh\ncase $1 in dev | server) exec {new} "$@" ;; esac\nexec {old} "$@"\n')
    cli.chmod(0o755)
    return folder


def selected(release: str, step: str, suite: Path, kind: str, files: str) -> list[Path]:
    tests = [it for it in sorted(suite.glob(kind)) if it.match(files) and (it.name, "") not in excluded(release, step)]
    assert tests, f"{release} has no tests in {files}"
    return tests


def environment(programs: Path) -> dict[str, str]:
    return {**os.environ, "RANGEDB_BIN_DIR": str(programs), "TMPDIR": str(new_folder())}


@functools.cache
def python_environment() -> Path:
    folder = new_folder()
    run(sys.executable, "-m", "venv", folder)
    run(folder / "bin/pip", "install", "--requirement", REPOSITORY / "tests/ecosystem/python/requirements.txt")
    return folder / "bin"
