"""Generates the tables of commands, settings and errors in docs/reference, or checks that they are current.

`make test` checks, and `make reference` writes. Text outside the markers of a page is written by hand.
"""

import argparse
import difflib
import re
import sys

import commands
import errors
import settings
from pages import REPOSITORY, Notes

SECTION = re.compile(r"(<!-- `make reference` writes: (.+?) -->\n).*?(<!-- end -->)", re.DOTALL)


def fill(page: str, sections: dict[str, str]) -> str:
    marked = [match[2] for match in SECTION.finditer(page)]
    if sorted(marked) != sorted(sections):
        sys.exit(f"a page has markers for {marked}, but needs them for {list(sections)}")
    return SECTION.sub(lambda match: f"{match[1]}\n{sections[match[2]]}\n\n{match[3]}", page)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="rewrite the pages instead of checking them")
    write = parser.parse_args().write
    notes = Notes()
    pages = {"commands": commands.sections(), "settings": settings.sections(notes), "errors": errors.sections(notes)}
    notes.check_all_used()
    differences: list[str] = []
    for name, sections in pages.items():
        path = REPOSITORY / "docs/reference" / f"{name}.md"
        old = path.read_text(encoding="utf-8")
        new = fill(old, sections)
        if write:
            path.write_text(new, encoding="utf-8")
        else:
            differences += difflib.unified_diff(old.splitlines(True), new.splitlines(True), path.name, "the code", n=0)
    if differences:
        sys.exit("".join(differences) + "the reference differs from the code: run `make reference`")
    errors.check_quoted_messages()


if __name__ == "__main__":
    main()
