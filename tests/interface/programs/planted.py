"""The checks fail for changes that break a released program, and pass for an addition.

Each change is made in a copy of today's clients, pages or program, so no server is compiled.
"""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import names
import release
from launcher import program
from release import Failure
from suites import SUITES, run_suites


class Break(NamedTuple):
    # A suite, or `names`.
    check: str
    # A file of the source, or PROGRAM.
    file: str
    pattern: str
    replacement: str
    # A part of the failure's message, so that a failure for another reason does not count.
    expected: str


PROGRAM = "rangedb-cli"
SHORT_TTL = r"set_ttl = lambda self, key, ttl: \1(self, key, 59)"
PUBLIC = "proto/rangedb/v1/key_value.proto"
STORED, IMPORTED = "proto/rangedb/internal/v1/raft_command.proto", "proto/rangedb/internal/v1/range.proto"
BREAKS = (
    Break("names", "docs/reference/commands.md", "`--keep-value`", "`--keep`", "flag put --keep-value"),
    Break("names", "docs/reference/settings.md", r"^\| `routes_max`.*\n", "", "setting of gateway: routes_max"),
    Break("names", "tests/interface/recorded/cli-json.txt", r"^put: \.version\n", "", "cli-json: put: .version"),
    Break("names", PUBLIC, r"(message GetRequest \{[^}]*?bytes key = )1", r"\g<1>999", "GetRequest.key = 1"),
    Break("names", STORED, "uint64 check_id = 1;", "", "check_id = 1"),
    Break("names", IMPORTED, "uint64 replica_id = 1;", "uint32 replica_id = 1;", "replica_id = 1"),
    Break("python", "client/python/src/rangedb/client.py", "set_ttl = (.*)", SHORT_TTL, "was not extended"),
    Break("typescript", "client/typescript/src/client.ts", r"\bsetTtl\(", "expire(", "'setTtl' does not exist"),
    Break("rust", "client/rust/src/read.rs", "pub (async fn get_at)", r"pub(crate) \1", "`get_at` is private"),
    Break("terminal", PROGRAM, "infer-types", "infer-kinds", "unexpected argument '--infer-types'"),
    Break("rest", PROGRAM, "value_base64", "value_binary", "AssertionError: .entries[1] is"),
)


def checks() -> Iterator[tuple[str, Callable[[], str]]]:
    yield "a row without its step", check_missing_step
    yield from ((f"{it.check}: a change of {it.file}", partial(check_break, it)) for it in BREAKS)
    yield "a new field", check_new_field


def expect_failure(check: Callable[[], object], expected: str) -> str:
    try:
        check()
    except Failure as failure:
        if expected not in str(failure):
            raise
        return "it is noticed"
    raise Failure("the check has passed in spite of the break")


def check_missing_step() -> str:
    row = "README.md\thello\thi\tGreet more briefly."
    return expect_failure(partial(release.apply_breaks, release.manual(), row), "does not say: Greet more briefly.")


def check_break(planted: Break) -> str:
    manual, tree = release.manual(), release.copy_of_today()
    run_suite = partial(run_suites, [planted.check], manual, tree, PYTEST_ADDOPTS="--exitfirst")
    if planted.file == PROGRAM:
        folder = changed_programs(planted.pattern, planted.replacement)
        return expect_failure(partial(run_suite, RANGEDB_BIN_DIR=str(folder)), planted.expected)
    release.edit(tree / planted.file, planted.pattern, planted.replacement)
    if planted.check == "names":
        return expect_failure(partial(names.check, manual, tree), planted.expected)
    return expect_failure(run_suite, planted.expected)


def changed_programs(old: str, new: str) -> Path:
    """A folder with a program in which a name is replaced by another one of the same length."""
    folder = release.new_folder()
    (folder / "build").symlink_to(program("build"))
    (folder / PROGRAM).write_bytes(program(PROGRAM).read_bytes().replace(old.encode(), new.encode()))
    (folder / PROGRAM).chmod(0o755)
    return folder


def check_new_field() -> str:
    """The whole released manual runs with clients that are generated from the extended protocol."""
    manual, tree = release.manual(), release.copy_of_today()
    release.edit(tree / PUBLIC, r"^message GetResponse \{", r"\g<0> bool planted = 999;")
    return f"{names.check(manual, tree)}; {run_suites(list(SUITES), manual, tree)}"
