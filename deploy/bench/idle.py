"""What an idle server costs, beside a member of etcd.

It needs root and strace. The first server has its own loop device with a journalled ext4, whose writes the kernel
counts. Its syncs are counted afterwards, because strace slows it down. The other figures are means of all servers.
"""

import os
import re
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from costs import wakeups
from processes import Processes
from results import Results
from settings import BenchError, Settings, say
from systems import MEMBERS, start_etcd, start_server

PART = "idle"
COLUMNS = {"server": "RangeDB", "etcd": "etcd"}
SERVERS = len(MEMBERS)
SECONDS = 60
DEVICE_BYTES = 8 << 30
SECTOR_BYTES = 512
# Longer than the kernel keeps the dirty pages of the start.
SETTLING_SECONDS = 40


@contextmanager
def journalled_disk(folder: Path) -> Iterator[Path]:
    image, mounted = folder / "image", folder / "disk"
    mounted.mkdir()
    with image.open("wb") as file:
        file.truncate(DEVICE_BYTES)
    # Otherwise the kernel would finish the formatting during the measurement.
    subprocess.run(["mkfs.ext4", "-q", "-j", "-E", "lazy_itable_init=0,lazy_journal_init=0", image], check=True)
    subprocess.run(["mount", "-o", "loop", image, mounted], check=True)
    try:
        yield mounted
    finally:
        subprocess.run(["umount", mounted], check=True)


def written_bytes(disk: Path) -> int:
    device = disk.stat().st_dev
    fields = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    return int(fields[6]) * SECTOR_BYTES


def syncs_by_file(pid: int, disk: Path, seconds: float) -> Counter[str]:
    command = ["timeout", str(seconds), "strace", "-fy", "-e", "trace=fsync,fdatasync", "-p", str(pid)]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 124:
        raise BenchError(f"strace has ended early: {done.stderr[-500:]}")
    return Counter(it.removeprefix(f"{disk}/data/") for it in re.findall(r"sync\(\d+<([^>]*)>", done.stderr))


def measure(processes: Processes, first: str, disk: Path, seconds: float) -> dict[str, float]:
    written, used, woken = written_bytes(disk), sum(processes.cpu_seconds().values()), wakeups(processes)
    time.sleep(seconds)
    processes.check_running()
    figures = {
        "GB a day to the device": (written_bytes(disk) - written) / seconds * 86_400 / 1e9,
        "% of a processor": 100 * (sum(processes.cpu_seconds().values()) - used) / seconds / SERVERS,
        "wake-ups a second": sum(wakeups(processes).rates_since(woken).values()) / SERVERS,
    }
    syncs = syncs_by_file(processes.running[first].pid, disk, seconds)
    for file, count in syncs.most_common():
        say(f"{count / seconds:.2f} syncs a second: {file}")
    return figures | {"syncs a second": sum(syncs.values()) / seconds}


def run(settings: Settings, results: Results) -> None:
    if len(settings.parts) > 1 and os.geteuid() != 0:
        return say(f"SKIPPED: the part `{PART}` needs root")
    for name in [it for it in COLUMNS if it in settings.systems]:
        with (
            results.attempt(f"the idle {name}"),
            tempfile.TemporaryDirectory() as path,
            journalled_disk(Path(path)) as disk,
            Processes(settings.folder / f"{PART}-{name}") as processes,
        ):
            first = f"{name}-1"
            (disk / "data").mkdir(0o700)
            (processes.data / first).symlink_to(disk / "data")
            (start_etcd if name == "etcd" else start_server)(settings, processes)
            time.sleep(min(SETTLING_SECONDS, settings.settle_seconds_max))
            for title, figure in measure(processes, first, disk, settings.seconds or SECONDS).items():
                results.add_figure(PART, title, COLUMNS[name], figure)
