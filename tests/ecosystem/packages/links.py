#!/usr/bin/env python3
"""Fails if a page in one of the unpacked packages in the arguments links to a file that the package lacks."""

from __future__ import annotations

import re
import sys
from pathlib import Path

# The last two hold the README of a Python package.
PAGES = ("*.md", "METADATA", "PKG-INFO")


def dead_links(package: Path) -> list[str]:
    pages = [page for pattern in PAGES for page in package.rglob(pattern)]
    assert pages, f"{package} has no pages"
    dead = []
    for page in pages:
        prose = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
        for link in re.findall(r"\]\((?!https?:)([^)#\s]+)", prose):
            target = (page.parent / link).resolve()
            if not (target.exists() and target.is_relative_to(package)):
                dead.append(f"{page}: {link}")
    return dead


if __name__ == "__main__":
    found = [link for folder in sys.argv[1:] for link in dead_links(Path(folder).resolve())]
    if found:
        sys.exit("\n".join([*found, f"{len(found)} dead links"]))
