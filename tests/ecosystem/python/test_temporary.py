"""`dev --temporary`."""

import re
import subprocess

import pytest
from launcher import ENVIRONMENT, WAIT_SECONDS, Launcher, program


@pytest.fixture
def temporary(tmp_path):
    """A TMPDIR with the folder of another database, which is all that may be there after the test."""
    folder = tmp_path / "tmp"
    other = folder / "rangedb-dev-0"
    other.mkdir(parents=True)
    yield folder
    assert list(folder.rglob("*")) == [other]


def run(temporary, *command):
    environment = ENVIRONMENT | {"TMPDIR": str(temporary), "PATH": str(program(""))}
    options = {"capture_output": True, "text": True, "timeout": WAIT_SECONDS}
    return subprocess.run(command, cwd=temporary.parent, env=environment, **options)


def test_two_run_side_by_side_and_leave_the_settings_of_a_lasting_database_alone(temporary, tmp_path, database):
    lasting = {"RANGEDB_DATA_DIR": str(temporary / "rangedb-dev-0"), "RANGEDB_LISTEN": database.address}
    launcher = Launcher(tmp_path, {"TMPDIR": str(temporary), **lasting})
    with launcher.killed_on_failure():
        both = [launcher.launch(it, program("rangedb-cli"), "dev", "--temporary", "--nodes", it) for it in "12"]
        for dev in both:
            dev.wait_for_ready_line()
            dev.wait_for_url(
                re.search(r"ready grpc=\S+ http=(\S+)", dev.log.read_text()).expand(r"http://\1/health/ready")
            )
        assert len(list(temporary.glob("*/node-*"))) == 3
        assert [dev.stop() for dev in both] == [0, 0]


def test_a_refused_start_leaves_nothing(temporary, database):
    for flag, value in [("--data-dir", temporary / "rangedb-dev-0"), ("--listen", database.address)]:
        done = run(temporary, "rangedb-cli", "dev", "--temporary", flag, value)
        assert done.returncode != 0 and flag in done.stderr, done.stderr
