"""Transfers, a queue and plain operations beside etcd, on as little data as etcd usually holds.

Both systems run all the time, and one is measured at a time."""

from contextlib import ExitStack
from dataclasses import dataclass, replace
from statistics import mean

from processes import processors
from results import Record, Results, uncertainty
from settings import Settings, say
from splits import KEYS
from systems import System, etcd_version, started, wait_until_quiet

PART = "contention"
SYSTEMS = ("server", "etcd")
SECONDS = 3
# A row is repeated until the ratios between its systems have at most this standard error.
UNCERTAINTY_MAX = 0.05
ROUNDS_MIN, ROUNDS_MAX = 4, 12
COUNTS = ("operations", "conflicts", "errors")
RATES = ("ops_per_second", "start_ops_per_second", "end_ops_per_second")
# The rounds are short, and so is the wait for the compactions of the previous one.
QUIET_SECONDS_MAX = 0.3
BALANCE_BYTES = 8


@dataclass(frozen=True)
class KeySet:
    """The keys below `/NAME/`."""

    name: str
    keys: int
    # The work of `rangedb-cli bench` that writes their first values.
    filled_by: str

    def value_bytes(self, settings: Settings) -> int:
        return BALANCE_BYTES if self.filled_by == "transfer" else settings.value_bytes

    def flags(self, settings: Settings) -> list[object]:
        return ["--prefix", f"/{self.name}/", "--keys", self.keys, "--value-size", self.value_bytes(settings)]


@dataclass(frozen=True)
class Row:
    name: str
    title: str
    clients: int
    work: str
    key_set: KeySet


ACCOUNTS = KeySet("accounts", KEYS, "transfer")
HOT = KeySet("hot", 10, "transfer")
PLAIN = KeySet("plain", KEYS, "get")
# Each measurement fills a new queue.
JOBS = KeySet("queue", 100, "queue")
ROWS = [
    *(Row(f"transfer-{it}", f"transfers among {ACCOUNTS.keys:,} keys", it, "transfer", ACCOUNTS) for it in (1, 64)),
    *(Row(f"hot-{it}", "transfers among ten keys", it, "transfer", HOT) for it in (1, 16, 64)),
    Row("queue", f"queue of {JOBS.keys} jobs", 1, "queue", JOBS),
    Row("plain-put", "put", 64, "put", PLAIN),
    Row("plain-get", "get", 64, "get", PLAIN),
    Row("plain-batch", "batch of 10 puts", 64, "batch", PLAIN),
    Row("plain-scan", "scan of 100 keys", 64, "scan", PLAIN),
]


def run(settings: Settings, results: Results) -> None:
    settings = replace(settings, seconds=settings.seconds or SECONDS)
    rows = [row for row in ROWS if row.name in settings.rows] or ROWS
    key_sets = [it for it in (ACCOUNTS, HOT, PLAIN) if any(row.key_set == it for row in rows)]
    with ExitStack() as stack:
        systems = []
        for name in [it for it in SYSTEMS if it in settings.systems]:
            say(f"starting {name}")
            with results.attempt(f"the start of {name}"):
                system = stack.enter_context(started(name, settings))
                for key_set in key_sets:
                    briefly = ["--clients", 1, "--seconds", 0.2, "--warmup", 0.01]
                    system.bench(key_set.filled_by, *key_set.flags(settings), *briefly)
                systems.append(system)
        measure_rounds(rows, systems, settings, results)


def measure_rounds(rows: list[Row], systems: list[System], settings: Settings, results: Results) -> None:
    conditions = {"seconds": settings.seconds, "processors": processors()}
    headings = {it.name: f"etcd {etcd_version(settings)}" if it.speaks_etcd else "RangeDB" for it in systems}
    for number in range(settings.rounds or ROUNDS_MAX):
        for row in rows:
            for system in reversed(systems) if number % 2 else systems:
                with results.attempt(f"{row.name} of {system.name}"):
                    wait_until_quiet([it.processes for it in systems], QUIET_SECONDS_MAX)
                    figures = measure(row, system) | conditions
                    system.processes.check_running()
                    results.add(PART, row.name, system.name, round=number + 1, heading=headings[system.name], **figures)
                    say(f"round {number + 1}, {row.name}, {system.name}: {figures['ops_per_second']:,.0f}/s")
        if not settings.rounds and number + 1 >= ROUNDS_MIN:
            rows = [row for row in rows if needs_more_rounds(row, results)]


def needs_more_rounds(row: Row, results: Results) -> bool:
    records = [it for it in results.records if (it["run"], it["row"]) == (results.run, row.name)]
    return bool(records) and uncertainty(records) > UNCERTAINTY_MAX


def measure(row: Row, system: System) -> Record:
    before = sum(system.processes.cpu_seconds().values())
    reports = bench(row, system)
    figures = {name: sum(it[name] for it in reports) for name in COUNTS}
    figures |= {name: mean(it[name] for it in reports) for name in RATES}
    figures |= {f"{name}_ms": mean(it["latency_us"][name] for it in reports) / 1000 for name in ("p50", "p99")}
    used = sum(system.processes.cpu_seconds().values()) - before
    operations = figures["operations"] + sum(it["unmeasured_operations"] for it in reports)
    return figures | {"servers_cpu_us": used * 1e6 / max(1, operations)}


def bench(row: Row, system: System) -> list[Record]:
    settings, key_set = system.settings, row.key_set
    # A single client is much faster at the leader's server, so it spends a part of each round at every server.
    turns = [replace(system, endpoints=[it]) for it in system.endpoints] if row.clients == 1 else [system]
    seconds = settings.seconds / len(turns)
    load = ["--clients", row.clients, "--seconds", seconds, "--warmup", min(1, seconds / 5)]
    load += [] if key_set == JOBS else ["--no-fill"]
    return [it.bench(row.work, *key_set.flags(settings), *load) for it in turns]
