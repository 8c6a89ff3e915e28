"""The same plain program in each language, with RangeDB's client and with that language's usual driver for PostgreSQL.

The programs are in `clients/`. Each reads lines of JSON. The first has `system`, `address`, `keys`, `text` and
`callers_max`. Each further one has `work`, `callers` and `seconds`, and is answered with the number of operations that
the callers have finished. A program ends at the first error or wrong result.

An account has a number below `keys`, a balance and a text. The works choose accounts at random:

    get       reads one
    put       replaces one with an odd number, with the first balance
    transfer  reads two with even numbers, and moves 1 between them, so that the total of all balances stays
    scan      reads 100 neighbours
    query     counts 100 neighbours and sums their balances, in the server
"""

import ctypes
import json
import random
import select
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from itertools import batched, product
from pathlib import Path

import postgres
from postgres import Postgres, random_text
from processes import environment
from results import Record, Results
from settings import CACHE, BenchError, Settings, say
from systems import FOUNDERS, System, server_addresses, started, wait_until_quiet

PART = "clients"
WORKS = ("get", "put", "transfer", "scan", "query")
CALLERS = [1, 64]
ROUNDS, SECONDS, WARMUP_SECONDS = 3, 0.5, 0.15
# For the start of a program, and for the calls that are open at the end of a round.
LATE_SECONDS_MAX = 60
# For the compactions and merges after an import.
QUIET_SECONDS_MAX = 45
BALANCE = 1000
DOCUMENT = f'{{"balance":{BALANCE},"text":"%s"}}'
KEYS_MIN = 200
LINES_PER_WRITE = 10_000
RANGEDB, PREVIOUS = "RangeDB", "the previous release"
SOURCES, PROGRAMS = Path(__file__).parent / "clients", CACHE / "bench-clients"
COPY = """
SET client_min_messages = warning;
DROP TABLE IF EXISTS accounts;
CREATE TABLE accounts (id bigint, balance bigint, text text);
COPY accounts FROM STDIN (FREEZE)"""


@dataclass(frozen=True)
class Language:
    title: str
    driver: str
    # Its name for `clients/prepare.sh`, and in PROGRAMS.
    program: str
    script: str = ""
    # Whether the client of the previous release is measured too, with gets.
    has_previous: bool = False

    def command(self, suffix: str) -> list[object]:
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

    def measure(self, work: str, callers: int, seconds: float) -> Record:
        orders = [{"work": work, "callers": callers, "seconds": seconds}]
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
        return {"ops_per_second": int(answer) / took, "cpu_us": used * 1e6 / max(1, int(answer))}


