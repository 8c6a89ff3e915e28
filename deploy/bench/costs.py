"""What running `server`s spend: processor time, frames, syncs and wake-ups. It works with any release."""

import re
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from processes import Processes
from systems import System, server_addresses

SYNCS = "raft_engine_sync_log_duration_seconds_count"


@dataclass(frozen=True)
class Counters:
    """Of each server, thread or connection. They are kept apart, because some end between two readings."""

    time: float
    values: dict[str, float]

    def rates_since(self, earlier: Counters) -> dict[str, float]:
        seconds = self.time - earlier.time
        return {name: (value - earlier.values.get(name, 0)) / seconds for name, value in self.values.items()}


def now(values: dict[str, float]) -> Counters:
    return Counters(time.monotonic(), values)


def read(system: System) -> dict[str, Counters]:
    addresses = [server_addresses(system.settings, name) for name in system.processes.running]
    return {
        "cpu": now(system.processes.cpu_seconds()),
        "idle": idle_ticks(),
        "wakeups": wakeups(system.processes),
        "client_frames": frames([it.client for it in addresses]),
        "peer_frames": frames([it.peer for it in addresses]),
    }


def metric(system: System, series: str) -> Counters:
    return now({name: system.metrics(name).get(series, 0) for name in system.processes.running})


def idle_ticks() -> Counters:
    """Of the whole machine, in hundredths of a second."""
    fields = Path("/proc/stat").read_text().split(maxsplit=6)
    return now({"idle": int(fields[4]), "iowait": int(fields[5])})


def wakeups(processes: Processes) -> Counters:
    """How often each thread has gone to sleep."""
    counts: dict[str, float] = {}
    for process in processes.running.values():
        for thread in Path(f"/proc/{process.pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                status = (thread / "status").read_text()
                counts[thread.name] = int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return now(counts)


def frames(listeners: list[str]) -> Counters:
    """The TCP segments with data, in both directions. On loopback, each is one write to a socket."""
    command = ["ss", "-HOtin", "state", "established", " or ".join(f"src {it}" for it in listeners)]
    lines = subprocess.check_output(command, text=True).splitlines()
    return now({" ".join(it.split()[2:4]): sum(map(int, re.findall(r"data_segs_\w+:(\d+)", it))) for it in lines})
