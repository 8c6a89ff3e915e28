"""Runs the programs of today's manual or of the released one (`docs/internals/extending.md#what-is-checked`)."""

import argparse
import os
import re
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import names
import planted
import release
from documents import REPOSITORY
from release import Failure
from suites import SUITES, run_suites

Checks = Iterator[tuple[str, Callable[[], str]]]


def todays_manual() -> Checks:
    # The tests of the Python client run the recipes.
    yield "today's manual", partial(run_suites, [it for it in SUITES if it != "recipes"], REPOSITORY)


def released_manual() -> Checks:
    manual = release.manual()
    yield "released names", partial(names.check, manual, REPOSITORY)
    changed = [name for name, suite in SUITES.items() if suite.code(manual) not in ([], suite.code(REPOSITORY))]
    print("as in today's manual, and run with that:", ", ".join(it for it in SUITES if it not in changed) or "nothing")
    if changed:
        yield f"released manual: {', '.join(changed)}", partial(run_suites, changed, manual)


def released_clients() -> Checks:
    """No break is applied: a program that keeps its client must work unchanged. REST has no client."""
    tree, command_line = release.extract(release.new_folder()), os.environ["RANGEDB_PREVIOUS_BIN_DIR"]
    suites = [it for it in SUITES if it != "rest"]
    toolchain = tomllib.loads(release.run("git", "show", f"{release.COMMIT}:rust-toolchain.toml"))["toolchain"]
    variables = {
        "RANGEDB_TEST_COMMAND_LINE": command_line,
        # deploy/build-commit.sh has built there.
        "RANGEDB_TEST_CLIENT_BUILD": str(Path(command_line).with_name("target")),
        "RUSTUP_TOOLCHAIN": toolchain["channel"],
    }
    yield "released clients", partial(run_suites, suites, tree, tree, **variables)


STEPS = {"today": todays_manual, "released": released_manual, "clients": released_clients, "planted": planted.checks}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("step", choices=[*STEPS, "extract"])
    about = "a regular expression for the names of checks; for `extract`, the folder that gets the released manual"
    parser.add_argument("argument", nargs="?", default="", help=about)
    given = parser.parse_args()
    if given.step == "extract":
        release.manual(Path(given.argument).resolve())
        return
    with tempfile.TemporaryDirectory(prefix="rangedb-") as tempfile.tempdir:
        chosen = [it for it in STEPS[given.step]() if re.search(given.argument, it[0])]
        if not chosen:
            parser.error(f"no check matches {given.argument}")
        failed = [name for name, check in chosen if not passes(name, check)]
    if failed:
        sys.exit(f"FAILED: {', '.join(failed)}")


def passes(name: str, check: Callable[[], str]) -> bool:
    began = time.monotonic()
    try:
        summary = check()
    except Failure as failure:
        print(f"FAILED {name}: {failure}", flush=True)
        return False
    print(f"passed {name} ({time.monotonic() - began:.0f} s): {summary}", flush=True)
    return True


if __name__ == "__main__":
    main()
