"""Runs the commands of docs/develop/queries.md, in their order.

The package index changes, so of a table only the names of the columns are compared, and that there are rows. An error,
the plan of an EXPLAIN, the index of a query and the outcome of a condition must be those of the page.
"""

import re

import harness
from documents import IS_RELEASED, MANUAL

PAGE = MANUAL / "docs/develop/queries.md"
# A command with its continued lines, and what it prints.
COMMAND = re.compile(r"^\$ (.*(?:\n {4}.*)*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
FACTS = re.compile(r'with the index \S+|^(?:index|scan)\b|"succeeded":\w+|"columns":\[.*?\]', re.MULTILINE)


def check(db, command, shown):
    code, out, errors = db.run("bash", "-euo", "pipefail", "-c", command.replace("127.0.0.1:8080", db.http_address))
    print(f"$ {command}\n{out}{errors}")
    if shown.startswith("rangedb-cli: line"):
        assert (code, out) == (2, "") and (IS_RELEASED or errors == shown)
        return
    assert code == 0
    assert FACTS.findall(out + errors) == FACTS.findall(shown)
    if command.startswith("rangedb-cli query") and "--output json" not in command:
        lines = out.splitlines()
        assert lines[0].split() == shown.splitlines()[0].split() and len(lines) > 1


def main():
    blocks = re.findall(r"^```console\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    commands = [found for block in blocks for found in COMMAND.findall(block)]
    assert len(commands) == PAGE.read_text().count("\n$ ") > 0
    with harness.database() as db:
        for command, shown in commands:
            check(db, command, shown)


if __name__ == "__main__":
    main()
