"""What the tests in the box of `box.sh` share. Their processes end with the box."""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

LIMIT_SECONDS = 600

if "RANGEDB_TEST_BOX" not in os.environ:
    sys.exit("these tests remove all containers and volumes, so they run only through run.sh")


def run(script: str, code: int = 0) -> str:
    """Runs Bash, checks its exit code, and returns stdout and stderr."""
    command = ["bash", "-e", "-o", "pipefail", "-O", "expand_aliases", "-c", f"exec 2>&1\n{script}"]
    done = subprocess.run(command, input="", capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False)
    assert done.returncode == code, f"{script}\nexits with {done.returncode}:\n{done.stdout}"
    return done.stdout.strip()


def wait_for(script: str) -> str:
    deadline = time.monotonic() + LIMIT_SECONDS
    while time.monotonic() < deadline:
        try:
            return run(script)
        except AssertionError:
            time.sleep(0.3)
    return run(script)


def commands_of(page: str) -> list[str]:
    return re.findall(r"(?ms)^```sh\n(.*?)^```$", Path("/source", page).read_text(encoding="utf-8"))


def start_docker() -> None:
    """Also builds the images of `make image`. Rootless Docker needs no cgroups, and so applies no limits."""
    daemon = "dockerd --rootless --host unix:///run/docker.sock --data-root /var/lib/docker"
    run(f"XDG_RUNTIME_DIR=/run {daemon} &>/var/log/docker.log &")
    wait_for("docker version || { tail /var/log/docker.log; false; }")
    os.environ.update(RANGEDB_BIN_DIR="/programs", RANGEDB_TEST_IMAGE="1")
    print(run("/source/deploy/image.sh"))
