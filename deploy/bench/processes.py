"""Starts, measures and stops processes. Only processes that were started here are signalled."""

import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from results import Record
from settings import BenchError, Settings

READY_SECONDS_MAX = 120
COMMAND_SECONDS_MAX = 1800
# These would change what the programs do, or are unknown to them.
HIDDEN_VARIABLES = ("RANGEDB_BIN_DIR", "RANGEDB_ENDPOINTS", "RANGEDB_OUTPUT", "RANGEDB_CERTS_DIR")


def environment(threads: int | None = None) -> dict[str, str]:
    variables = {name: value for name, value in os.environ.items() if name not in HIDDEN_VARIABLES}
    return variables if threads is None else {**variables, "TOKIO_WORKER_THREADS": str(threads)}


def processors() -> int:
    return len(os.sched_getaffinity(0))


def halves() -> tuple[list[int], list[int]]:
    """Of the processors. A single one is in both."""
    every = sorted(os.sched_getaffinity(0))
    return every[: len(every) // 2] or every, every[len(every) // 2 :]


@contextmanager
def on_processors(chosen: list[int]) -> Iterator[None]:
    """Programs that start in the block stay on these processors."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, chosen)
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


def cli(settings: Settings, endpoints: Sequence[str], *arguments: object) -> Record:
    """Runs `rangedb-cli`, and returns the last JSON document that it prints. A list is the field `items`."""
    words = [str(argument) for argument in arguments]
    program = settings.load_program if words[0] == "bench" else settings.programs / "rangedb-cli"
    command = [str(program), "--output", "json", "--endpoints", ",".join(endpoints), *words]
    # The load generator shares the processors with the servers. With fewer threads, it spends less on waking them.
    threads = max(1, processors() // 2) if words[0] == "bench" else None
    try:
        done = subprocess.run(
            command,
            env=environment(threads),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
        )
    except subprocess.TimeoutExpired:
        raise BenchError(f"`{' '.join(words)}` has not ended after {COMMAND_SECONDS_MAX} s") from None
    if done.returncode != 0:
        raise BenchError(f"`{' '.join(words)}` failed: {done.stderr.strip()[-500:]}")
    lines = done.stdout.splitlines()
    document = json.loads(lines[-1]) if lines else {}
    return document if isinstance(document, dict) else {"items": document}


def output_of(program: object, *arguments: object, options: dict[str, Any] | None = None) -> str:
    """Runs a program to its end. `options` are those of `Popen`."""
    command = [str(word) for word in (program, *arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX, **(options or {}))
    if done.returncode != 0:
        raise BenchError(f"{Path(command[0]).name} failed: {done.stderr.strip()[-500:]}")
    return str(done.stdout).strip()


def tree_cpu_seconds(pid: int) -> float:
    """Of a process with its running and ended children, in which PostgreSQL does its work."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    used = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        with suppress(FileNotFoundError, ProcessLookupError):
            used += tree_cpu_seconds(int(child))
    return used


class Processes:
    """The processes of one system, with a folder for their data and logs. The end of a `with` block kills them, and
    deletes their data."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.data = folder / "data"
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Processes:
        shutil.rmtree(self.data, ignore_errors=True)
        self.data.mkdir(parents=True)
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.running.values():
            process.kill()
        for process in self.running.values():
            process.wait()
        shutil.rmtree(self.data, ignore_errors=True)

    def start(self, name: str, *command: object, options: dict[str, Any] | None = None) -> subprocess.Popen[bytes]:
        """`name` is the kind of the process, a hyphen and a number. `options` are those of `Popen`."""
        options = {"env": environment(), **(options or {})}
        with (self.folder / f"{name}.log").open("wb") as log:
            words = [str(word) for word in command]
            process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)
        self.running[name] = process
        return process

    @contextmanager
    def killed(self, name: str) -> Iterator[None]:
        """Kills a process, and starts it again at the end of the block. Its log so far gets the suffix `.killed`."""
        process = self.running.pop(name)
        process.kill()
        process.wait()
        yield
        (self.folder / f"{name}.log").replace(self.folder / f"{name}.killed")
        self.start(name, *process.args)

    @contextmanager
    def paused(self, name: str) -> Iterator[None]:
        self.running[name].send_signal(signal.SIGSTOP)
        yield
        self.running[name].send_signal(signal.SIGCONT)

    def destroy(self, name: str) -> None:
        """Kills a process for good, and deletes its data."""
        process = self.running.pop(name)
        process.kill()
        process.wait()
        shutil.rmtree(self.data / name)

    def check_running(self) -> None:
        for name, process in self.running.items():
            if process.poll() is not None:
                raise BenchError(f"{name} has ended with {process.returncode}; see {self.folder / name}.log")

    def wait_until(self, what: str, condition: Callable[[], bool], seconds: float = READY_SECONDS_MAX) -> None:
        """A condition that raises an error does not hold yet."""
        deadline, why = time.monotonic() + seconds, ""
        while time.monotonic() < deadline:
            self.check_running()
            try:
                if condition():
                    return
            except (BenchError, OSError) as error:
                why = f": {error}"
            time.sleep(0.2)
        raise BenchError(f"waited {seconds} s in vain until {what}{why}; see the logs in {self.folder}")

    def memory_bytes(self, name: str, field: str) -> int:
        """`VmRSS` is the resident memory of a process, and `VmHWM` the most that it has had."""
        status = Path(f"/proc/{self.running[name].pid}/status").read_text()
        return int(status.partition(f"{field}:")[2].split()[0]) * 1024

    def cpu_seconds(self) -> dict[str, float]:
        """The processor time so far, for each process."""
        return {name: tree_cpu_seconds(it.pid) for name, it in self.running.items() if it.poll() is None}
