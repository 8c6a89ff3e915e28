"""The documents that the archive contains."""

import subprocess
import sys
from pathlib import Path

from documents import REPOSITORY


def test_the_manual_of_the_archive_has_no_dead_link(tmp_path: Path) -> None:
    subprocess.run([sys.executable, REPOSITORY / "deploy/copy-documents.py", "--help"], cwd=tmp_path, check=True)
    assert not list(tmp_path.iterdir())
    for script in ("deploy/copy-documents.py", "tests/ecosystem/packages/links.py"):
        subprocess.run([sys.executable, REPOSITORY / script, tmp_path], check=True)
