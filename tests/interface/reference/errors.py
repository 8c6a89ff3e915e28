"""The kinds of errors, from errors.proto and the gateway's mapping to HTTP; and the exit codes, from the help."""

import re
import subprocess
import sys
from http import HTTPStatus

from commands import Help
from pages import REPOSITORY, Notes, comment, find, table

PROTO = "proto/rangedb/v1/errors.proto"


def row(kind: str, notes: Notes) -> tuple[str, str, str, str]:
    code, description = re.split(r"[:.]", comment(find(rf"((?:^//.*\n)+)message {kind} ", PROTO)), maxsplit=1)
    arms = find(r"^fn of_kind\(.*\n((?: .*\n)+)", "gateway/src/api/rest/problem.rs").split("Kind::")
    arm = "".join(it for it in arms if it.startswith(f"{kind}("))
    problems = re.findall(r'StatusCode::(\w+),\s+"(\w+)"', arm)
    assert problems, f"REST has no status for {kind}"
    rest = ", ".join(f"{HTTPStatus[status].value} `{name}`" for status, name in problems)
    return f"`{kind}`", code, rest, notes.describe(kind, description)


def sections(notes: Notes) -> dict[str, str]:
    kinds = sorted(re.findall(r"(\w+) \w+ = \d+;", find(r"oneof kind {([^}]+)}", PROTO)))
    codes = re.findall(r"^  (\d+) (.+)", Help("rangedb-cli").remarks, re.MULTILINE)
    return {
        "kinds": table(("kind", "gRPC", "REST", "meaning"), (row(kind, notes) for kind in kinds)),
        "exit codes": table(("code", "meaning"), ((it, notes.describe(f"exit.{it}", text)) for it, text in codes)),
    }


def check_quoted_messages() -> None:
    """The errors at the start of a server are chosen by hand. What the page quotes must occur in the code."""
    for line in find(r"^\| message contains .*\n((?:\|.*\n)+)", "docs/reference/errors.md").splitlines():
        for quoted in re.findall("`(.+?)`", line.split("|")[1]):
            if subprocess.call(["git", "grep", "-qF", "-e", quoted, "--", "*/src/*.rs"], cwd=REPOSITORY):
                sys.exit(f"docs/reference/errors.md quotes `{quoted}`, which the code does not contain")
