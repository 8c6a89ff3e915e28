"""The commands of `rangedb-cli`, from their `--help`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from pages import prose, run, sentences, table

# A heading such as "Options:", with its indented lines.
LIST = re.compile(r"^(Commands|Arguments|Options|\w+ options):\n((?: .*\n|\n)+)", re.MULTILINE)
# A command that shares this many flags with an earlier one refers to it.
SHARED_FLAGS_MIN = 4


@dataclass(frozen=True)
class Argument:
    usage: str
    meaning: str
    default: str

    @staticmethod
    def parse(entry: str) -> Argument:
        usage, _, text = entry.strip().replace("\n", "  \n", 1).partition("  ")
        text, _, _ = text.partition("Possible values:")
        tag = r"\[(default|env|possible values|alias|aliases): (.*?)=?\]"
        tags = dict(re.findall(tag, entry))
        values = re.findall(r"^ +- ([\w-]+)(?:: +(.*))?$", entry, re.MULTILINE)
        default = tags.pop("default", "")
        meaning = sentences(
            *re.split(r"\n *\n", re.sub(tag, "", text).strip()),
            *(f"`{value}`: {about}" if about else f"`{value}`" for value, about in values),
            *(f"{name.replace('env', 'variable')}: {value}" for name, value in tags.items()),
        )
        return Argument(re.sub("[<>]", "", usage), meaning, default)

    def describe(self) -> str:
        default = f"`{self.default}`" if re.fullmatch(r"\S*[^\w\s]", self.default) else self.default
        return prose(sentences(self.meaning, default and f"Default: {default}"))

    @property
    def flag(self) -> str:
        """The long flag; empty for a positional argument."""
        return next((word for word in self.usage.split() if word.startswith("--")), "")


class Help:
    def __init__(self, *command: str) -> None:
        self.command, self.name = command, " ".join(command[1:])
        self.about, rest = run(*command, "--help").split("\n\nUsage: ", 1)
        self.usage, rest = rest.split("\n\n", 1)
        lists = dict(LIST.findall(rest))
        self.remarks = LIST.sub("", rest).strip()
        listed = re.findall(r"^  (\S+).*?(?:\[alias\w*: (.*)\])?$", lists.pop("Commands", ""), re.MULTILINE)
        self.aliases_by_child = {child: aliases for child, aliases in listed if child != "help"}
        self.global_arguments = parse_arguments(lists.pop("Global options", ""))
        self.arguments = parse_arguments("".join(lists.values()))

    def descendants(self) -> Iterator[Help]:
        for name, aliases in self.aliases_by_child.items():
            child = Help(*self.command, name)
            if aliases:
                child.about = sentences(child.about, f"Alias: `{aliases}`")
            yield child
            yield from child.descendants()

    def contents(self) -> str:
        return " · ".join(link(child, f"{self.name} {child}".strip()) for child in self.aliases_by_child)


def parse_arguments(text: str) -> list[Argument]:
    entries = re.split(r"^ {2,6}(?=\S)", text, flags=re.MULTILINE)[1:]
    return [it for it in map(Argument.parse, entries) if it.flag not in ("--help", "--version")]


def link(text: str, command: str) -> str:
    return f"[{text}](#{command.replace(' ', '-')})"


def argument_table(arguments: list[Argument]) -> str:
    rows = [(f"`{it.usage}`", it.describe()) for it in arguments]
    rows = [row for row in rows if row[1] or row[0].startswith("`-")]
    return table(("argument", "meaning"), rows) if rows else ""


def paragraphs(text: str) -> Iterator[str]:
    """Paragraphs with indented lines, such as examples, keep their layout."""
    for paragraph in text.split("\n\n"):
        yield f"```text\n{paragraph}\n```" if "\n " in f"\n{paragraph}" else sentences(prose(paragraph))


def blocks(command: Help, earlier: list[Help]) -> Iterator[str]:
    yield f"{'#' * len(command.command)} {command.name}"
    yield from paragraphs(command.about)
    yield command.contents() or " or ".join(f"`{line.strip()}`" for line in command.usage.splitlines())
    flags = {it for it in command.arguments if it.flag}
    similar = max(earlier, key=lambda other: len(flags.intersection(other.arguments)))
    shared = [it for it in similar.arguments if it in flags]
    if len(shared) < SHARED_FLAGS_MIN:
        yield argument_table(command.arguments)
    else:
        yield argument_table([it for it in command.arguments if it not in shared])
        yield f"As for {link(similar.name, similar.name)}: {', '.join(f'`{it.flag}`' for it in shared)}."
    yield from paragraphs(command.remarks)


def sections() -> dict[str, str]:
    root = Help("rangedb-cli")
    earlier = [root]
    text: list[str] = []
    for command in root.descendants():
        text += filter(None, blocks(command, earlier))
        earlier.append(command)
    return {
        "contents": root.contents(),
        "global flags": argument_table(root.global_arguments),
        "commands": "\n\n".join(text),
    }
