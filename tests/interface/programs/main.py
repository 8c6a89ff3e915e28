"""Checks that released programs keep working (`docs/internals/extending.md#released-programs`)."""

import argparse
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import descriptors
import planted
import rust
import suites
import typescript
from releases import PREVIOUS, RELEASES, REPOSITORY, Failure, extract, has_client

SUITES = {"python": suites.python, "typescript": suites.typescript}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("step", choices=["compile", "tests", "clients", "planted"])
    parser.add_argument("programs", type=Path, help="the folder of today's programs, such as target/debug")
    parser.add_argument("only", nargs="?", default="", help="a regular expression for the names of checks")
    parser.add_argument("--files", default="*", help="a pattern for the files of released tests")
    given = parser.parse_args()
    chosen = [it for it in checks(given.step, given.programs.resolve(), given.files) if re.search(given.only, it[0])]
    if not chosen:
        parser.error(f"no check matches {given.only}")
    with tempfile.TemporaryDirectory(prefix="rangedb-") as tempfile.tempdir:
        failed = [name for name, check in chosen if not passes(name, check)]
    if failed:
        sys.exit(f"FAILED: {', '.join(failed)}")


def checks(step: str, programs: Path, files: str) -> Iterator[tuple[str, Callable[[], object]]]:
    if step == "planted":
        yield from ((it.name, partial(planted.check, it, programs)) for it in planted.BREAKS)
    elif step == "compile":
        yield f"protocol {PREVIOUS}", partial(descriptors.check, PREVIOUS, REPOSITORY)
        for release in RELEASES:
            yield f"rust {release}", partial(compile_rust, release, programs)
            if has_client(release, "typescript"):
                yield f"typescript {release}", partial(typescript.check, release, REPOSITORY)
    else:
        for release in reversed(RELEASES):
            for language in filter(partial(has_client, release), SUITES):
                yield f"{language} {release}", partial(run_suite, language, release, step, programs, files)


def compile_rust(release: str, programs: Path) -> None:
    rust.check(release, rust.built_libraries(programs))


def run_suite(language: str, release: str, step: str, programs: Path, files: str) -> str:
    client = REPOSITORY if step == "tests" else extract(release, "client", "proto")
    if step == "clients" and release == PREVIOUS:
        programs = suites.with_released_cli(release, programs)
    return SUITES[language](release, step, client, programs, files)


def passes(name: str, check: Callable[[], object]) -> bool:
    began = time.monotonic()
    try:
        summary = check()
    except Failure as failure:
        print(f"FAILED {name}: {failure}", flush=True)
        return False
    print(f"passed {name} ({time.monotonic() - began:.0f} s)", summary or "", flush=True)
    return True


if __name__ == "__main__":
    main()
