"""The settings of a run, from the RANGEDB_BENCH_ variables."""

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "rangedb"
SYSTEMS = ("server", "etcd", "postgres", "mongodb")
PARTS = ("scale", "large", "contention", "clients", "failover", "overload", "idle", "life")
LANGUAGES = ("rust", "go", "typescript", "asyncio", "threads")
LIFE_STAGES = ("rest", "import", "grow", "lose", "backup", "restore")


class BenchError(Exception):
    """A setting is wrong, or a step has failed. The text says which."""


def say(text: str) -> None:
    print(f"bench: {text}", file=sys.stderr, flush=True)


@dataclass(frozen=True)
class Settings:
    programs: Path
    load_program: Path
    api: str
    servers: list[int]
    # The processors of each server in `scale`. 0: no limit.
    quota: float
    # Placement has settled when it has changed nothing for so long.
    quiet_seconds: float
    settle_seconds_max: float
    folder: Path
    port_offset: int
    systems: list[str]
    parts: list[str]
    # Empty: all.
    rows: list[str]
    # For these five, empty or 0 means the default of each part.
    clients: list[int]
    ranges: list[int]
    rounds: int
    seconds: float
    warmup: float
    value_bytes: int
    # The sizes of the part `clients`. The parts `large` and `scale` have the greatest.
    keys: list[int]
    languages: list[str]
    life_bytes: int
    life_value_bytes: int
    life_stages: list[str]
    overload_seconds: float
    overload_work: list[str]
    many_ranges: int
    etcd: str
    # Empty: the default.
    server_memory_limit: str = ""

    @staticmethod
    def from_environment() -> Settings:
        programs = Path(os.environ["RANGEDB_BIN_DIR"]).resolve()
        try:
            return Settings(
                programs=programs,
                load_program=Path(text("LOAD", str(programs / "rangedb-cli"))).resolve(),
                api=text("API", "client"),
                warmup=float(text("WARMUP", "0")),
                servers=[int(word) for word in words("SERVERS", "3 6 9")],
                quota=float(text("QUOTA", "0.11")),
                quiet_seconds=float(text("QUIET_SECONDS", "50")),
                settle_seconds_max=float(text("SETTLE_SECONDS", "1200")),
                folder=Path(text("DIR", str(REPOSITORY / "data/bench"))).resolve(),
                port_offset=int(os.environ.get("RANGEDB_CLUSTER_PORT_OFFSET") or 12000),
                systems=chosen("SYSTEMS", SYSTEMS, ["separate"]),
                parts=chosen("PARTS", PARTS, ["many-ranges"]),
                rows=words("ROWS", ""),
                clients=[int(word) for word in words("CLIENTS", "")],
                ranges=sorted({int(word) for word in words("RANGES", "")}),
                rounds=int(text("ROUNDS", "0")),
                seconds=float(text("SECONDS", "0")),
                value_bytes=int(text("VALUE", "256")),
                keys=sorted({int(word) for word in words("KEYS", "20000 4000000")}),
                languages=chosen("LANGUAGES", LANGUAGES),
                life_bytes=int(text("LIFE_MIB", "1024")) << 20,
                life_value_bytes=int(text("LIFE_VALUE", "1024")),
                life_stages=chosen("LIFE_STAGES", LIFE_STAGES),
                overload_seconds=float(text("OVERLOAD_SECONDS", "90")),
                overload_work=chosen("OVERLOAD", ["batches"], ["puts"]),
                many_ranges=int(text("MANY_RANGES", "100000")),
                etcd=text("ETCD", ""),
            )
        except ValueError as error:
            raise BenchError(f"a RANGEDB_BENCH_ variable is not a number: {error}") from None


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
