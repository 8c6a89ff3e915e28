"""The commands of the manual, which the tests run as they are written."""

import re
from pathlib import Path


def commands(heading: str, page: str = "docs/operate/kubernetes.md") -> list[str]:
    """The `sh` blocks between this heading and the next one."""
    sections = re.split(r"(?m)^##+ ", Path("/source", page).read_text(encoding="utf-8"))
    found = [it for it in sections if it.startswith(f"{heading}\n")]
    assert len(found) == 1, f"{page} has {len(found)} headings {heading!r}"
    return re.findall(r"(?ms)^```sh\n(.*?)^```$", found[0])


def alias() -> str:
    """The line that makes `rangedb-cli` run in a pod."""
    return next(it for it in "".join(commands("Install")).splitlines(keepends=True) if it.startswith("alias "))
