"""Fixtures of the tests that run the programs of a manual. `tests/interface/programs/main.py` starts them."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import rust_programs
from database import Database
from launcher import Launcher


@pytest.fixture
def launcher(tmp_path: Path) -> Iterator[Launcher]:
    launcher = Launcher(tmp_path)
    yield launcher
    launcher.kill()
    launcher.check_no_panic()


@pytest.fixture
def database(launcher: Launcher) -> Database:
    dev = launcher.start_dev()
    dev.wait_for_ready_line()
    return Database(dev.address, dev.http, launcher.folder)


@pytest.fixture(scope="session")
def rust(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of the Rust programs: `guide`, `fixture`, and the client's examples."""
    folder = tmp_path_factory.mktemp("rust")
    rust_programs.build(folder)
    return folder
