"""The life of three `server`s with gigabytes of keys: an import, a fourth server, a lost one, a backup and a restore.

An application runs beside each stage. A stage's figures count only if the cluster has the keys afterwards."""

import binascii
import os
import random
import time
from collections.abc import Callable
from dataclasses import replace
from urllib.parse import quote

import splits
from life_meter import OTHER_THREADS, measure
from processes import COMMAND_SECONDS_MAX, processors
from results import Record, Results
from settings import BenchError, Settings, say
from systems import System, server_addresses, start_one_server, started, wait_until_ready

PART = "life"
MEMORY_LIMIT = "2GiB"
# Both have the same length, so that the restore has as many bytes as the import.
IMPORTED, RESTORED = "data/", "copy/"
KEY_DIGITS = 10
SAMPLED_KEYS = 200
REST_SECONDS = 5
PIECE_BYTES = 256 << 20
# Placement evens out the servers once they differ by more pieces than this. Less data gets smaller pieces.
TOLERATED_PIECES = 8
PIECES_MIN = 2 * TOLERATED_PIECES
NEW_SERVER, LOST_SERVER = "server-4", "server-3"
WAIT = ("--wait", "--timeout", f"{COMMAND_SECONDS_MAX}s")


class Life:
    """A cluster, the keys that it must have, and the stages."""

    def __init__(self, system: System) -> None:
        self.system, self.settings = system, system.settings
        self.file = system.processes.data / "records.tsv"
        self.backup_url = f"file://{system.processes.data / 'backup'}"
        self.keys = self.settings.life_bytes // self.settings.life_value_bytes
        self.data_bytes = self.keys * (len(IMPORTED) + KEY_DIGITS + self.settings.life_value_bytes)
        # The values of some keys, by their number.
        self.sample: dict[int, bytes] = {}

    def write_file(self) -> None:
        """Keys in random order, with hexadecimal digits as values, which can be compressed to half."""
        generator, length = random.Random(self.keys), self.settings.life_value_bytes
        numbers, step = list(range(self.keys)), max(1, self.keys // SAMPLED_KEYS)
        generator.shuffle(numbers)
        line = f"{IMPORTED}%0{KEY_DIGITS}d\t%b\n".encode()
        with self.file.open("wb", buffering=1 << 20) as file:
            for number in numbers:
                value = binascii.hexlify(generator.randbytes((length + 1) // 2))[:length]
                file.write(line % (number, value))
                if number % step == 0:
                    self.sample[number] = value
            # Otherwise the disk would still write this file during the import.
            os.fsync(file.fileno())

    def check_keys(self, prefix: str) -> None:
        found = self.system.cli("range", "--prefix", prefix, "--count", "--timeout", "10m")["count"]
        if int(found) != self.keys:
            raise BenchError(f"{prefix} has {found} records instead of {self.keys}")
        for number, value in self.sample.items():
            key = f"{prefix}{number:0{KEY_DIGITS}}"
            if self.system.get("server-1", f"/keys/{quote(key)}") != value:
                raise BenchError(f"{key} has a wrong value")

    def rest(self) -> None:
        time.sleep(REST_SECONDS)

    def import_file(self) -> None:
        self.system.cli("import", self.file, "--format", "tsv")

    def bytes_of_nodes(self, ranges: list[Record]) -> list[int]:
        held = {node["node_id"]: 0 for node in splits.nodes(self.system)}
        for one in ranges:
            for replica in one["replicas"]:
                held[replica["node_id"]] += one["size_bytes"]
        return list(held.values())

    def add_server(self) -> None:
        piece_bytes = min(PIECE_BYTES, self.data_bytes // PIECES_MIN)
        if piece_bytes < PIECE_BYTES:
            self.system.cli("admin", "config", "set", "range_piece_size", f"{piece_bytes}B")
        # With much data, placement tolerates a tenth of the mean.
        tolerated_bytes = max(TOLERATED_PIECES * piece_bytes, self.data_bytes // 10)
        start_one_server(self.settings, self.system.processes, NEW_SERVER)
        wait_until_ready(self.system.processes, [server_addresses(self.settings, NEW_SERVER).http])

        def has_its_share() -> bool:
            time.sleep(1)
            ranges = self.system.cli("admin", "ranges", "list")["items"]
            if splits.is_changing_replicas(ranges) or any(it["size_bytes"] is None for it in ranges):
                return False
            held = self.bytes_of_nodes(ranges)
            is_even = min(held) > 0 and max(held) - min(held) <= tolerated_bytes
            return is_even and not self.system.cli("admin", "cluster", "status")["operators"]

        self.system.processes.wait_until("the new server has its share", has_its_share, COMMAND_SECONDS_MAX)

    def lose_server(self) -> None:
        lost = server_addresses(self.settings, LOST_SERVER)
        self.system.processes.destroy(LOST_SERVER)
        self.system.endpoints.remove(lost.client)

        def remove() -> bool:
            self.system.cli("admin", "servers", "remove", lost.peer, "--lost")
            return True

        # Placement may refuse this until it has noticed the loss.
        self.system.processes.wait_until("the removal begins", remove)
        self.system.cli("admin", "servers", "remove", lost.peer, "--lost", *WAIT)

    def back_up(self) -> None:
        self.system.cli("admin", "backup", "create", self.backup_url, "--bandwidth", "0B", *WAIT)

    def restore(self) -> None:
        self.system.cli("admin", "backup", "restore", self.backup_url, "--prefix", IMPORTED, "--into", RESTORED, *WAIT)


# The title of each stage, its work, and the prefix that is checked after it.
STAGES: dict[str, tuple[str, Callable[[Life], None], str | None]] = {
    "rest": ("at rest", Life.rest, None),
    "import": ("import in random order", Life.import_file, IMPORTED),
    "grow": ("a fourth server", Life.add_server, IMPORTED),
    "lose": ("a lost server", Life.lose_server, IMPORTED),
    "backup": ("backup", Life.back_up, None),
    "restore": ("restore into another prefix", Life.restore, RESTORED),
}
NEEDS = {"grow": "import", "lose": "grow", "backup": "import", "restore": "backup"}
STAGES_WITH_RATE = ("import", "backup", "restore")


def run(settings: Settings, results: Results) -> None:
    if not 0 < settings.life_value_bytes <= settings.life_bytes:
        raise BenchError("RANGEDB_BENCH_LIFE_VALUE must be positive, and fit into RANGEDB_BENCH_LIFE_MIB")
    for name in settings.life_stages:
        if name in NEEDS and NEEDS[name] not in settings.life_stages:
            raise BenchError(f"RANGEDB_BENCH_LIFE_STAGES has `{name}`, which needs `{NEEDS[name]}`")
    settings = replace(settings, server_memory_limit=MEMORY_LIMIT)
    with results.attempt("the life of a cluster"), started("server", settings) as system:
        life = Life(system)
        for name in settings.life_stages:
            run_stage(life, name, results)


def run_stage(life: Life, name: str, results: Results) -> None:
    title, work, checked = STAGES[name]
    if name == "import":
        life.write_file()
    figures = measure(life.system, lambda: work(life))
    life.file.unlink(missing_ok=True)
    if name == "backup":
        # These threads write the files of the backup.
        for written in figures["written_bytes"].values():
            written.pop(OTHER_THREADS)
    if name in STAGES_WITH_RATE:
        figures["mb_per_second"] = life.data_bytes / 1e6 / figures["seconds"]
    report(title, figures, life.data_bytes)
    if checked:
        life.check_keys(checked)
    sizes = {"keys": life.keys, "value_bytes": life.settings.life_value_bytes, "data_bytes": life.data_bytes}
    results.add(PART, title, "server", processors=processors(), **sizes, **figures)


def report(title: str, figures: Record, data_bytes: int) -> None:
    rate = f", {figures['mb_per_second']:.1f} MB/s" if "mb_per_second" in figures else ""
    say(
        f"{title}: {figures['seconds']:.1f} s{rate}, compactions for {figures['settle_seconds']:.0f} s more; "
        f"processor time {figures['cpu_seconds']:.1f} s, stalled {figures['stalled_seconds']:.1f} s, "
        f"memory {figures['memory_bytes'] >> 20:,} MiB"
    )
    say(
        f"  application: {figures['calls']:,} calls, p99 {figures['p99_seconds']:.3f} s, "
        f"longest {figures['longest_seconds']:.3f} s, {figures['failed']} failed {figures['first_failure']}".rstrip()
    )
    for server, written in figures["written_bytes"].items():
        shares = ", ".join(f"{what} {size / data_bytes:.2f}" for what, size in written.items())
        ingested = figures["ingested_bytes"][server] / data_bytes
        say(f"  {server} wrote {sum(written.values()) / data_bytes:.2f} x the data ({shares}), ingested {ingested:.2f}")
