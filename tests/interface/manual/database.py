"""An empty database for one test, and the means to run programs against it."""

import json
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from documents import REPOSITORY
from launcher import ENVIRONMENT, WAIT_SECONDS, fetch, program

# The tree with the source of the clients.
CLIENTS = Path(os.environ.get("RANGEDB_TEST_CLIENTS", REPOSITORY))


def run(*command: str | Path, cwd: Path, **variables: str) -> str:
    """The output of a command that must succeed. It finds RangeDB's programs by their names."""
    environment = ENVIRONMENT | {"PATH": f"{program('')}:{ENVIRONMENT['PATH']}"} | variables
    done = subprocess.run(
        command, cwd=cwd, env=environment, input="", capture_output=True, text=True, timeout=5 * WAIT_SECONDS
    )
    assert done.returncode == 0, f"{command[0]} has failed:\n{done.stdout}{done.stderr}"
    return done.stdout


@dataclass(frozen=True)
class Database:
    grpc: str
    http: str
    folder: Path

    def with_addresses(self, text: str) -> str:
        """Replaces the default addresses, which the manual shows."""
        return text.replace("127.0.0.1:8081", self.grpc).replace("127.0.0.1:8080", self.http)

    def run(self, *command: str | Path) -> str:
        return run(*command, cwd=self.folder, RANGEDB_ENDPOINTS=self.grpc)

    def put(self, key: str, value: str) -> str:
        """Returns the version."""
        return self.run("rangedb-cli", "put", "--timeout", "60s", key, value).strip()

    def entries(self, prefix: str = "") -> dict[str, dict[str, Any]]:
        page = json.loads(fetch(f"http://{self.http}/keys?prefix={prefix}"))
        return {entry["key"]: entry for entry in page["entries"]}

    def values(self, prefix: str = "") -> dict[str, str]:
        return {key: entry["value"] for key, entry in self.entries(prefix).items()}
