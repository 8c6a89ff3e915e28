"""A `dev` for the tests of queries, with its command line and `POST /query`.

`RANGEDB_BIN_DIR` names the folder of the programs.
"""

import contextlib
import http.client
import json
import os
import signal
import subprocess
import tempfile
import time
from pathlib import Path

LIMIT_SECONDS = 600
# Settings and proxies of the caller must not affect the programs.
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith("RANGEDB_") and not name.lower().endswith("_proxy")
}
# As after Ctrl-C, the tests then end the process that they have started.
signal.signal(signal.SIGTERM, signal.default_int_handler)


class Database:
    def __init__(self, folder, grpc_address, http_address):
        self.folder, self.http_address = folder, http_address
        path = f"{os.environ['RANGEDB_BIN_DIR']}:{os.environ['PATH']}"
        self.environment = {**ENVIRONMENT, "PATH": path, "RANGEDB_ENDPOINTS": grpc_address}
        self.environment["XDG_STATE_HOME"] = str(folder / "state")

    def run(self, *command, stdin=b""):
        """Returns the exit code, stdout and stderr."""
        options = {"env": self.environment, "cwd": self.folder, "timeout": LIMIT_SECONDS}
        done = subprocess.run(command, input=stdin, capture_output=True, **options)
        return done.returncode, done.stdout.decode(), done.stderr.decode()

    def cli(self, *arguments, stdin=b""):
        code, out, errors = self.run("rangedb-cli", "--timeout", f"{LIMIT_SECONDS}s", *arguments, stdin=stdin)
        assert code == 0, f"{arguments}: {errors}"
        return out

    def load(self, values):
        """Writes a dictionary of texts."""
        lines = (json.dumps({"key": key, "value": value}) for key, value in values.items())
        self.cli("import", "-", "--format", "json", stdin="\n".join(lines).encode())

    def post(self, body, target="/query", accept="application/json"):
        """Returns the status and the text of the answer."""
        with contextlib.closing(http.client.HTTPConnection(self.http_address, timeout=LIMIT_SECONDS)) as connection:
            connection.request("POST", target, body.encode(), {"Content-Type": "application/json", "Accept": accept})
            response = connection.getresponse()
            return response.status, response.read().decode()


@contextlib.contextmanager
def database():
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        command = [Path(os.environ["RANGEDB_BIN_DIR"]) / "rangedb-cli", "dev", "--data-dir", folder / "data"]
        command += ["--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0"]
        out, log = folder / "dev.out", folder / "dev.log"
        with out.open("wb") as stdout, log.open("wb") as stderr:
            process = subprocess.Popen(command, env=ENVIRONMENT, stdout=stdout, stderr=stderr)
        try:
            deadline = time.monotonic() + LIMIT_SECONDS
            while not out.read_text().endswith("\n"):
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.02)
            addresses = dict(word.split("=", 1) for word in out.read_text().split() if "=" in word)
            yield Database(folder, addresses["grpc"], addresses["http"])
            assert process.poll() is None and " ERROR " not in log.read_text(), log.read_text()
        finally:
            process.kill()
            process.wait()
