"""Runs the programs in `clients/`, which are the same plain program in each language.

Each reads lines of JSON. The first has `system`, `address`, `keys`, `text` and `callers_max`. Each further one has
`work`, `distribution`, `callers` and `seconds`, and is answered with the number of operations that the callers have
finished. A program ends at the first error or wrong result.

The works choose among the accounts of `accounts.py`:

    get       reads one
    put       replaces one with an odd number, with the first balance
    batch     does the same to ten different ones, atomically
    transfer  reads two with even numbers, and moves 1 between them, so that the total of all balances stays
    scan      reads 100 neighbours
    query     counts 100 neighbours and sums their balances, in the server

Only the programs in Rust and Go have `batch`, and another distribution than `uniform`. With `zipfian`, the rank r of n
is the nearest integer to a number between 0.5 and n + 0.5 whose density is proportional to x^-0.99. That is within a
tenth of Zipf's law for the first rank, and closer for the others. A multiplication by a prime, modulo n, then spreads
the popular ranks over all accounts.
"""

import ctypes
import json
import select
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from processes import environment
from results import Record
from settings import CACHE, BenchError

# For the start of a program, and for the calls that are open at the end of a round.
LATE_SECONDS_MAX = 60
SOURCES, PROGRAMS = Path(__file__).parent / "clients", CACHE / "bench-clients"


@dataclass(frozen=True)
class Language:
    title: str
    driver: str
    # Its name for `clients/prepare.sh`, and in PROGRAMS.
    program: str
    script: str = ""
    # Whether the client of the previous release is measured too, with gets.
    has_previous: bool = False

    def command(self, suffix: str = "") -> list[object]:
        program = PROGRAMS / (self.program + suffix)
        if not program.exists():
            raise BenchError(f"{program} is missing; run `deploy/bench.sh prepare`")
        if self.program == "python":
            return [program / "bin/python", "-B", SOURCES / "python" / self.script]
        return ["node", program / self.script] if self.script else [program]


LANGUAGES = {
    "rust": Language("Rust", "tokio-postgres", "rust"),
    "go": Language("Go", "pgx", "go"),
    "typescript": Language("TypeScript", "node-postgres", "typescript", "main.ts", has_previous=True),
    "asyncio": Language("Python, asyncio", "asyncpg", "python", "with_asyncio.py", has_previous=True),
    "threads": Language("Python, threads", "psycopg", "python", "with_threads.py"),
}


class Program:
    """Starts with its first round, and again after a failure."""

    def __init__(self, command: list[object], setup: Record, log: Path) -> None:
        self.command, self.setup, self.log = [str(word) for word in command], setup, log
        self.process: subprocess.Popen[str] | None = None

    def close(self) -> None:
        if self.process:
            self.process.kill()
            self.process.communicate()
        self.process = None

    def measure(self, work: str, callers: int, seconds: float, distribution: str = "uniform") -> Record:
        orders = [{"work": work, "distribution": distribution, "callers": callers, "seconds": seconds}]
        if not self.process:
            with self.log.open("w") as log:
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
                # A backtrace would hide the error, which is taken from the end of the log.
                variables = environment() | {"RUST_BACKTRACE": "0"}
                self.process = subprocess.Popen(self.command, env=variables, text=True, **pipes)
            orders.insert(0, self.setup)
        process, clock = self.process, cpu_clock(self.process.pid)
        began, used = time.monotonic(), time.clock_gettime(clock)
        with suppress(BrokenPipeError):
            print(*map(json.dumps, orders), sep="\n", file=process.stdin, flush=True)
        has_answered = select.select([process.stdout], [], [], seconds + LATE_SECONDS_MAX)[0]
        if not (answer := has_answered and process.stdout.readline()):
            self.close()
            raise BenchError(f"the program {'has failed' if has_answered else 'hangs'}: {self.log.read_text()[-500:]}")
        took, used = time.monotonic() - began, time.clock_gettime(clock) - used
        count = int(answer)
        return {"operations": count, "ops_per_second": count / took, "cpu_us": used * 1e6 / max(1, count)}


def cpu_clock(pid: int) -> int:
    """Of all threads of a process. /proc counts only hundredths of a second."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise BenchError(f"the processor time of process {pid} cannot be read: error {error}")
    return clock.value
