"""The commands and programs of the README and the tutorial print what the pages show.

One Bash runs the `console` blocks of a page, with free ports in place of the page's. Versions and the width of blanks
may differ from the page, and `…` matches any part of a line. Of a released page only results are compared.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from documents import IS_RELEASED, blocks, read
from launcher import ENVIRONMENT, free_port, program, scratch_folder, wait_until

ADDRESS = re.compile(r"127\.0\.0\.1:\d+")
# A command with its here-document, if it has one, and its output.
STEP = re.compile(r"^\$ (.*<<'END'\n(?:.*\n)*?END|.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
# Lines for people, which the command line writes to stderr.
MESSAGE = re.compile(r"^(rangedb-cli: |\d+ rows?; examined ).*\n", re.MULTILINE)
# Replaces the default ports, and gives calls the time that a busy machine needs.
CLI = """#!/bin/sh
case $1 in
    dev) exec "$SERVERS/rangedb-cli" "$@" --listen 127.0.0.1:8081 --http-listen 127.0.0.1:8080 ;;
    server) exec "$SERVERS/rangedb-cli" "$@" --http-listen 127.0.0.1:0 ;;
    put | get | range | query | import) set -- "$@" --timeout 60s ;;
esac
export RANGEDB_ENDPOINTS="${RANGEDB_ENDPOINTS:-127.0.0.1:8081}"
exec "$COMMAND_LINE/rangedb-cli" "$@"
"""
# Commands that would compile run the programs that are already built.
PREBUILT = {
    r"^make run .*": "rangedb-cli dev --data-dir ./data 2>dev.log &",
    r"^cargo run -q --example ": '"$EXAMPLES"/',
}


def lines(output: str) -> list[str]:
    output = re.sub(r"(?m)^bash: line \d+: +\d+ Killed .*\n", "", output)
    return [" ".join(re.sub(r"\b\d{18,19}\b", "VERSION", line).split()) for line in output.splitlines()]


def compare(shown: str, printed: str, order: Callable[[list[str]], list[str]] = list) -> bool:
    pattern = re.escape("\n".join(order(lines(shown)))).replace("…", ".*")
    assert re.fullmatch(pattern, "\n".join(order(lines(printed)))), f"the page shows\n{shown}but it prints\n{printed}"
    return True


def with_free_ports(*texts: str) -> list[str]:
    """The ports keep their order, because tables are sorted by them."""
    fixed = sorted(set(ADDRESS.findall("".join(texts))) - {"127.0.0.1:0"})
    free = dict(zip(fixed, sorted(f"127.0.0.1:{free_port()}" for _ in fixed)))
    return [ADDRESS.sub(lambda found: free.get(found[0], found[0]), text) for text in texts]


class Terminal:
    """A Bash in `folder`. Its background jobs end with it."""

    def __init__(self, folder: Path, examples: Path) -> None:
        self.screen, self.status, self.start = folder / "terminal.log", folder / "status", 0
        environment = {name: value for name, value in ENVIRONMENT.items() if not name.startswith("XDG_")}
        path = f"{folder}:{Path(sys.executable).parent}:{environment['PATH']}"
        environment.update(HOME=str(folder), PATH=path, SERVERS=str(program("")), EXAMPLES=str(examples), LC_ALL="C")
        environment["COMMAND_LINE"] = os.environ.get("RANGEDB_TEST_COMMAND_LINE", environment["SERVERS"])
        with self.screen.open("ab") as screen, (folder / "messages.log").open("ab") as messages:
            self.bash = subprocess.Popen(
                ["bash"],
                cwd=folder,
                env=environment,
                start_new_session=True,
                stdin=subprocess.PIPE,
                stdout=screen,
                stderr=messages if IS_RELEASED else screen,
            )

    def __enter__(self) -> Terminal:
        return self

    def __exit__(self, *_: object) -> None:
        os.killpg(self.bash.pid, signal.SIGKILL)
        self.bash.communicate()

    def printed(self) -> str:
        """Everything since the last command began."""
        return self.screen.read_bytes()[self.start :].decode()

    def run(self, command: str) -> str:
        assert self.bash.stdin
        self.start = self.screen.stat().st_size
        self.status.write_text("")
        self.bash.stdin.write(f"{command}\necho $? >status\n".encode())
        self.bash.stdin.flush()
        assert wait_until(command, self.status.read_text) == "0\n", f"{command}\n{self.printed()}"
        return self.printed()

    def check(self, command: str, shown: str) -> None:
        if command.endswith("&"):
            self.run(command)
            # Servers become ready later, and in any order.
            wait_until(command, lambda: compare(shown, self.printed(), sorted), retried=AssertionError)
        elif IS_RELEASED and command.startswith("rangedb-cli admin"):
            # It prints a table for people.
            self.run(command)
        elif command.endswith("servers list"):
            # The list follows the reports of the servers.
            wait_until(command, lambda: compare(shown, self.run(command)), retried=AssertionError, pause=0.5)
        else:
            compare(MESSAGE.sub("", shown) if IS_RELEASED else shown, self.run(command))


@pytest.mark.parametrize("name", ["README.md", "docs/start/tutorial.md"])
def test_the_commands_print_what_the_page_shows(name: str, rust: Path) -> None:
    page, cli = with_free_ports(read(name), CLI)
    sessions, programs = blocks(page, "console"), blocks(page, "rust,no_run")
    assert sessions and all(session.startswith("$ ") for session in sessions)
    # tests/ecosystem/containers runs this one.
    containers = blocks(page, "sh")[:1] if name == "README.md" else []
    assert page.count("```") == 2 * len(sessions + programs + containers), "the page has a block that nothing runs"
    with scratch_folder() as folder, Terminal(folder, rust) as terminal:
        (folder / "rangedb-cli").write_text(cli)
        (folder / "rangedb-cli").chmod(0o755)
        for command, shown in STEP.findall("".join(sessions)):
            for build, built in PREBUILT.items():
                command = re.sub(build, built, command)
            print("$", command)
            terminal.check(command, shown)


@pytest.mark.parametrize("printed", ["", "ann 71 (1 s)\n", "ann 70 (1 s)\nwarning (x)\n"])
def test_other_output_is_noticed(printed: str) -> None:
    with pytest.raises(AssertionError):
        compare("ann 70 (…)\n", printed)
