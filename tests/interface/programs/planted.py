"""Breaks of released programs, each made in a copy of today's source, and what the checks must say about them."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import descriptors
import rust
import suites
import typescript
from releases import PREVIOUS, REPOSITORY, Failure, copy, replace

VERSION_0_2 = "e2105349"


class Break(NamedTuple):
    name: str
    # It gets the changed tree and the folder of the programs.
    check: Callable[[Path, Path], object]
    file: str
    replacements: dict[str, str]
    # A part of the failure's message, so that a failure for another reason does not count.
    expected: str


def check(planted: Break, programs: Path) -> None:
    tree = copy(REPOSITORY, "client", "proto")
    for old, new in planted.replacements.items():
        replace(tree / planted.file, old, new)
    try:
        planted.check(tree, programs)
    except Failure as failure:
        if planted.expected not in str(failure):
            raise
    else:
        raise Failure("the check has passed in spite of the break")


def check_types(tree: Path, _programs: Path) -> None:
    typescript.check(VERSION_0_2, tree)
    typescript.check(PREVIOUS, tree)


def check_rust(tree: Path, programs: Path) -> None:
    libraries = rust.built_libraries(programs)
    client = rust.compile_crate(tree / "client/rust/src/lib.rs", "rangedb_client", libraries)
    rust.check(PREVIOUS, libraries | {"rangedb_client": client})


def protocol_addition(file: str, definition: str, member: str, expected: str) -> Break:
    return Break(
        f"protocol: {definition} gains a member",
        lambda tree, _programs: descriptors.check(PREVIOUS, tree),
        f"proto/rangedb/v1/{file}.proto",
        {f"{definition} {{": f"{definition} {{ {member};"},
        expected,
    )


BREAKS = (
    Break(
        "python: a dropped lock expires",
        lambda tree, programs: suites.python(VERSION_0_2, "tests", tree, programs, "test_dropped_locks.py"),
        "client/python/src/rangedb/_lease.py",
        {"self._taker = ThreadLife()": "pass"},
        "AssertionError: a dropped lock has expired",
    ),
    Break(
        "typescript: a callback refuses its argument",
        lambda tree, programs: suites.typescript(VERSION_0_2, "tests", tree, programs, "callbacks.test.mjs"),
        "client/typescript/src/lock.ts",
        {"optionsUnlessForeign(argument);": "argument ?? {}; checkOptions(options, CALL_OPTIONS);"},
        "the options are not an object",
    ),
    Break(
        "typescript types: a method gains its first argument",
        check_types,
        "client/typescript/src/watch.ts",
        {"close(): void;": "close(options?: CallOptions): void;"},
        "Callbacks<Watch>",
    ),
    Break(
        "typescript types: an interface gains a required member",
        check_types,
        "client/typescript/src/election.ts",
        {"interface Election {": "interface Election { planted(): void;"},
        "'planted' is missing",
    ),
    Break(
        "typescript types: a result gains a required member",
        check_types,
        "client/typescript/src/additions.ts",
        {"version?:": "version:"},
        "'version' is missing",
    ),
    Break(
        "typescript types: a member may be undefined",
        check_types,
        "client/typescript/src/additions.ts",
        {"poll:": "poll?:"},
        "possibly 'undefined'",
    ),
    protocol_addition("admin", "message EtcdStore", "bool planted = 999", "EtcdStore has gained planted"),
    protocol_addition("transactions", "oneof write_op", "bool planted = 999", "TransactionWrite has gained planted"),
    protocol_addition("transactions", "enum Isolation", "option allow_alias = true; PLANTED = 0", "has gained PLANTED"),
    protocol_addition(
        "diagnostics",
        "service Diagnostics",
        "rpc Planted(ContendedKey) returns (ContendedKey)",
        "Diagnostics has gained Planted",
    ),
    Break(
        "rust: a struct gains a field",
        check_rust,
        "client/rust/src/client.rs",
        {
            "pub prefer_first: bool": "pub prefer_first: bool, pub planted: bool",
            "prefer_first: false": "prefer_first: false, planted: false",
        },
        "does not mention field `planted`",
    ),
    Break(
        "rust: an enum gains a variant",
        check_rust,
        "client/rust/src/error.rs",
        {"pub enum RetryAdvice {": "pub enum RetryAdvice { Planted,"},
        "fn use_RetryAdvice",
    ),
)
