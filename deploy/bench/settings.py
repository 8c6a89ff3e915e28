"""The settings of a run, from the RANGEDB_BENCH_ variables."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "rangedb"
SYSTEMS = ("separate", "server", "etcd")
PARTS = (
    *("rates", "ranges", "contention", "nodes", "failover", "etcd-api", "defaults", "bulk", "overload"),
    *("instructions", "storage", "growth", "queries", "replication", "life"),
)
# Run only if they are chosen.
FURTHER_PARTS = ("many-ranges",)
STORAGE_CONFIGURATIONS = ("rocksdb", "btree", "memory", "encrypted", "cold")
OVERLOAD_WORK = ("puts", "batches", "etcd")
LIFE_STAGES = ("rest", "import", "grow", "lose", "backup", "restore")
GROWTH_DIMENSIONS = ("clients", "watches", "versions", "ranges")


class BenchError(Exception):
    """A setting is wrong, or a step has failed. The text says which."""


def say(text: str) -> None:
    print(f"bench: {text}", file=sys.stderr, flush=True)


@dataclass(frozen=True)
class Settings:
    programs: Path
    folder: Path
    port_offset: int
    systems: list[str]
    # Only the part `contention` measures it.
    has_postgres: bool
    parts: list[str]
    # Empty: all.
    rows: list[str]
    # If there are any, puts and gets with these numbers of clients replace the usual rows.
    clients: list[int]
    rounds: int
    seconds: float
    value_bytes: int
    split_by_load: bool
    bulk_rounds: int
    records: list[int]
    restore_bytes: int
    life_bytes: int
    life_value_bytes: int
    life_stages: list[str]
    overload_seconds: float
    overload_work: list[str]
    storage_configurations: list[str]
    storage_keys: list[int]
    storage_seconds: float
    growth: list[str]
    ranges: list[int]
    many_ranges: int
    contention_rounds: int
    contention_seconds: float
    contention_ranges: list[int]
    # The ranges of a further cluster, which gets only puts, gets and scans. 0: there is none.
    contention_many_ranges: int
    # Empty: the default.
    gc_retention: str
    query_rows: list[int]
    replication_keys: int
    replication_seconds: float
    etcd: str
    # If not, all systems run with their default settings.
    is_tuned: bool = True
    # Empty: the default.
    server_memory_limit: str = ""

    @staticmethod
    def from_environment() -> Settings:
        systems = chosen("SYSTEMS", [*SYSTEMS, "postgres"])
        try:
            return Settings(
                programs=Path(os.environ["RANGEDB_BIN_DIR"]).resolve(),
                folder=Path(text("DIR", str(REPOSITORY / "data/bench"))).resolve(),
                port_offset=int(os.environ.get("RANGEDB_CLUSTER_PORT_OFFSET") or 12000),
                systems=[name for name in systems if name in SYSTEMS],
                has_postgres="postgres" in systems,
                parts=chosen("PARTS", PARTS, FURTHER_PARTS),
                rows=words("ROWS", ""),
                clients=[int(word) for word in words("CLIENTS", "")],
                rounds=int(text("ROUNDS", "9")),
                seconds=float(text("SECONDS", "3")),
                value_bytes=int(text("VALUE", "256")),
                split_by_load=text("SPLIT_BY_LOAD", "no") != "no",
                bulk_rounds=int(text("BULK_ROUNDS", "1")),
                records=[int(word) for word in words("RECORDS", "300000 3000000")],
                restore_bytes=int(text("RESTORE_MIB", "512")) << 20,
                life_bytes=int(text("LIFE_MIB", "1024")) << 20,
                life_value_bytes=int(text("LIFE_VALUE", "1024")),
                life_stages=chosen("LIFE_STAGES", LIFE_STAGES),
                overload_seconds=float(text("OVERLOAD_SECONDS", "60")),
                overload_work=chosen("OVERLOAD", OVERLOAD_WORK),
                storage_configurations=chosen("STORAGE", STORAGE_CONFIGURATIONS),
                storage_keys=[int(word) for word in words("STORAGE_KEYS", "1000000 10000000")],
                storage_seconds=float(text("STORAGE_SECONDS", "2")),
                growth=chosen("GROWTH", GROWTH_DIMENSIONS),
                ranges=sorted({int(word) for word in words("RANGES", "1 50 10000")}),
                many_ranges=int(text("MANY_RANGES", "100000")),
                contention_rounds=int(text("ROUNDS", "3")),
                contention_seconds=float(text("SECONDS", "1")),
                contention_ranges=sorted({int(word) for word in words("RANGES", "1 50")}),
                contention_many_ranges=int(text("CONTENTION_MANY_RANGES", "0")),
                gc_retention=text("GC_RETENTION", ""),
                query_rows=[int(word) for word in words("QUERY_ROWS", "1000000 10000000")],
                replication_keys=int(text("REPLICATION_KEYS", "200000")),
                replication_seconds=float(text("REPLICATION_SECONDS", "4")),
                etcd=text("ETCD", ""),
            )
        except ValueError as error:
            raise BenchError(f"a RANGEDB_BENCH_ variable is not a number: {error}") from None

    @property
    def rangedb_systems(self) -> list[str]:
        return [name for name in self.systems if name != "etcd"]


def text(name: str, default: str) -> str:
    return os.environ.get(f"RANGEDB_BENCH_{name}") or default


def words(name: str, default: str) -> list[str]:
    return text(name, default).replace(",", " ").split()


def chosen(name: str, usual: Sequence[str], further: Sequence[str] = ()) -> list[str]:
    given, known = words(name, " ".join(usual)), [*usual, *further]
    check_known(name, given, known)
    return [word for word in known if word in given]


def check_known(name: str, given: Sequence[str], known: Sequence[str]) -> None:
    for word in given:
        if word not in known:
            raise BenchError(f"RANGEDB_BENCH_{name} has `{word}`; choose from: {' '.join(known)}")
