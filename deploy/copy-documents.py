#!/usr/bin/env python3
"""Copies the manual into the folder in the argument, with every file and folder to which its pages link.

Everything keeps its path in the repository, so no link has to be changed.
"""

import argparse
import re
import shutil
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
LINK = re.compile(r"\]\((?![a-z]+:)([^)#\s]+)")
# What builds leave beside the sources, and scripts that work only in a checkout.
LEFT_OUT = ("__pycache__", "*.egg-info", "build", "dist", "node_modules", "target", ".*", "test.sh")


def copy(source: Path, folder: Path) -> None:
    target = folder / source.relative_to(REPOSITORY)
    if source.is_dir():
        for entry in source.iterdir():
            if not any(entry.match(pattern) for pattern in LEFT_OUT):
                copy(entry, folder)
    elif not target.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, target)
        for link in LINK.findall(source.read_text(encoding="utf-8")) if source.suffix == ".md" else []:
            copy((source.parent / link).resolve(), folder)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="where the copy goes; created if it is missing")
    arguments = parser.parse_args()
    for name in ("README.md", "CHANGELOG.md", "LICENSE", "docs", "deploy/operator/crd.yaml"):
        copy(REPOSITORY / name, arguments.folder)
