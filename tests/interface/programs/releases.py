"""The released commits, copies of their files, and what is excluded from their checks."""

import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Optional, Union

REPOSITORY = Path(__file__).resolve().parents[3]
# Oldest first. The first release had no client for Python or TypeScript, and its Rust source may need changes
# (`docs/reference/compatibility.md`).
RELEASES = ("c098985", "49b7c6a0", "e2105349", "62275bce")
PREVIOUS = RELEASES[-1]
# Programs in the style of a release that were written after it. They are checked like its own tests.
LATER_PROGRAMS = {
    "e2105349": ("python/test_dropped_locks.py", "typescript/callbacks.test.mjs", "typescript/types-0.2.0.ts"),
    "62275bce": ("typescript/types-0.3.0.ts",),
}


class Failure(Exception):
    """A check or a command has failed. The message has its output."""


def run(*command: Union[str, Path], cwd: Path = REPOSITORY, env: Optional[dict[str, str]] = None) -> str:
    done = subprocess.run(command, cwd=cwd, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode != 0:
        raise Failure(f"exit code {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def new_folder() -> Path:
    """`main` removes all of them."""
    return Path(tempfile.mkdtemp())


def extract(release: str, *paths: str) -> Path:
    """A new folder with these paths of a release, or with all."""
    tree = new_folder()
    run("git", "archive", "--output", tree / "source.tar", release, *paths)
    run("tar", "-xf", "source.tar", cwd=tree)
    return tree


def copy(source: Path, *folders: str) -> Path:
    """A new folder with these folders of a tree, without the results of builds."""
    tree, built = new_folder(), shutil.ignore_patterns("build", "dist", "target", "*.egg-info", "node_modules")
    for folder in folders:
        shutil.copytree(source / folder, tree / folder, ignore=built)
    return tree


def replace(file: Path, old: str, new: str) -> None:
    text = file.read_text()
    assert old in text, f"{file} does not contain {old!r}"
    file.write_text(text.replace(old, new))


def has_client(release: str, language: str) -> bool:
    return bool(run("git", "ls-tree", release, f"client/{language}"))


def suite_of(release: str, tree: Path, language: str) -> Path:
    """The folder of a client's tests in an extracted release, to which this adds the later programs."""
    suite = tree / "tests/ecosystem" / language
    suite, support = (suite, "../../support/") if suite.is_dir() else (tree / "tests" / language, "../support/")
    for name in LATER_PROGRAMS.get(release, ()):
        if name.startswith(language):
            text = (REPOSITORY / "tests/ecosystem" / name).read_text()
            (suite.parent / name).write_text(text.replace("../../support/", support))
    return suite


def excluded(release: str, step: str) -> list[tuple[str, str]]:
    """Files and the names of tests in them. An empty name stands for the whole file."""
    lines = Path(__file__).with_name("excluded.tsv").read_text().splitlines()
    rows = [line.split("\t") for line in lines if not line.startswith("#")]
    return [
        test.partition("::")[::2]
        for releases, steps, test, _reason in rows
        if release in releases.split() and step in steps.split()
    ]
