"""Applications in every language, each with one watch and one lock for its whole life.

For each line of input, an application writes that line in a transaction of its lock, expects it as the next change of
its watch, and prints `ok` or its error. With `pause`, it also prints `ok` inside the transaction, and waits there for a
further line. With `watch`, it writes nothing.
"""

import itertools
import os
import select
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from launcher import ENVIRONMENT, WAIT_SECONDS, program

_PYTHON = [sys.executable, Path(__file__).with_name("resident.py")]
COMMANDS = {
    "rust": [program("rangedb-resident")],
    "python": [*_PYTHON, "blocking"],
    "asyncio": [*_PYTHON, "asyncio"],
    "typescript": ["node", Path(os.environ["RANGEDB_NODE_PROJECT"]) / "resident.mjs"],
}


class Residents:
    def __init__(self) -> None:
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._values = itertools.count()

    def start(self, group: str, environment: dict[str, str], languages: Iterable[str] = COMMANDS) -> None:
        started = [f"{language}-{group}" for language in languages]
        for language, name in zip(languages, started):
            command, pipe = [*COMMANDS[language], name], subprocess.PIPE
            self._processes[name] = subprocess.Popen(command, 0, stdin=pipe, stdout=pipe, env=ENVIRONMENT | environment)
        assert {name: self._answer(name) for name in started} == dict.fromkeys(started, "ok")

    def ask(self, line: str = "") -> dict[str, str]:
        line = line or str(next(self._values))
        for process in self._processes.values():
            assert process.stdin
            process.stdin.write(f"{line}\n".encode())
        return {name: self._answer(name) for name in self._processes}

    def check(self, line: str = "") -> bool:
        failed = {name: answer for name, answer in self.ask(line).items() if answer != "ok"}
        assert not failed, str(failed)
        return True

    def check_failure(self, words: str, line: str = "") -> None:
        unclear = {name: answer for name, answer in self.ask(line).items() if words not in answer}
        assert not unclear, str(unclear)

    def close(self) -> None:
        for process in self._processes.values():
            with process:
                process.kill()

    def _answer(self, name: str) -> str:
        output = self._processes[name].stdout
        assert output and select.select([output], [], [], WAIT_SECONDS)[0], f"{name} does not answer"
        return output.readline().decode().strip()
