"""Measures RangeDB beside etcd over links with a delay. `docs/internals/measurements.md` describes the method.

The arguments name the parts; without any, all run. A wrong answer fails the run, and a slow one does not.
"""

import itertools
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

from calls import VALUE, Calls, EtcdClient, encode, etcd_calls, native_calls
from clusters import Cluster, Etcd, RangeDb, following
from harness import ETCD_PROGRAMS
from sites import SITES, Link, Sites

ROUND_TRIP_MS = 40
SAMPLES = 3
# The work that follows an answer, such as the resolution of intents, ends in this pause.
PAUSE_SECONDS = 0.15
WRITERS, WRITING_SECONDS = 16, 4
FAILOVER_ROUND_TRIPS_MS = (40, 300)
PROBE_INTERVAL_SECONDS, PROBES_MAX = 0.1, 300


def print_table(title: str, columns: dict[str, dict[str, float]]) -> None:
    print(f"\n| {title} | {' | '.join(columns)} |\n|{'---|' * (1 + len(columns))}")
    for row in next(iter(columns.values())):
        cells = [f"{column[row]:.1f}" if row in column else "" for column in columns.values()]
        print(f"| {row} | {' | '.join(cells)} |")


def count_round_trips(calls: Calls) -> dict[str, float]:
    def count(call: Callable[[], object]) -> float:
        time.sleep(PAUSE_SECONDS)
        began = time.monotonic()
        call()
        return (time.monotonic() - began) * 1000 / ROUND_TRIP_MS

    counts = {}
    for name, call in calls.items():
        call()
        counts[name] = statistics.median(count(call) for _ in range(SAMPLES))
    return counts


def measure_calls(sites: Sites) -> None:
    sites.set_links(Link(ROUND_TRIP_MS))
    ours, etcd, columns = RangeDb(sites), Etcd(sites), {}
    with ours.running():
        leader = ours.gather_leaders()
        for column, site in ("near", leader), ("far", following(leader)):
            with ExitStack() as resources:
                columns[column] = count_round_trips(native_calls(site, resources))
            columns[column] |= count_round_trips(etcd_calls(site))
        assert {ours.placement_leader(), *ours.range_leaders()} == {leader}, "a leader has moved"
    with etcd.running():
        leader = etcd.gather_leaders()
        for column, site in ("etcd near", leader), ("etcd far", following(leader)):
            columns[column] = count_round_trips(etcd_calls(site))
    print_table(f"round trips of {ROUND_TRIP_MS} ms", columns)


def write_hot_key(key: str, leader: int, **options: object) -> float:
    """The puts in a second. A watcher must see each of them, with the revision of its answer."""

    def write(writer: int) -> list[tuple[int, str]]:
        client = EtcdClient(SITES[(SITES.index(leader) + writer) % len(SITES)])
        numbers = itertools.takewhile(lambda _: time.monotonic() < began + WRITING_SECONDS, itertools.count())
        return [(client.put(key, f"{writer}/{it}", **options), encode(f"{writer}/{it}")) for it in numbers]

    created, watcher = EtcdClient(leader).put(key, VALUE, **options), EtcdClient(following(leader))
    # A linearizable read, so that the watcher's server has applied the first put.
    watcher.call("kv/range", key=encode(key))
    states = itertools.takewhile(lambda it: it["value"] != encode("end"), watcher.watch(key))
    with ThreadPoolExecutor(WRITERS + 1) as threads:
        watched, began = threads.submit(lambda: list(states)), time.monotonic()
        puts = sorted(itertools.chain.from_iterable(threads.map(write, range(WRITERS))))
        rate = len(puts) / (time.monotonic() - began)
        EtcdClient(leader).put(key, "end")
    assert len(dict(puts)) == len(puts), "two puts have the same revision"
    assert [(int(it["mod_revision"]), it["value"]) for it in watched.result()] == puts, "the watcher saw other puts"
    for version, state in enumerate(watched.result(), start=2):
        assert (int(state["create_revision"]), int(state["version"])) == (created, version), state
    return rate


def measure_hot_key(sites: Sites) -> None:
    def rates(leader: int) -> dict[str, float]:
        lease = EtcdClient(leader).grant()
        return {
            "plain": write_hot_key(f"plain/{leader}", leader),
            "with a lease and prev_kv": write_hot_key(f"leased/{leader}", leader, lease=lease, prev_kv=True),
        }

    sites.set_links(Link(ROUND_TRIP_MS))
    ours, etcd, columns = RangeDb(sites), Etcd(sites), {}
    with ours.running():
        leader = ours.gather_leaders()
        columns["leaders together"] = rates(leader)
        ours.move_leaders(following(leader))
        columns["leaders apart"] = rates(following(leader))
    with etcd.running():
        columns["etcd"] = rates(etcd.gather_leaders())
    print_table(f"puts a second of {WRITERS} writers of one key at {ROUND_TRIP_MS} ms", columns)


def time_failover(cluster: Cluster) -> float:
    """New puts begin all the time, so that the timeout of a lost one does not count."""
    answered: list[float] = []

    def probe(site: int, number: int) -> None:
        with suppress(OSError):
            EtcdClient(site).put(f"probe/{number}")
            answered.append(time.monotonic())

    with ThreadPoolExecutor(PROBES_MAX) as threads, cluster.running():
        leader = cluster.gather_leaders()
        survivors = [site for site in SITES if site != leader]
        for site in survivors:
            EtcdClient(site).put("warm")
        killed = time.monotonic()
        cluster.servers[leader].kill()
        for number in itertools.takewhile(lambda _: not answered, range(PROBES_MAX)):
            threads.submit(probe, survivors[number % 2], number)
            time.sleep(PROBE_INTERVAL_SECONDS)
        assert answered, "no put succeeds after the kill"
    return min(answered) - killed


def measure_failover(sites: Sites) -> None:
    columns: dict[str, dict[str, float]] = {"RangeDB": {}, "etcd": {}}
    for round_trip_ms in FAILOVER_ROUND_TRIPS_MS:
        sites.set_links(Link(round_trip_ms))
        for name, cluster in ("RangeDB", RangeDb(sites)), ("etcd", Etcd(sites)):
            columns[name][f"at {round_trip_ms} ms"] = time_failover(cluster)
    print_table("seconds from the kill of all leaders to the first write", columns)


def main() -> None:
    parts = {"calls": measure_calls, "hot-key": measure_hot_key, "failover": measure_failover}
    if not set(sys.argv[1:]) <= set(parts):
        sys.exit(f"the parts are: {' '.join(parts)}")
    if not (ETCD_PROGRAMS / "etcd").exists():
        print("skipped: etcd is missing; `deploy/setup.sh etcd` installs it", file=sys.stderr)
        sys.exit(77)
    sites = Sites()
    for name in sys.argv[1:] or parts:
        parts[name](sites)


if __name__ == "__main__":
    main()
