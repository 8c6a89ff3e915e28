"""Replication between two clusters of three `server`: the first copy, the lag, its cost for the source, and switches.

Each cluster has half of the processors, so that the standby's work does not count as a cost for the source."""

from __future__ import annotations

import http.client
import random
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace

from processes import halves, on_processors
from records import PATIENT, RECORD_VALUE_BYTES, check_count, import_records
from results import Record, Results
from settings import BenchError, Settings, say
from splits import KEYS, fix_ranges
from systems import System, started, wait_until_quiet

PART = "replication"
LINK, PREFIX = "bench", "/replicated/"
MARKER_PATH = f"/keys/{PREFIX}marker"
PORT_DISTANCE = 100
POLL_SECONDS = 0.01
WAIT_SECONDS_MAX = 60


@dataclass(frozen=True)
class Pair:
    source: System
    standby: System
    results: Results

    def add(self, title: str, figure: float) -> None:
        self.results.add(PART, title, "server", figure=figure)
        say(f"{title}: {figure:,.2f}")

    def add_times(self, title: str, seconds: list[float]) -> None:
        self.add(f"{title}, median, s", statistics.median(seconds))
        self.add(f"{title}, maximum, s", max(seconds))


def run(settings: Settings, results: Results) -> None:
    with results.attempt("replication"), two_clusters(settings, results) as pair:
        copy(pair)
        pair.add_times("lag at rest", delays(pair, settings.replication_seconds))
        load(pair)
        switch_back_and_forth(pair)


@contextmanager
def two_clusters(settings: Settings, results: Results) -> Iterator[Pair]:
    """The load generator gets the processors of the source."""
    first, second = halves()
    own = replace(settings, folder=settings.folder / "standby", port_offset=settings.port_offset + PORT_DISTANCE)
    with (
        on_processors(second),
        started("server", own) as standby,
        on_processors(first),
        started("server", replace(settings, folder=settings.folder / "source")) as source,
    ):
        fix_ranges(source, source.settings.split_by_load)
        fix_ranges(standby, standby.settings.split_by_load)
        yield Pair(source, standby, results)


def copy(pair: Pair) -> None:
    source, standby, count = pair.source, pair.standby, pair.source.settings.replication_keys
    import_records(source, f"{PREFIX}copied/", count, RECORD_VALUE_BYTES)
    source.cli("admin", "replication", "allow", LINK, "--prefix", PREFIX)
    wait_until_quiet([source, standby])
    began = time.monotonic()
    standby.cli("admin", "replication", "create", LINK, "--from", ",".join(source.endpoints), "--wait", *PATIENT)
    seconds = time.monotonic() - began
    check_count("the standby", standby.cli("range", "--prefix", PREFIX, "--count", *PATIENT)["count"], count)
    pair.add(f"first copy of {count:,} keys with values of {RECORD_VALUE_BYTES} bytes, keys a second", count / seconds)


def connect(system: System) -> closing[http.client.HTTPConnection]:
    host, _, port = system.endpoints[0].rpartition(":")
    return closing(http.client.HTTPConnection(host, int(port) - 1, timeout=WAIT_SECONDS_MAX))


def call(connection: http.client.HTTPConnection, method: str, value: str | None = None) -> str | None:
    """Reads or writes the marker. None after an error."""
    connection.request(method, MARKER_PATH, value)
    response = connection.getresponse()
    text = response.read().decode()
    return text if response.status == 200 else None


def delay(pair: Pair) -> float:
    """The time from the answer to a write until the standby shows it."""
    with connect(pair.source) as source, connect(pair.standby) as standby:
        value = str(time.time_ns())
        if call(source, "PUT", value) is None:
            raise BenchError("the source has refused a write")
        began = time.monotonic()
        while call(standby, "GET") != value:
            if time.monotonic() - began > WAIT_SECONDS_MAX:
                raise BenchError(f"a write has not reached the standby after {WAIT_SECONDS_MAX} s")
            time.sleep(POLL_SECONDS)
        return time.monotonic() - began


def delays(pair: Pair, seconds: float) -> list[float]:
    """The pauses are random, so that the writes do not fall into step with the link."""
    end, found = time.monotonic() + seconds, []
    while not found or time.monotonic() < end:
        time.sleep(random.uniform(0, 0.3))
        found.append(delay(pair))
    return found


def load(pair: Pair) -> None:
    """Rounds with the link paused and following alternate."""
    source, settings = pair.source, pair.source.settings
    seconds = settings.replication_seconds

    def put(*flags: object) -> Record:
        keys = ["--prefix", f"{PREFIX}load/", "--keys", KEYS, "--value-size", settings.value_bytes]
        return source.bench("put", *keys, "--seconds", seconds, "--warmup", min(1, seconds / 5), *flags)

    @contextmanager
    def paused() -> Iterator[None]:
        pair.standby.cli("admin", "replication", "pause", LINK)
        wait_until_quiet([source, pair.standby])
        yield
        pair.standby.cli("admin", "replication", "resume", LINK)
        delay(pair)
        wait_until_quiet([source, pair.standby])

    with paused():
        rate = max(1, round(put("--clients", 256)["ops_per_second"] / 2))
    pair.add("half of the source's peak rate, puts a second", rate)
    lags, latencies = [], {"paused": [], "following": []}
    for _ in range((settings.rounds + 1) // 2):
        with paused():
            latencies["paused"].append(put("--rate", rate)["latency_us"]["p99"] / 1000)
        with ThreadPoolExecutor() as pool:
            loaded = pool.submit(put, "--rate", rate)
            lags += delays(pair, seconds)
            latencies["following"].append(loaded.result()["latency_us"]["p99"] / 1000)
    pair.add_times("lag at that rate", lags)
    for state, figures in latencies.items():
        pair.add(f"99th percentile of the source's puts at that rate, link {state}, ms", statistics.median(figures))


def switch_back_and_forth(pair: Pair) -> None:
    gaps, (source, standby) = [], (pair.source, pair.standby)
    for _ in range((source.settings.rounds + 1) // 2):
        delay(Pair(source, standby, pair.results))
        with ThreadPoolExecutor() as pool:
            flags = ["--reverse-from", ",".join(standby.endpoints)]
            switching = pool.submit(standby.cli, "admin", "replication", "switch", LINK, *flags)
            gaps.append(time_without_writes(source, standby, switching))
            switching.result()
        source, standby = standby, source
    pair.add_times("time without writes during a switch", gaps)


def time_without_writes(source: System, standby: System, switching: Future[Record]) -> float:
    """From the last write that the source acknowledges to the first one that the standby acknowledges."""
    last = time.monotonic()
    with connect(source) as old, connect(standby) as new:
        while time.monotonic() - last < WAIT_SECONDS_MAX:
            if call(old, "PUT", "old") is not None:
                last = time.monotonic()
            elif call(new, "PUT", "new") is not None:
                return time.monotonic() - last
            if switching.done():
                switching.result()
            time.sleep(POLL_SECONDS)
    raise BenchError(f"no cluster has taken a write for {WAIT_SECONDS_MAX} s")
