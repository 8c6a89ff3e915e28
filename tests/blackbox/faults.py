"""Injects faults, and changes ranges through `rangedb-cli`."""

import contextlib
import random
import signal
import threading
from collections import Counter

from cluster import GATEWAYS, NODES, PLACEMENT, PROCESSES, Cluster, CommandError
from history import ACCOUNTS, KEYS

FAULT_SECONDS = (0.3, 1.5, 3, 6)
RANGES_MAX = 12


def inject_faults(cluster: Cluster, rng: random.Random, stop: threading.Event, counts: Counter[str]) -> None:
    """Injects one fault at a time, and repairs it before it returns."""
    while not stop.wait(rng.uniform(1, 3)):
        name = rng.choice(rng.choice([NODES, NODES, GATEWAYS, GATEWAYS, PLACEMENT]))
        if name in PLACEMENT:
            with contextlib.suppress(CommandError):
                members = cluster.admin("placement", "list", timeout=2)
                name = next((f"placement-{each['id']}" for each in members if each["role"] == "leader"), name)
        fault = rng.choice(["freeze", "kill", "isolate", "cut some links of"])
        seconds = rng.choice(FAULT_SECONDS)
        counts[f"{fault} {name.split('-')[0]}"] += 1
        others = rng.sample(PROCESSES, len(PROCESSES) if fault == "isolate" else 4)
        cluster.note(f"{fault} {name} for {seconds} s {others if fault.startswith('cut') else ''}")
        if fault == "freeze":
            cluster.processes[name].signal(signal.SIGSTOP)
            stop.wait(seconds)
            cluster.processes[name].signal(signal.SIGCONT)
        elif fault == "kill":
            cluster.kill(name)
            stop.wait(seconds)
            cluster.start_process(name)
        else:
            cluster.links.cut = {frozenset((name, other)) for other in others}
            stop.wait(seconds)
            cluster.links.cut = set()


def change_ranges(cluster: Cluster, rng: random.Random, stop: threading.Event, counts: Counter[str]) -> None:
    """Counts the range jobs that placement has accepted."""
    while not stop.wait(rng.uniform(0.3, 1.2)):
        with contextlib.suppress(CommandError):
            ranges = cluster.admin("ranges", "list", timeout=3)
            chosen = rng.choice(ranges)
            holders = [int(replica["node_id"]) for replica in chosen["replicas"]]
            others = [node for node in range(1, len(NODES) + 1) if node not in holders] or holders
            merge = ["merge", chosen["range_id"]]
            command = rng.choice([
                ["split", "--at", rng.choice(KEYS + ACCOUNTS * 4)] if len(ranges) < RANGES_MAX else merge,
                merge,
                ["move", chosen["range_id"], "--from", rng.choice(holders), "--to", rng.choice(others)],
                ["transfer-leader", chosen["range_id"], "--to", rng.choice(holders)],
            ])
            cluster.admin("ranges", *command, timeout=3)
            counts[str(command[0])] += 1
