"""The same plain program in each language, with RangeDB's client and with that language's usual driver for PostgreSQL.

`programs.py` describes the programs and their works."""

import time
from contextlib import ExitStack, closing
from itertools import product

import accounts
import postgres
from postgres import Postgres
from programs import LANGUAGES, Program
from results import Results
from settings import Settings, say
from systems import FOUNDERS, System, server_addresses, started, wait_until_quiet

PART = "clients"
WORKS = ("get", "put", "transfer", "scan", "query")
CALLERS = [1, 64]
ROUNDS, SECONDS, WARMUP_SECONDS = 3, 0.5, 0.15
# For the compactions and merges after an import.
QUIET_SECONDS_MAX = 45
RANGEDB, PREVIOUS = "RangeDB", "the previous release"


def run(settings: Settings, results: Results) -> None:
    accounts.check_sizes(settings)
    with (
        results.attempt("the benchmark of clients"),
        started("server", settings) as cluster,
        postgres.started(settings) as rival,
    ):
        for loaded, keys in zip([0, *settings.keys], settings.keys):
            began = time.monotonic()
            for database, numbers in ((cluster, range(loaded, keys)), (rival, range(keys))):
                with accounts.file_for(database, numbers) as file:
                    accounts.load(database, file)
            rival.settle()
            wait_until_quiet([cluster.processes], QUIET_SECONDS_MAX)
            say(f"both systems have {keys:,} keys after {time.monotonic() - began:.0f} s")
            for name in settings.languages:
                with results.attempt(f"{name} on {keys:,} keys"), ExitStack() as stack:
                    programs = programs_of(name, keys, cluster, rival)
                    for program in programs.values():
                        stack.enter_context(closing(program))
                    measure_rounds(name, keys, programs, settings, results)
            with results.attempt(f"the total of {keys:,} accounts"):
                accounts.check_total(cluster, keys)
                accounts.check_total(rival, keys)


def programs_of(name: str, keys: int, cluster: System, rival: Postgres) -> dict[str, Program]:
    language, settings = LANGUAGES[name], cluster.settings
    urls = [f"http://{server_addresses(settings, it).http}" for it in FOUNDERS]
    endpoints = ",".join(urls if name == "typescript" else cluster.endpoints)
    setup = accounts.setup(settings, keys, max(settings.clients or CALLERS))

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
