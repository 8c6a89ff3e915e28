"""Counts the instructions of a get, a scan, puts and batches with callgrind.

`rangedb-cli dev` runs under callgrind with fixed keys, and one client calls it. callgrind writes its counts whenever a
request arrives, so each window has all that placement, node and gateway do for one operation. Timers and background
work fall into some windows only, so the figure is the sum over all functions of their median over the windows."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections import Counter
from pathlib import Path
from statistics import median_low

from processes import Processes, cli
from results import Results
from settings import BenchError, Settings, say
from systems import address, wait_until_ready

# The function of the HTTP/2 library that is called once for each request.
BOUNDARY = "*h2::server::Peer*convert_poll_message*"
FUNCTION = re.compile(r"(?P<called>c?)fn=\((?P<number>\d+)\) ?(?P<name>.*)")
COST = re.compile(r"[-+*\d]\S* \d+$")
# jemalloc trims the caches of a thread at most every 10 ms. Under callgrind this timer would fall into every window.
ALLOCATOR_SETTINGS = "MALLOC_CONF=tcache_gc_incr_bytes:1073741824"
# glibc copies and fills long buffers with one repeated instruction, which callgrind would count once for each byte.
LIBC_SETTINGS = "GLIBC_TUNABLES=" + ":".join(f"glibc.cpu.x86_rep_{it}_threshold={1 << 30}" for it in ("movsb", "stosb"))
KEYS = 1_000
WARMUP_WINDOWS = 20
WINDOWS = 100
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
        if subprocess.run(["vgdb", f"--pid={pid}", "instrumentation", "on"], capture_output=True).returncode != 0:
            raise BenchError("vgdb cannot switch the counting on")

        def measure(work: str, title: str) -> None:
            load = ["bench", *work.split(), *keys, "--no-fill", "--clients", 1, "--channels", 1, "--seconds", 600]
            load += [] if "--value-size" in load else size
            windows = count_windows(processes, settings.programs / "rangedb-cli", "--endpoints", endpoint, *load)
            counts = [window.total() for window in windows]
            functions = {function for window in windows for function in window}
            figure = sum(median_low(window[function] for window in windows) for function in functions)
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
    # With line tables callgrind writes so slowly that timers fall into every window.
    program = processes.data / "rangedb-cli"
    stripping = ["strip", "--strip-debug", "-o", str(program), str(settings.programs / "rangedb-cli")]
    if not shutil.which("strip") or subprocess.run(stripping).returncode != 0:
        raise BenchError("strip cannot remove the debug information of rangedb-cli")
    server = processes.start(
        "dev-1",
        *["env", ALLOCATOR_SETTINGS, LIBC_SETTINGS],
        *["valgrind", "--tool=callgrind", "--instr-atstart=no", f"--dump-before={BOUNDARY}", "--dump-line=no"],
        *["--read-inline-info=no", "--fair-sched=yes", f"--callgrind-out-file={processes.data / 'window'}"],
        *[program, "dev", "--data-dir", processes.data / "dev"],
        *["--listen", endpoint, "--http-listen", http],
    )
    wait_until_ready(processes, [http])
    return endpoint, server.pid


def count_windows(processes: Processes, *client: object) -> list[Counter[str]]:
    """callgrind numbers its files from 1, and has completed one when it begins the next."""
    first = len(list(processes.data.glob("window.*"))) + 1 + WARMUP_WINDOWS
    paths = [processes.data / f"window.{number}" for number in range(first, first + WINDOWS + 1)]
    processes.start("client-1", *client)
    processes.wait_until(f"callgrind has seen enough calls of {BOUNDARY}", paths[-1].exists)
    process = processes.running.pop("client-1")
    process.kill()
    process.wait()
    return [by_function(path) for path in paths[:-1]]


def by_function(path: Path) -> Counter[str]:
    """The instructions of each function itself, without those of the functions that it calls."""
    counts: Counter[str] = Counter()
    names: dict[str, str] = {}
    function, follows_call = "", False
    for line in path.read_text(errors="replace").splitlines():
        if found := FUNCTION.match(line):
            # A name is written out once, and then given by its number.
            name = names.setdefault(found["number"], found["name"])
            function = function if found["called"] else name
        elif line.startswith("calls="):
            follows_call = True
        elif COST.match(line):
            counts[function] += 0 if follows_call else int(line.split()[-1])
            follows_call = False
    if not counts:
        raise BenchError(f"{path} has no counts")
    return counts
