"""Counts the instructions of a get, a scan, puts and batches with callgrind.

`rangedb-cli dev` runs under callgrind with fixed keys, and one client calls it. callgrind writes its counts after each
window of many requests. What timers and background work do in an idle window of the same length is subtracted, and
the median over the windows leaves out rare work, such as a compaction."""

from __future__ import annotations

import re
import shutil
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from processes import Processes, cli
from results import Results
from settings import BenchError, Settings, say
from systems import address, wait_until_ready

# The function of the HTTP/2 library that is called once for each request.
REQUEST = re.compile(r"h2::server::Peer.*convert_poll_message")
FUNCTION = re.compile(r"c?fn=\((?P<number>\d+)\) ?(?P<name>.*)")
# glibc copies and fills long buffers with one repeated instruction, which callgrind would count once for each byte.
LIBC_SETTINGS = "GLIBC_TUNABLES=" + ":".join(f"glibc.cpu.x86_rep_{it}_threshold={1 << 30}" for it in ("movsb", "stosb"))
KEYS = 1_000
WINDOWS = 7
WINDOW_SECONDS = 1.0
SPLIT_KEYS = (f"/spread/{KEYS // 3:010}", f"/spread/{2 * KEYS // 3:010}")
# The writes are last, so that each key that is read has one version.
WORK = {
    "get": "get",
    "scan": "scan of 100 keys",
    "put": "put",
    "batch": "batch of 10 puts",
    "batch --prefix /spread/": "batch of 10 puts, three ranges",
    "put --prefix /large/ --value-size 64KiB": "put of 64 KiB",
}
# Measured after the rows above, with an index of other keys in the same range.
WORK_BESIDE_INDEX = {"put": "put outside an indexed prefix"}


@dataclass(frozen=True)
class Rates:
    """What the process has done in each second of a window."""

    instructions: float
    requests: float


def run(settings: Settings, results: Results) -> None:
    with results.attempt("the count of instructions"), Processes(settings.folder / "callgrind") as processes:
        if not shutil.which("valgrind"):
            raise BenchError("valgrind is not installed")
        endpoint, pid = start(settings, processes)
        keys, size = ["--keys", KEYS, "--timeout", "60s"], ["--value-size", settings.value_bytes]
        cli(settings, [endpoint], "bench", "get", *keys, *size, "--api", "stream", "--seconds", 0.1, "--warmup", 0.1)
        cli(settings, [endpoint], "admin", "config", "set", "range_merge_size", "0B", "--timeout", "60s")
        for key in SPLIT_KEYS:
            cli(settings, [endpoint], "admin", "ranges", "split", "--at", key, "--wait", "--timeout", "60s")
        command(pid, "instrumentation", "on")

        def measure(work: str, title: str) -> None:
            load = ["bench", *work.split(), *keys, "--no-fill", "--clients", 1, "--channels", 1, "--seconds", 600]
            load += [] if "--value-size" in load else size
            idle = count_windows(processes, pid, WINDOWS // 2)
            timers, calls = median(it.instructions for it in idle), median(it.requests for it in idle)
            processes.start("client-1", settings.programs / "rangedb-cli", "--endpoints", endpoint, *load)
            busy = count_windows(processes, pid, WINDOWS)
            client = processes.running.pop("client-1")
            client.kill()
            client.wait()
            if any(window.requests <= 2 * calls for window in busy):
                raise BenchError(f"callgrind has seen too few requests for a {title}")
            counts = [round((window.instructions - timers) / (window.requests - calls)) for window in busy]
            figure = median(counts)
            results.add("instructions", title, "dev", figure=figure, windows=counts)
            say(f"{title}: {figure:,} instructions; windows from {min(counts):,} to {max(counts):,}")

        for work, title in WORK.items():
            measure(work, title)
        index = ["beside", "--prefix", "/indexed/", "--field", "customer", "--wait", "--timeout", "120s"]
        cli(settings, [endpoint], "admin", "indexes", "create", *index)
        for work, title in WORK_BESIDE_INDEX.items():
            measure(work, title)


def start(settings: Settings, processes: Processes) -> tuple[str, int]:
    endpoint, http = address(settings, 8081), address(settings, 8080)
    # With line tables callgrind writes its counts too slowly.
    program = processes.data / "rangedb-cli"
    stripping = ["strip", "--strip-debug", "-o", str(program), str(settings.programs / "rangedb-cli")]
    if not shutil.which("strip") or subprocess.run(stripping).returncode != 0:
        raise BenchError("strip cannot remove the debug information of rangedb-cli")
    server = processes.start(
        "dev-1",
        *["env", LIBC_SETTINGS],
        *["valgrind", "--tool=callgrind", "--instr-atstart=no", "--dump-line=no"],
        *["--read-inline-info=no", "--fair-sched=yes", f"--callgrind-out-file={processes.data / 'window'}"],
        *[program, "dev", "--data-dir", processes.data / "dev"],
        *["--listen", endpoint, "--http-listen", http],
    )
    wait_until_ready(processes, [http])
    return endpoint, server.pid


def command(pid: int, *words: str) -> None:
    """Returns when callgrind has executed it."""
    if subprocess.run(["vgdb", f"--pid={pid}", *words], capture_output=True).returncode != 0:
        raise BenchError(f"vgdb cannot send `{' '.join(words)}` to callgrind")


def count_windows(processes: Processes, pid: int, count: int) -> list[Rates]:
    """The windows after one for warming up. callgrind numbers its files from 1."""
    windows: list[Rates] = []
    for _ in range(count + 1):
        began = time.monotonic()
        time.sleep(WINDOW_SECONDS)
        command(pid, "dump")
        seconds = time.monotonic() - began
        newest = max(processes.data.glob("window.*"), key=lambda path: int(path.suffix[1:]))
        instructions, requests = totals(newest)
        windows.append(Rates(instructions / seconds, requests / seconds))
    return windows[1:]


def totals(path: Path) -> tuple[int, int]:
    """The instructions and the requests in a file of callgrind."""
    names: dict[str, str] = {}
    called, requests = "", 0
    for line in path.read_text(errors="replace").splitlines():
        if found := FUNCTION.match(line):
            # A name is written out once, and then given by its number.
            called = names.setdefault(found["number"], found["name"])
        elif line.startswith("calls=") and REQUEST.search(called):
            requests += int(line.removeprefix("calls=").split()[0])
        elif line.startswith("totals:"):
            return int(line.split()[1]), requests
    raise BenchError(f"{path} has no counts")
