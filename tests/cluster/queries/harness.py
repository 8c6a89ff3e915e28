"""A `dev` for the tests of queries, with its command line and `POST /query`.

`RANGEDB_BIN_DIR` names the folder of the programs.
"""

import contextlib
import http.client
import json
import os
import subprocess

from launcher import ENVIRONMENT, Launcher, scratch_folder

LIMIT_SECONDS = 600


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
    with scratch_folder() as folder:
        dev = Launcher(folder).start_dev()
        try:
            dev.wait_for_ready_line()
            yield Database(folder, dev.address, dev.http)
            assert dev.check_alive() and " ERROR " not in dev.log.read_text(), dev.log.read_text()
        finally:
            dev.kill()
