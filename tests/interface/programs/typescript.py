"""Type-checks released TypeScript programs against the declarations of a client."""

import functools
import os
import re
from collections.abc import Iterator
from pathlib import Path

from releases import LATER_PROGRAMS, copy, excluded, extract, replace, run, suite_of

TSC = Path(os.environ["RANGEDB_NODE_TOOLS"]) / ".bin/tsc"
FLAGS = ("--noEmit", "--strict", "--target", "es2022", "--module", "nodenext", "--types", "", "--skipDefaultLibCheck")
HELPERS = """
import type * as New from "rangedb";
import type * as Old from "released";
type Members<T> = { [K in keyof T]: T[K] };
type Callbacks<T> = {
  [K in keyof T as T[K] extends (...all: infer A) => unknown ? (A extends [] ? K : never) : never]?:
    (signal: "SIGTERM") => unknown;
};
export const fakeClient = (it: Members<Old.Client>): Pick<New.Client, keyof Old.Client> => it;
export const callbacksOfClient = (it: New.Client): Callbacks<Old.Client> => it;
"""


@functools.cache
def declarations(tree: Path) -> Path:
    package = copy(tree, "client/typescript") / "client/typescript"
    # The compiler takes two packages with the same name and version for one.
    replace(package / "package.json", '"name": "rangedb"', f'"name": "{package.parents[1].name}"')
    run(TSC, "--project", package, "--noEmit", "false", "--emitDeclarationOnly", "--noCheck")
    return package


def check(release: str, tree: Path) -> None:
    released = extract(release, "client/typescript", ":(glob)tests/**/typescript/*.ts")
    suite = suite_of(release, released, "typescript")
    package = suite / "node_modules/rangedb"
    package.parent.mkdir()
    (suite / "package.json").write_text('{"type": "module"}')
    package.symlink_to(declarations(released))
    # This proves that the later programs are programs of that release.
    if release in LATER_PROGRAMS:
        run(TSC, *FLAGS, *suite.glob("*.ts"), cwd=suite)
    package.rename(package.with_name("released"))
    if ("fakes.ts", "") not in excluded(release, "compile"):
        (suite / "fakes.ts").write_text("\n".join(fakes_and_callbacks(released)))
    package.symlink_to(declarations(tree))
    run(TSC, *FLAGS, *suite.glob("*.ts"), cwd=suite)
    # The README's examples are JavaScript, which need not check for `undefined`.
    readme = (released / "client/typescript/README.md").read_text()
    first, *later = re.findall(r"^```js\n(.*?)^```", readme, re.M | re.S)
    (suite / "readme.ts").write_text("\n".join([first, *(f"{{\n{it}}}" for it in later)]))
    run(TSC, *FLAGS, "--strictNullChecks", "false", "readme.ts", cwd=suite)


def fakes_and_callbacks(released: Path) -> Iterator[str]:
    """A value of each released type still has that type, and its methods without arguments still are callbacks."""
    yield HELPERS
    index = (released / "client/typescript/src/index.ts").read_text()
    for name in re.findall(r"\w+", " ".join(re.findall(r"\btype (\{[^}]*\}|\w+)", index))):
        yield f"export const fake{name} = (it: Old.{name}): New.{name} => it;"
        yield f"export const callbacksOf{name} = (it: New.{name}): Callbacks<Old.{name}> => it;"
