#!/usr/bin/env python3
"""Checks a RangeDB cluster under faults through its public interface. Linux only.

    RANGEDB_BIN_DIR=target/debug PYTHONPATH=tests/support python3 tests/blackbox/main.py --seconds 60 --seed 1

The seed fixes the random choices, but not the timing. After a violation the exit code is 1, and the temporary folder
is kept with the logs, `timeline.txt` (faults and commands) and `history.pickle`.
"""

import argparse
import os
import pickle
import random
import shutil
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter
from pathlib import Path
from typing import Any, Callable

from backups import Backups
from checks import Checker
from cluster import NODES, Cluster, wait_for
from counters import FIRST, SECOND, SPLIT, count_up, list_counters
from doctor import find_blind_checks
from faults import change_ranges, inject_faults
from history import DATA, History, Span, Watch
from rest import Client
from watcher import follow, follow_random_watches
from workload import Worker

ROLES = ["writer"] * 6 + ["reader"] * 2 + ["bank"] * 2
FIRST_SPLITS = ["d/b/06", "d/k/030", "d/k/080", "d/k/130", "d/k/170", SPLIT]
COUNTER_SECONDS = 3
EXAMPLES_MAX = 3


class Threads:
    """Threads that stop together. An exception in one of them fails the run."""

    def __init__(self, problems: list[str]) -> None:
        self.problems = problems
        self.stop = threading.Event()
        self.threads: list[threading.Thread] = []

    def start(self, function: Callable[..., None], *arguments: Any, **options: Any) -> None:
        def run() -> None:
            try:
                function(*arguments, stop=self.stop, **options)
            except Exception:
                self.problems.append(traceback.format_exc())

        self.threads.append(threading.Thread(target=run, daemon=True))
        self.threads[-1].start()

    def finish(self) -> None:
        self.stop.set()
        for thread in self.threads:
            thread.join()


