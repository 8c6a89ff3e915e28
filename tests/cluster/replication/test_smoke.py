"""Runs the commands of docs/operate/replication.md, in their order."""

import os
import re
import subprocess

from documents import MANUAL
from launcher import ENVIRONMENT, WAIT_SECONDS
from regions import RegionsTest

PAGE = MANUAL / "docs/operate/replication.md"


class Drill(RegionsTest):
    DELAY = 0

    def test_the_commands_of_the_documentation_work(self):
        script = "\n".join(re.findall(r"^```sh\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL))
        path = f"{os.environ['RANGEDB_BIN_DIR']}:{os.environ['PATH']}"
        environment = ENVIRONMENT | {"PATH": path, "EAST": self.east.native[0], "WEST": self.west.native[0]}
        done = subprocess.run(
            ["bash", "-euxo", "pipefail", "-c", script],
            cwd=self.east.folder.parent,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        self.assertRegex(done.stdout, r"orders/3\s+lost")
        self.east.put("orders/east", "e")
        self.west.put("orders/west", "w")
        self.east.catch_up("orders", self.west)
        self.west.catch_up("orders", self.east)
        wanted = {"1": "first", "2": "second", "4": "after the loss", "east": "e", "west": "w"}
        for region in (self.east, self.west):
            self.assertEqual(region.dump("orders/"), {f"orders/{key}": value for key, value in wanted.items()})
