"""The engines, encryption, interval sync and the cold tier, each on one `server` process with one replica.

A configuration imports up to each number of keys in turn, so that no key is imported twice."""

from __future__ import annotations

import os
import random
import secrets
import shutil
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from processes import READY_SECONDS_MAX, Processes
from records import PATIENT, check_count
from results import Results
from settings import BenchError, Settings, say
from systems import System, address, wait_until_quiet

PREFIX = "/bench/"
VALUE_BYTES = 100
# So many different values that a block of a table file holds none twice.
VALUES = 200_003
# The part of the machine's memory that the memory engine may have.
MEMORY_SHARE = 0.85
ONE_CLIENT = "put --clients 1"
READS = {
    "gets of 64 clients, a second": "get --clients 64",
    "scans of 100 keys by 16 clients, a second": "scan --clients 16",
}
WRITES = {"puts of 64 clients, a second": "put --clients 64", "puts of one client, a second": ONE_CLIENT}


def run(settings: Settings, results: Results) -> None:
    sizes = sorted(settings.storage_keys)
    with inputs(settings.folder / "storage-input", sizes) as files:
        for name in settings.storage_configurations:
            with results.attempt(f"the storage of {name}"), Processes(settings.folder / name) as processes:
                server = Server(System(name, settings, processes, [address(settings, 8411)]), results)
                server.start()
                for keys, before, file in zip(sizes, [0, *sizes], files):
                    server.measure(keys, keys - before, file)


@contextmanager
def inputs(folder: Path, sizes: list[int]) -> Iterator[list[Path]]:
    """Writes a file for each size with the keys that the one before lacks, in order. The values resemble JSON."""
    generator = random.Random(1)
    letters = "abcdefghijklmnopqrstuvwxyz"
    words = ["".join(generator.choices(letters, k=generator.randint(4, 9))) for _ in range(5000)]

    def value() -> bytes:
        text = " ".join(generator.choices(words, k=14))
        fields = f'{{"id":{generator.getrandbits(32)},"state":"active","text":"{text}'
        return f'{fields[: VALUE_BYTES - 2]}"}}'.encode()

    values = [value() for _ in range(min(VALUES, sizes[-1]))]
    files = [folder / f"{keys}.tsv" for keys in sizes]
    folder.mkdir(parents=True, exist_ok=True)
    try:
        line = PREFIX.encode() + b"%010d\t%b\n"
        for first, end, path in zip([0, *sizes], sizes, files):
            with path.open("wb") as file:
                file.writelines(line % (number, values[number % len(values)]) for number in range(first, end))
        yield files
    finally:
        shutil.rmtree(folder)


class Server:
    """One configuration. Its name is that of an engine, or `encrypted` or `cold`, which use RocksDB."""

    def __init__(self, system: System, results: Results) -> None:
        self.system = system
        self.results = results
        self.folder = system.processes.data / "server"
        self.config = system.processes.data / "server.toml"
        self.config.write_text(self.settings_text())

    def settings_text(self) -> str:
        name = self.system.name
        if name == "encrypted":
            key_file = self.system.processes.data / "master.key"
            key_file.touch(mode=0o600)
            key_file.write_text(secrets.token_hex(32) + "\n")
            return f'encryption.key_file = "{key_file}"\n'
        if name == "cold":
            return 'storage_node.tier = "cold"\n'
        if name == "memory":
            limit = int(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") * MEMORY_SHARE)
            return f'engine = "memory"\nmemory_limit = {limit}\nstorage_node.memory_limit = {limit}\n'
        return f'engine = "{name}"\n'

    def start(self, *flags: str) -> float:
        """Kills the process if it runs, starts it, and returns the seconds until it has answered a read."""
        system, settings = self.system, self.system.settings
        if running := system.processes.running.get("server-1"):
            running.kill()
            running.wait()
        listen = ["--peer-address", address(settings, 8412), "--client-address", system.endpoints[0]]
        own = ["--http-listen", address(settings, 8410), "--data-dir", self.folder, "--config", self.config, *flags]
        began = time.monotonic()
        system.processes.start("server-1", settings.programs / "rangedb-cli", "server", "--cluster-init", *listen, *own)
        log = system.processes.folder / "server-1.log"
        while time.monotonic() < began + READY_SECONDS_MAX:
            system.processes.check_running()
            if b"ready grpc=" in log.read_bytes():
                with suppress(BenchError):
                    system.cli("range", "--prefix", PREFIX, "--limit", 1)
                    return time.monotonic() - began
            time.sleep(0.02)
        raise BenchError(f"{system.name} does not serve after {READY_SECONDS_MAX} s; see {log}")

    def measure(self, keys: int, new_keys: int, file: Path) -> None:
        system, name = self.system, self.system.name
        began = time.monotonic()
        imported = system.cli("import", file, "--format", "tsv", *PATIENT)
        self.add(keys, "import in key order, keys a second", new_keys / (time.monotonic() - began))
        check_count("the import", imported["records"], new_keys)
        wait_until_quiet([system])
        # Reads come first, so that they meet the imported data alone. Meanwhile a B+tree writes its last pages.
        for title, arguments in READS.items() if name != "cold" else ():
            self.add(keys, title, self.rate(keys, arguments))
        self.add(keys, "engine's files, MB", self.engine_bytes() / 1e6)
        if name == "memory":
            pages = Path(f"/proc/{system.processes.running['server-1'].pid}/statm").read_text().split()[1]
            self.add(keys, "resident memory, MB", int(pages) * os.sysconf("SC_PAGE_SIZE") / 1e6)
        if name != "cold":
            for title, arguments in WRITES.items():
                self.add(keys, title, self.rate(keys, arguments))
            self.add(keys, "from a start after `kill -9` to the first read, s", self.start())
        if name in ("rocksdb", "cold"):
            system.cli("admin", "reclaim", PREFIX, *PATIENT)
            self.add(keys, "engine's files after a compaction, MB", self.engine_bytes() / 1e6)
        if name == "rocksdb" and keys == max(system.settings.storage_keys):
            self.start("--sync", "interval")
            self.add(keys, "puts of one client with `--sync interval`, a second", self.rate(keys, ONE_CLIENT))

    def rate(self, keys: int, arguments: str) -> float:
        return statistics.median(self.rate_of_round(keys, arguments) for _ in range(self.system.settings.rounds))

    def rate_of_round(self, keys: int, arguments: str) -> float:
        seconds = self.system.settings.storage_seconds
        size = ["--keys", keys, "--value-size", VALUE_BYTES, "--prefix", PREFIX, "--no-fill"]
        report = self.system.bench(*arguments.split(), *size, "--seconds", seconds, "--warmup", seconds / 5)
        if report["errors"]:
            raise BenchError(f"`{arguments}` had {report['errors']} errors")
        return float(report["ops_per_second"])

    def engine_bytes(self) -> int:
        blocks = 0
        for path in self.folder.glob("*/engine/*"):
            # A compaction may delete it meanwhile.
            with suppress(FileNotFoundError):
                blocks += path.stat().st_blocks
        return blocks * 512

    def add(self, keys: int, title: str, figure: float) -> None:
        self.results.add("storage", f"{keys:,} keys: {title}", self.system.name, figure=figure)
        say(f"{keys:,} keys, {self.system.name}: {title}: {figure:,.2f}")
