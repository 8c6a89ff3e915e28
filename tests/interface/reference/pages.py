"""What the three generators share: reading programs and sources, and writing Markdown."""

import re
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

import launcher

REPOSITORY = Path(__file__).resolve().parents[3]


def run(program: str, *arguments: str) -> str:
    """The output of a built program. Its environment lacks our variables, whose values a help text would show."""
    command = [launcher.program(program), *arguments]
    environment = launcher.ENVIRONMENT | {"NO_COLOR": "1"}
    return subprocess.check_output(command, env=environment, encoding="utf-8", timeout=launcher.WAIT_SECONDS)


def find(pattern: str, path: str) -> str:
    """The first group of a pattern that a file of the repository must contain."""
    match = re.search(pattern, (REPOSITORY / path).read_text(encoding="utf-8"), re.MULTILINE)
    if not match:
        sys.exit(f"{path} has nothing that matches {pattern}: adapt tests/interface/reference")
    return match[1]


def comment(lines: str) -> str:
    """The text of the comments among lines of Rust or protobuf."""
    return " ".join(re.findall(r"^ *///? (.*)", lines, re.MULTILINE))


def prose(text: str) -> str:
    """Text of the code as one line of Markdown, with flags and URLs as code, and links to the pages that it names."""
    text = re.sub(r"`?docs/(\w+/([\w-]+\.md))`?", r"[\2](../\1)", " ".join(text.split()))
    parts = text.split("`")
    code = r"(?<![\w-])--[a-z][\w=-]*|\w+://[^\s,;)]*[\w/]|RANGEDB_[\w<>]+|\$\d|\\[\w\\]+|<\w+>|\*"
    parts[::2] = [re.sub(code, r"`\g<0>`", part) for part in parts[::2]]
    return "`".join(parts)


def sentences(*texts: str) -> str:
    capitalised = (it if it.startswith(("gRPC", "etcd")) else it[0].upper() + it[1:] for it in texts if it)
    return " ".join(text.removesuffix(".") + "." for text in capitalised)


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |" for line in lines)


class Notes:
    """What the manual adds to the description in the code, by the name of a setting or error: notes.tsv."""

    def __init__(self) -> None:
        lines = Path(__file__).with_name("notes.tsv").read_text(encoding="utf-8").splitlines()
        self.texts = dict(line.split("\t") for line in lines)
        self.unused = set(self.texts)

    def describe(self, name: str, description: str) -> str:
        self.unused.discard(name)
        text = sentences(prose(description), self.texts.get(name, ""))
        if not text:
            sys.exit(f"{name} has no description: give it a comment")
        return text

    def check_all_used(self) -> None:
        if self.unused:
            sys.exit(f"tests/interface/reference/notes.tsv describes what the code lacks: {sorted(self.unused)}")
