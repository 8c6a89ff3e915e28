"""The files of the previous release, changed by the intended breaks as a user would change a program."""

import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from documents import REPOSITORY

COMMIT = os.environ["RANGEDB_PREVIOUS_RELEASE"]
BREAKS = Path(__file__).with_name("breaks.tsv")
# The manual, the lists of the interface, and the source of the clients.
PATHS = (
    *("README.md", "docs", "tests/interface/recorded"),
    *("Cargo.toml", "client", "proto", "common/grpc", "common/host", "common/types"),
)


class Failure(Exception):
    """A check or a command has failed. The message has its output."""


def run(*command: str | Path, cwd: Path = REPOSITORY, env: dict[str, str] | None = None) -> str:
    done = subprocess.run(command, cwd=cwd, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode != 0:
        raise Failure(f"exit code {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def new_folder() -> Path:
    """`main` removes all of them."""
    return Path(tempfile.mkdtemp())


def extract(tree: Path) -> Path:
    run("git", "archive", "--output", tree / "source.tar", COMMIT, *PATHS)
    run("tar", "-xf", "source.tar", cwd=tree)
    # These pages promise nothing.
    for page in tree.glob("docs/internals/*.md"):
        page.unlink()
    return tree


def copy_of_today() -> Path:
    """The same paths of the work tree, without the results of builds."""
    tree, built = new_folder(), shutil.ignore_patterns("dist", "*.egg-info", "node_modules")
    for path in PATHS:
        if (REPOSITORY / path).is_dir():
            shutil.copytree(REPOSITORY / path, tree / path, ignore=built)
        else:
            shutil.copy(REPOSITORY / path, tree)
    return tree


def edit(file: Path, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, file.read_text(encoding="utf-8"), flags=re.MULTILINE)
    if count == 0:
        raise Failure(f"{file} has nothing that matches {pattern}")
    file.write_text(text, encoding="utf-8")


def apply_breaks(tree: Path, rows: str) -> Path:
    steps = steps_of_the_next_release()
    for row in rows.splitlines():
        if not row.startswith("#"):
            path, pattern, replacement, step = row.split("\t")
            if not step or step not in steps:
                raise Failure(f'"Needs action" of the newest release in CHANGELOG.md does not say: {step}')
            edit(tree / path, pattern, replacement)
    return tree


def steps_of_the_next_release() -> str:
    """As one line."""
    newest = (REPOSITORY / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1]
    return " ".join(newest.partition("\n### Needs action\n")[2].partition("\n### ")[0].split())


def manual(tree: Path | None = None) -> Path:
    """What must work with today's product."""
    return apply_breaks(extract(tree or new_folder()), BREAKS.read_text(encoding="utf-8"))
