"""What an idle server costs: `python3 deploy/bench/idle.py PROGRAM...`, each any `rangedb-cli` or `etcd`.

It needs root and strace. The first server has its own loop device with a journalled ext4, whose writes the kernel
counts. Its syncs are counted afterwards, because strace slows it down. The other figures are means of all servers.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from processes import Processes
from settings import BenchError
from systems import wait_until_ready

DEVICE_BYTES = 8 << 30
SECTOR_BYTES = 512
# Longer than the kernel keeps the dirty pages of the start.
SETTLING_SECONDS = 40
FIRST = "server-0"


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


def start(processes: Processes, program: Path, disk: Path, servers: int, port: int) -> None:
    peers, clients, pages = ([f"127.0.0.1:{port + 3 * it + kind}" for it in range(servers)] for kind in range(3))
    is_etcd = program.name == "etcd"
    for number, (peer, client, page) in enumerate(zip(peers, clients, pages)):
        name = f"server-{number}"
        if is_etcd:
            cluster = ",".join(f"server-{at}=http://{it}" for at, it in enumerate(peers))
            flags = ["--name", name, "--initial-cluster", cluster]
            flags += ["--listen-client-urls", f"http://{client}", "--advertise-client-urls", f"http://{client}"]
            flags += ["--listen-peer-urls", f"http://{peer}", "--initial-advertise-peer-urls", f"http://{peer}"]
        else:
            flags = ["server", *(["--join"] if number else ["--cluster-init", "--peers"]), ",".join(peers[:3])]
            flags += ["--peer-address", peer, "--client-address", client, "--http-listen", page]
        processes.start(name, program, *flags, "--data-dir", (disk if name == FIRST else processes.data) / name)
    wait_until_ready(processes, clients if is_etcd else pages, "/health" if is_etcd else "/health/ready")


def written_bytes(disk: Path) -> int:
    device = disk.stat().st_dev
    fields = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    return int(fields[6]) * SECTOR_BYTES


def wakeups(processes: Processes) -> Counter[str]:
    counts: Counter[str] = Counter()
    for process in processes.running.values():
        for thread in Path(f"/proc/{process.pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                status = (thread / "status").read_text()
                counts[thread.name] = int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return counts


def syncs_by_file(pid: int, seconds: int) -> Counter[str]:
    command = ["timeout", str(seconds), "strace", "-fy", "-e", "trace=fsync,fdatasync", "-p", str(pid)]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 124:
        raise BenchError(f"strace has ended early: {done.stderr[-500:]}")
    return Counter(it.rpartition(f"{FIRST}/")[2] for it in re.findall(r"sync\(\d+<([^>]*)>", done.stderr))


def measure(processes: Processes, disk: Path, seconds: int) -> None:
    written, used, woken = written_bytes(disk), sum(processes.cpu_seconds().values()), wakeups(processes)
    time.sleep(seconds)
    processes.check_running()
    server_seconds = seconds * len(processes.running)
    print(f"{(written_bytes(disk) - written) / seconds * 86_400 / 1e9:9.2f} GB a day to the device")
    print(f"{(sum(processes.cpu_seconds().values()) - used) / server_seconds:9.4f} of a processor")
    print(f"{sum((wakeups(processes) - woken).values()) / server_seconds:9.0f} wake-ups a second")
    syncs = syncs_by_file(processes.running[FIRST].pid, seconds)
    print(f"{sum(syncs.values()) / seconds:9.2f} syncs a second")
    for file, count in syncs.most_common():
        print(f"{count / seconds:14.2f} {file}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+", type=Path, metavar="PROGRAM")
    parser.add_argument("--servers", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=60, help="of each of the two measurements")
    parser.add_argument("--port", type=int, default=8600, help="the first one; each server takes three")
    given = parser.parse_args()
    for program in given.programs:
        print(f"{program}, one of {given.servers} servers:", flush=True)
        with tempfile.TemporaryDirectory() as path, journalled_disk(Path(path)) as disk, Processes(Path(path)) as group:
            start(group, program, disk, given.servers, given.port)
            time.sleep(SETTLING_SECONDS)
            measure(group, disk, given.seconds)


if __name__ == "__main__":
    main()