class Run:
    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster = cluster
        self.rng = random.Random(seed)
        self.history = History()
        self.faults: Counter[str] = Counter()
        self.client = Client(cluster.rest_ports, self.new_rng())
        self.watchers = Threads(self.history.problems)

    def execute(self, seconds: float) -> None:
        self.prepare_cluster()
        self.run_counters()
        self.start_watches()
        Worker(self.history, self.cluster.rest_ports, self.new_rng()).open_accounts()
        backups = Backups(self.cluster, self.history, self.new_rng())
        faults = Threads(self.history.problems)
        faults.start(inject_faults, self.cluster, self.new_rng(), counts=self.faults)
        faults.start(change_ranges, self.cluster, self.new_rng(), counts=self.faults)
        self.run_load(backups, seconds)
        self.run_rewinds(backups, count=1 + int(seconds // 40))
        faults.finish()
        self.finish_watches()
        wait_for("the change log", lambda: backups.restorable_version() >= self.history.load_end)
        backups.restore(self.history.load_end)
        self.history.problems += self.cluster.find_crashes()

    def prepare_cluster(self) -> None:
        admin = self.cluster.admin
        self.cluster.start()
        wait_for("the nodes", lambda: admin("cluster", "status")["nodes_up"] == len(NODES))
        admin("config", "set", "range_merge_size", "0B")
        for key in FIRST_SPLITS:
            wait_for("a split", lambda: admin("ranges", "split", "--at", key, "--wait"))
        wait_for("three replicas", lambda: admin("cluster", "status")["under_replicated"] == 0)

    def run_counters(self) -> None:
        clients = Threads(self.history.problems)
        for key in (FIRST, SECOND):
            clients.start(count_up, self.history.counters, self.cluster.rest_ports, self.new_rng(), key)
        for _ in range(4):
            clients.start(list_counters, self.history.counters, self.cluster.rest_ports, self.new_rng())
        time.sleep(COUNTER_SECONDS)
        clients.finish()

    def start_watches(self) -> None:
        data = Span.of_prefix(DATA)
        self.history.floor = self.client.read_span_with_retries("first", data).version
        for name, span, chance in [("steady", data, 0), ("resumed", data, 0.01), ("part", Span("d/k/05", "d/k/15"), 0)]:
            self.start_watch(Watch(name, span, self.history.floor), chance)

    def start_watch(self, watch: Watch, disconnect_chance: float) -> None:
        self.history.watches.append(watch)
        self.watchers.start(follow, watch, self.cluster.rest_ports, self.new_rng(), disconnect_chance=disconnect_chance)

    def run_load(self, backups: Backups, seconds: float) -> None:
        load = Threads(self.history.problems)
        for role in ROLES:
            load.start(Worker(self.history, self.cluster.rest_ports, self.new_rng()).run, role)
        for _ in range(2):
            load.start(follow_random_watches, self.history, self.cluster.rest_ports, self.new_rng())
        load.start(backups.restore_until)
        time.sleep(seconds)
        load.finish()
        self.history.load_end = self.read_all("after the load")

    def run_rewinds(self, backups: Backups, count: int) -> None:
        """The last rewind competes with transfers, so only the total of the accounts is known after it."""
        for _ in range(count):
            backups.rewind(self.rng.choice([DATA, DATA, "d/k/0"]))
        transfers = Threads(self.history.problems)
        for _ in range(3):
            transfers.start(Worker(History(), self.cluster.rest_ports, self.new_rng()).run, "bank")
        backups.rewind("d/b/", record=False)
        transfers.finish()

    def finish_watches(self) -> None:
        """Replays the whole run in a new watch, and waits until the watches of all data have reached a last read."""
        steady, resumed = self.history.watches[:2]
        replay = Watch("replay", steady.span, steady.after)
        self.start_watch(replay, 0.0005)
        # The model does not know the times to live that rewinds have set, so wait until the short ones have ended.
        wait_for("expiries", lambda: min(
            self.client.read_span_with_retries("wait", steady.span).expires_in_ms.values(), default=60_000) > 30_000)
        time.sleep(2)
        last = self.read_all("last")
        # The watches connect again before a progress event is due, so they need a change.
        wait_for("a last change", lambda: self.client.call("DELETE", f"/keys/{DATA}none").status in (200, 204))
        wait_for("the watches", lambda: all(watch.last_id() >= last for watch in (steady, resumed, replay)))
        self.watchers.stop.set()

    def read_all(self, name: str) -> int:
        snapshot = self.client.read_span_with_retries(name, Span.of_prefix(DATA))
        self.history.snapshots.append(snapshot)
        return snapshot.version

    def new_rng(self) -> random.Random:
        return random.Random(self.rng.getrandbits(64))


def report(history: History, faults: Counter[str]) -> bool:
    """Prints what was done and checked. Returns True if there is no violation."""
    checker = Checker(history).run()
    for title, counts in {
        "faults and range jobs": faults,
        "writes": Counter(write.outcome for write in history.writes),
        "applied": Counter(write.name for _, write in checker.applied),
        "events": Counter(event.change.kind for event in checker.events),
        "reads": Counter(snapshot.name for snapshot in history.snapshots),
        "watches": Counter(watches=len(history.watches), connections=sum(each.connections for each in history.watches)),
        "errors of watches": Counter(error for watch in history.watches for error in watch.errors),
        "jobs": Counter(restore.name for restore in history.restores),
    }.items():
        print(f"{title}: {', '.join(f'{name} {count}' for name, count in sorted(counts.items()))}")
    for check, count in sorted(checker.counts.items()):
        print(f"{count:8} checked: {check}")
    violations: Counter[str] = Counter()
    for check, evidence in checker.violations:
        violations[check] += 1
        if violations[check] <= EXAMPLES_MAX:
            print(f"VIOLATION of '{check}': {evidence}")
    if violations:
        print(f"violations: {dict(violations)}")
    return not violations


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60, help="duration of the load, at most 300")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--doctor", action="store_true", help="also show that each check fails on a doctored history")
    parser.add_argument("--keep", action="store_true", help="keep the temporary folder in any case")
    options = parser.parse_args()
    if "RANGEDB_BIN_DIR" not in os.environ or options.seconds > 300:
        parser.error("set RANGEDB_BIN_DIR, and at most 300 seconds: all versions must stay within gc_retention")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    sys.setswitchinterval(0.001)  # The proxies are threads of this process.
    folder = Path(tempfile.mkdtemp(prefix="rangedb-blackbox-"))
    print(f"seed {options.seed}, folder {folder}", flush=True)
    run = Run(Cluster(folder), options.seed)
    try:
        run.execute(options.seconds)
    except Exception:
        run.history.problems += [traceback.format_exc(), *run.cluster.find_crashes()]
    finally:
        run.cluster.close()
    if not run.history.watches:
        sys.exit("\n".join(run.history.problems))
    run.watchers.finish()
    (folder / "history.pickle").write_bytes(pickle.dumps(run.history))
    passed = report(run.history, run.faults)
    if options.doctor:
        detected, blind = find_blind_checks(run.history)
        print(f"doctored histories: {detected} detected, not detected: {blind}")
        passed = passed and not blind
    if passed and not options.keep:
        shutil.rmtree(folder)
    print("passed" if passed else "FAILED")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
