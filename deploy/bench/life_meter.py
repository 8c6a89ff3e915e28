"""Measures what a stage of the part `life` costs the servers, and what an application notices of it."""

import http.client
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from processes import COMMAND_SECONDS_MAX
from results import Record
from settings import BenchError
from systems import System, connect, request, server_addresses

APPLICATION_PAUSE_SECONDS = 0.05
MEMORY_PAUSE_SECONDS = 0.2
# The work that follows a stage has ended when these gauges have been zero for so long.
BACKGROUND_WORK = ("rangedb_engine_running_compactions", "rangedb_engine_running_flushes")
SETTLED_SECONDS = 6
# Linux counts the written bytes of each thread, and the start of its name says what they are. An apply thread writes
# RocksDB's log and the tables that it ingests.
WRITERS = {
    "raft-": "Raft log",
    "log-compaction": "its rewrites",
    "apply-": "apply",
    "rocksdb:high": "flushes",
    "rocksdb:low": "compactions",
}
OTHER_THREADS = "other"


@dataclass(frozen=True)
class Call:
    began: float
    seconds: float
    # Empty if it has succeeded.
    failure: str


@dataclass(frozen=True)
class Usage:
    """Of one server since its start."""

    cpu_seconds: float = 0
    stalled_seconds: float = 0
    ingested_bytes: float = 0
    written_bytes: dict[str, int] = field(default_factory=dict)


def measure(system: System, work: Callable[[], None]) -> Record:
    """The time and the 99th percentile are those of the work. All other figures include the compactions after it."""
    before, stop = usages(system), threading.Event()
    with ThreadPoolExecutor() as threads:
        application, memory = threads.submit(run_application, system, stop), threads.submit(peak_memory, system, stop)
        try:
            began = time.monotonic()
            work()
            ended = time.monotonic()
            settled = wait_until_settled(system)
        finally:
            stop.set()
    calls, spans = application.result(), {name: (before.get(name, Usage()), it) for name, it in usages(system).items()}
    latencies = sorted(call.seconds for call in calls if call.began < ended)
    failures = [call.failure for call in calls if call.failure]
    return {
        "seconds": ended - began,
        "settle_seconds": settled - ended,
        "calls": len(calls),
        "p99_seconds": latencies[len(latencies) * 99 // 100],
        "longest_seconds": max(call.seconds for call in calls),
        "failed": len(failures),
        "first_failure": failures[0] if failures else "",
        "memory_bytes": memory.result(),
        "cpu_seconds": sum(new.cpu_seconds - old.cpu_seconds for old, new in spans.values()),
        "stalled_seconds": sum(new.stalled_seconds - old.stalled_seconds for old, new in spans.values()),
        "ingested_bytes": {name: new.ingested_bytes - old.ingested_bytes for name, (old, new) in spans.items()},
        "written_bytes": {
            name: {what: size - old.written_bytes.get(what, 0) for what, size in new.written_bytes.items()}
            for name, (old, new) in spans.items()
        },
    }


def run_application(system: System, stop: threading.Event) -> list[Call]:
    """Puts and gets one key over REST, without retries."""
    calls: list[Call] = []
    with closing(connect(server_addresses(system.settings, "server-1").http)) as connection:

        def call(method: str, value: bytes | None = None) -> bytes | None:
            began, answer, failure = time.monotonic(), None, ""
            try:
                answer = request(connection, method, "/keys/application/key", value)
            except (BenchError, OSError, http.client.HTTPException) as error:
                failure = repr(error)
                connection.close()
            calls.append(Call(began, time.monotonic() - began, failure))
            return answer

        while not stop.is_set():
            value = b"%d" % time.monotonic_ns()
            # A put that has failed may still take effect later.
            is_stale = call("PUT", value) is not None and call("GET") not in (value, None)
            if is_stale and not any(it.failure for it in calls):
                raise BenchError("the application has not read the value that it has written")
            stop.wait(APPLICATION_PAUSE_SECONDS)
    return calls


def peak_memory(system: System, stop: threading.Event) -> int:
    peak = 0
    while not stop.wait(MEMORY_PAUSE_SECONDS):
        for name in list(system.processes.running):
            # The stage may just have killed the server.
            with suppress(LookupError, OSError):
                peak = max(peak, system.processes.memory_bytes(name, "VmRSS"))
    return peak


def wait_until_settled(system: System) -> float:
    """Returns the last time at which an engine was busy."""
    busy = time.monotonic()

    def is_settled() -> bool:
        nonlocal busy
        every = [system.metrics(name) for name in system.processes.running]
        if any(it[gauge] for it in every for gauge in BACKGROUND_WORK):
            busy = time.monotonic()
        return time.monotonic() >= busy + SETTLED_SECONDS

    system.processes.wait_until("the compactions have ended", is_settled, COMMAND_SECONDS_MAX)
    return busy


def usages(system: System) -> dict[str, Usage]:
    found = {}
    for name, cpu_seconds in system.processes.cpu_seconds().items():
        values = system.metrics(name)
        ingested = values["rangedb_engine_ingested_run_bytes_total"]
        written = written_bytes(system.processes.running[name].pid)
        found[name] = Usage(cpu_seconds, values["rangedb_engine_stalled_seconds_total"], ingested, written)
    return found


def written_bytes(pid: int) -> dict[str, int]:
    def counter(folder: Path) -> int:
        return int((folder / "io").read_text().partition("\nwrite_bytes:")[2].split()[0])

    process, written = Path(f"/proc/{pid}"), dict.fromkeys(WRITERS.values(), 0)
    for thread in (process / "task").iterdir():
        # The thread may have ended.
        with suppress(OSError):
            name = (thread / "comm").read_text()
            for start in filter(name.startswith, WRITERS):
                written[WRITERS[start]] += counter(thread)
    return {**written, OTHER_THREADS: counter(process) - sum(written.values())}
