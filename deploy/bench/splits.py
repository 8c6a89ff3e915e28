"""Cuts the keys of a cluster into equal ranges, and waits until its nodes share them evenly."""

import time

from results import Record
from settings import BenchError, say
from systems import System

PREFIX = "/bench/"
KEYS = 20_000
SPLIT_SECONDS_MAX = 1200
# The nodes are even if none has more replicas or leaders than this multiple of the mean, and one.
EVEN_FACTOR = 1.2
EVEN_SECONDS_MAX = 60


def name_of(count: int) -> str:
    return "1 range" if count == 1 else f"{count:,} ranges"


def key(number: int) -> str:
    """As `rangedb-cli bench` names its keys."""
    return f"{PREFIX}{number:010}"


def fix_ranges(system: System) -> None:
    """Turns merges and splits by load off."""
    system.cli("admin", "config", "set", "range_merge_size", "0B")
    system.cli("admin", "config", "set", "range_split_requests_per_second", 0)


def count_ranges(system: System) -> int:
    return int(system.cli("admin", "cluster", "status")["ranges"])


def check_count(system: System, count: int) -> None:
    found = count_ranges(system)
    if found != count:
        raise BenchError(f"there are {found:,} ranges instead of {count:,}")


def is_changing_replicas(ranges: list[Record]) -> bool:
    """Placement has no operator for a range while its learner receives the copy."""
    return any(replica["role"] != "voter" for one in ranges for replica in one["replicas"])


def nodes(system: System) -> list[Record]:
    return list(system.cli("admin", "nodes", "list")["items"])


def leaders(system: System, without: str = "") -> int:
    """The number of ranges that have a leader, on other nodes than the one at the address `without`."""
    return sum(node["leaders"] for node in nodes(system) if node["address"] != without)


def split(system: System, count: int, keys: int) -> float:
    """Splits until `count` ranges have equal parts of so many keys, and a leader. Returns the splits a second."""
    if not 1 <= count <= keys:
        raise BenchError(f"{keys:,} keys cannot lie in {count:,} ranges")
    missing = count - count_ranges(system)
    if missing == 0:
        return 0
    return missing / split_at(system, [key(number * keys // count) for number in range(1, count)])


def split_at(system: System, keys: list[str]) -> float:
    """`keys` are all bounds between the ranges. Returns the seconds until each range has a leader."""
    count, path = len(keys) + 1, system.processes.data / "splits.txt"
    path.write_text("".join(f"{it}\n" for it in keys))
    began = time.monotonic()
    system.cli("admin", "ranges", "split", "--from-file", path, "--wait", "--timeout", f"{SPLIT_SECONDS_MAX}s")
    system.processes.wait_until(
        f"{count:,} ranges have a leader",
        lambda: count_ranges(system) == count and leaders(system) >= count,
        SPLIT_SECONDS_MAX,
    )
    return time.monotonic() - began


def wait_until_even(system: System, seconds_max: int = EVEN_SECONDS_MAX) -> None:
    """Goes on with uneven nodes after a while, and says so."""

    def is_even(counts: list[int]) -> bool:
        return max(counts) <= EVEN_FACTOR * sum(counts) / len(counts) + 1

    deadline = time.monotonic() + seconds_max
    while True:
        listed = nodes(system)
        counts = {what: [node[what] for node in listed] for what in ("replicas", "leaders")}
        if all(map(is_even, counts.values())):
            return
        if time.monotonic() > deadline:
            return say(f"the nodes are still uneven after {seconds_max} s: {counts}")
        time.sleep(0.5)
