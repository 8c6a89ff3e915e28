"""Writes the tables of docs/reference/benchmarks.md and of the README, from the last run of each part."""

from pathlib import Path

import tables
from results import Results
from settings import PARTS, REPOSITORY, BenchError, say

PAGE, README = REPOSITORY / "docs/reference/benchmarks.md", REPOSITORY / "README.md"
BEGIN, END = "<!-- `deploy/bench.sh docs` writes `{}` from here -->", "<!-- to here -->"


def write(results: Results) -> None:
    comparison = tables.Comparison(results)
    page = {part: tables.of_part(results, part) for part in PARTS}
    large = tables.LargeTables(results)
    readme = {"large": large.headline() if large.is_complete() else ""}
    if not large.is_complete():
        page["large"] = ""
    if not comparison.is_complete():
        page["contention"] = ""
    replace_sections(PAGE, page)
    replace_sections(README, readme)


def replace_sections(page: Path, sections: dict[str, str]) -> None:
    text = page.read_text()
    for name, body in sections.items():
        before, begin, rest = text.partition(BEGIN.format(name))
        _old, end, after = rest.partition(END)
        if not end:
            raise BenchError(f"{page} lacks the lines {BEGIN.format(name)} and {END}")
        if body:
            text = f"{before}{begin}\n\n{body}\n\n{END}{after}"
        else:
            say(f"`{name}` in {page.name} keeps its figures, because there are no complete results")
    page.write_text(text)
    say(f"wrote {page}")
