"""Every name of the released reference and protocol still exists. New ones are welcome.

Today's names come from today's pages and lists, which the tests of `tests/interface` compare
with the programs.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import descriptors
from release import Failure

GENERATED = re.compile(r"<!-- `make reference` writes: (.+?) -->\n(.*?)<!-- end -->", re.DOTALL)
# The first cell of a table's row, and the others.
ROW = re.compile(r"^\| (.+?) \| (.*)\|$", re.MULTILINE)


def check(released: Path, today: Path) -> str:
    count, gone = 0, set[str]()
    for names in (commands, settings, errors, json_fields, descriptors.members):
        old = set(names(released))
        if not old:
            raise Failure(f"the release has no {names.__name__}: adapt tests/interface/programs")
        count, gone = count + len(old), gone | (old - set(names(today)))
    if gone:
        advice = 'See "Break a program" in docs/internals/extending.md.'
        raise Failure("\n".join(["these were removed or changed:", *sorted(gone), advice]))
    return f"{count} names"


def sections(tree: Path, page: str) -> dict[str, str]:
    return dict(GENERATED.findall((tree / "docs/reference" / page).read_text(encoding="utf-8")))


def values(meaning: str) -> list[str]:
    listed = re.findall(r"Possible values: ([\w, -]+)", meaning)
    return [*re.findall(r"`([\w-]+)`: ", meaning), *(value for it in listed for value in it.split(", "))]


def flags(text: str) -> dict[str, list[str]]:
    """By each long flag of a table: its spellings, variables and values."""
    found = {}
    for usage, meaning in ROW.findall(text):
        if spellings := re.findall(r"(?<![\w-])--?[a-z][\w-]*", usage):
            flag = spellings[-1]
            found[flag] = [it + " VALUE" * (f"{flag} " in usage) for it in spellings]
            found[flag] += [f"{flag} from {it}" for it in re.findall(r"Variable: `(\w+)`", meaning)]
            found[flag] += [f"{flag} {it}" for it in values(meaning)]
    return found


def commands(tree: Path) -> Iterator[str]:
    page = sections(tree, "commands.md")
    known = {"rangedb-cli": flags(page["global flags"])}
    for section in re.split(r"^#+ ", page["commands"], flags=re.MULTILINE)[1:]:
        command, _, text = section.partition("\n")
        known[command] = flags(text)
        for other, shared in re.findall(r"^As for \[(.*?)\].*?: (.*)", text, re.MULTILINE):
            known[command] |= {flag: known[other][flag] for flag in re.findall(r"`(.*?)`", shared)}
        yield f"command {command}"
        yield from (f"command {command} as {alias}" for alias in re.findall(r"Alias: `([\w-]+)`", text))
    for command, own in known.items():
        yield from (f"flag {command} {name}" for names in own.values() for name in names)


def settings(tree: Path) -> Iterator[str]:
    for process, table in sections(tree, "settings.md").items():
        for first, meaning in ROW.findall(table):
            names = re.findall(r"`(.*?)`", first)
            yield from (f"setting of {process}: {name}" for name in names)
            yield from (f"setting of {process}: {names[0]} = {value}" for value in values(meaning))


def errors(tree: Path) -> Iterator[str]:
    page = sections(tree, "errors.md")
    for kind, rest in ROW.findall(page["kinds"]):
        grpc, http, _meaning = rest.split(" | ", 2)
        yield from (f"error {kind}: {code}" for code in [*grpc.split(", "), *http.split(", ")])
    yield from (f"exit code {code}" for code, _meaning in ROW.findall(page["exit codes"]))


def json_fields(tree: Path) -> Iterator[str]:
    for name in ("cli-json", "rest"):
        lines = (tree / f"tests/interface/recorded/{name}.txt").read_text(encoding="utf-8").splitlines()
        yield from (f"{name}: {line}" for line in lines)