def cpu_clock(pid: int) -> int:
    """Of all threads of a process. /proc counts only hundredths of a second."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise BenchError(f"the processor time of process {pid} cannot be read: error {error}")
    return clock.value


def run(settings: Settings, results: Results) -> None:
    if min(settings.keys) < KEYS_MIN or text_length(settings) < 2:
        raise BenchError(f"RANGEDB_BENCH_KEYS must be at least {KEYS_MIN}, and RANGEDB_BENCH_VALUE at least 28")
    with (
        results.attempt("the benchmark of clients"),
        started("server", settings) as cluster,
        postgres.started(settings) as rival,
    ):
        for loaded, keys in zip([0, *settings.keys], settings.keys):
            began = time.monotonic()
            import_accounts(cluster, range(loaded, keys))
            copy_accounts(rival, range(keys))
            wait_until_quiet([cluster], QUIET_SECONDS_MAX)
            say(f"both systems have {keys:,} keys after {time.monotonic() - began:.0f} s")
            for name in settings.languages:
                with results.attempt(f"{name} on {keys:,} keys"), ExitStack() as stack:
                    programs = programs_of(name, keys, cluster, rival)
                    for program in programs.values():
                        stack.enter_context(closing(program))
                    measure_rounds(name, keys, programs, settings, results)
            with results.attempt(f"the total of {keys:,} accounts"):
                check_totals(cluster, rival, keys)


def text_length(settings: Settings) -> int:
    return settings.value_bytes - len(DOCUMENT % "")


def lines_of(template: str, numbers: range, settings: Settings) -> Iterator[str]:
    """In large pieces. The template has places for the number and the text of an account."""
    length = text_length(settings)
    for piece in batched(numbers, LINES_PER_WRITE, strict=False):
        yield "".join(template % (it, random.randbytes(length // 2 + 1).hex()[:length]) for it in piece)


def import_accounts(cluster: System, numbers: range) -> None:
    file = cluster.processes.data / "accounts.tsv"
    with file.open("w") as output:
        output.writelines(lines_of(f"accounts/%010d\t{DOCUMENT}\n", numbers, cluster.settings))
    cluster.cli("import", file, "--format", "tsv")
    file.unlink()


def copy_accounts(rival: Postgres, numbers: range) -> None:
    """Into a new table, which lets the rows be frozen, and the index be built by sorting."""
    rival.copy(COPY, lines_of(f"%d\t{BALANCE}\t%s\n", numbers, rival.settings))
    rival.query("ALTER TABLE accounts ADD PRIMARY KEY (id); ANALYZE accounts")
    level = "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= pg_current_wal_flush_lsn()"
    rival.processes.wait_until("both standbys have caught up", lambda: rival.query(level) == "2")
    # Only now, because it deletes the log.
    rival.query("CHECKPOINT")


def check_totals(cluster: System, rival: Postgres, keys: int) -> None:
    own = cluster.cli("--timeout", "2m", "query", 'SELECT sum(balance) AS total FROM "accounts/"')["total"]
    other = rival.query("SELECT sum(balance) FROM accounts")
    if not int(own) == int(other) == keys * BALANCE:
        raise BenchError(f"RangeDB has {own} and PostgreSQL {other}, instead of {keys * BALANCE}")


def programs_of(name: str, keys: int, cluster: System, rival: Postgres) -> dict[str, Program]:
    language, settings = LANGUAGES[name], cluster.settings
    urls = [f"http://{server_addresses(settings, it).http}" for it in FOUNDERS]
    endpoints = ",".join(urls if name == "typescript" else cluster.endpoints)
    setup = {"keys": keys, "text": random_text(text_length(settings)), "callers_max": max(settings.clients or CALLERS)}

    def program(system: str, address: str, suffix: str = "") -> Program:
        log = settings.folder / f"{name}-{system}{suffix}.log"
        return Program(language.command(suffix), setup | {"system": system, "address": address}, log)

    programs = {RANGEDB: program("rangedb", endpoints), Postgres.name: program("postgres", rival.url())}
    return programs | ({PREVIOUS: program("rangedb", endpoints, "-previous")} if language.has_previous else {})


def measure_rounds(name: str, keys: int, programs: dict[str, Program], settings: Settings, results: Results) -> None:
    seconds, counts = settings.seconds or SECONDS, settings.clients or CALLERS
    works = [it for it in WORKS if it in settings.rows] or WORKS
    for number, work, callers in product(range(settings.rounds or ROUNDS), works, counts):
        systems = [it for it in programs if it != PREVIOUS or (work, callers) == ("get", max(counts))]
        first = number % len(systems)
        for system in systems[first:] + systems[:first]:
            what = f"{name}, {keys:,} keys, {work} by {callers}, {system}"
            with results.attempt(what):
                programs[system].measure(work, callers, settings.warmup or WARMUP_SECONDS)
                figures = programs[system].measure(work, callers, seconds)
                conditions = {"language": name, "keys": keys, "callers": callers, "seconds": seconds}
                results.add(PART, work, system, round=number + 1, **conditions, **figures)
                say(f"round {number + 1}, {what}: {figures['ops_per_second']:,.0f}/s, {figures['cpu_us']:,.0f} µs")
