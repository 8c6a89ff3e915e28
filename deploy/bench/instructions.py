"""Counts the instructions of a get, a scan and a put with callgrind.

`rangedb-cli dev` runs under callgrind with fixed keys, and one client calls it. callgrind writes its counts whenever a
request arrives, so each window has all that placement, node and gateway do for one operation. Timers and background
work only add to a window, so the figure is a low quantile of a fixed number of windows."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

from processes import Processes, cli
from results import Results
from settings import BenchError, Settings, say
from systems import address, wait_until_ready

# The function of the HTTP/2 library that is called once for each request.
BOUNDARY = "*h2::server::Peer*convert_poll_message*"
KEYS = 1_000
WARMUP_WINDOWS = 20
WINDOWS = 100
QUANTILE = 0.25
# The puts are last, so that each key that is read has one version.
WORK = {"get": "get", "scan": "scan of 100 keys", "put": "put"}


def run(settings: Settings, results: Results) -> None:
    with results.attempt("the count of instructions"), Processes(settings.folder / "callgrind") as processes:
        if not shutil.which("valgrind"):
            raise BenchError("valgrind is not installed")
        endpoint, pid = start(settings, processes)
        keys = ["--keys", KEYS, "--value-size", settings.value_bytes, "--timeout", "60s"]
        cli(settings, [endpoint], "bench", "get", *keys, "--api", "stream", "--seconds", 0.1, "--warmup", 0.1)
        if subprocess.run(["vgdb", f"--pid={pid}", "instrumentation", "on"], capture_output=True).returncode != 0:
            raise BenchError("vgdb cannot switch the counting on")
        for work, title in WORK.items():
            load = ["bench", work, *keys, "--no-fill", "--clients", 1, "--channels", 1, "--seconds", 600]
            counts = count_windows(processes, settings.programs / "rangedb-cli", "--endpoints", endpoint, *load)
            figure = sorted(counts)[int(QUANTILE * len(counts))]
            results.add("instructions", title, "dev", figure=figure, windows=counts)
            say(f"{title}: {figure:,} instructions; windows from {min(counts):,} to {max(counts):,}")


def start(settings: Settings, processes: Processes) -> tuple[str, int]:
    endpoint, http = address(settings, 8081), address(settings, 8080)
    server = processes.start(
        "dev-1",
        *["valgrind", "--tool=callgrind", "--instr-atstart=no", f"--dump-before={BOUNDARY}", "--dump-line=no"],
        *["--read-inline-info=no", "--fair-sched=yes", f"--callgrind-out-file={processes.data / 'window'}"],
        *[settings.programs / "rangedb-cli", "dev", "--data-dir", processes.data / "dev"],
        *["--listen", endpoint, "--http-listen", http],
    )
    wait_until_ready(processes, [http])
    return endpoint, server.pid


def count_windows(processes: Processes, *client: object) -> list[int]:
    """callgrind numbers its files from 1, and has completed one when it begins the next."""
    first = len(list(processes.data.glob("window.*"))) + 1 + WARMUP_WINDOWS
    paths = [processes.data / f"window.{number}" for number in range(first, first + WINDOWS + 1)]
    processes.start("client-1", *client)
    processes.wait_until(f"callgrind has seen enough calls of {BOUNDARY}", paths[-1].exists)
    process = processes.running.pop("client-1")
    process.kill()
    process.wait()
    return [total(path) for path in paths[:-1]]


def total(path: Path) -> int:
    found = re.search(rb"^totals: (\d+)", path.read_bytes(), re.MULTILINE)
    if not found:
        raise BenchError(f"{path} has no total")
    return int(found[1])
