"""The processor time of the busiest processes for an operation, in a cluster and in one of three times the size."""

from __future__ import annotations

from dataclasses import replace

import splits
from results import Results
from settings import Settings, say
from splits import KEYS
from systems import Layout, started, wait_until_quiet

from further import rates
from further.rates import Row

PART = "nodes"
# Nodes, gateways and clients grow by these factors.
FACTORS = {"3 nodes": 1, "9 nodes": 3}
RANGES = 90
ROWS = [Row("nodes-put", "put", 64, "put"), Row("nodes-get", "get", 64, "get")]


def run(settings: Settings, results: Results) -> None:
    for name, factor in FACTORS.items():
        say(f"starting {name}")
        layout = Layout(nodes=3 * factor, gateways=factor)
        with results.attempt(name), started("separate", settings, layout=layout) as system:
            splits.fix_ranges(system)
            rates.fill(system)
            splits.split(system, RANGES, KEYS)
            if factor > 1:
                system.cli("admin", "ranges", "scatter", splits.key(0), splits.key(KEYS), "--wait", "--timeout", "5m")
            splits.wait_until_even(system)
            for row in ROWS * settings.rounds:
                wait_until_quiet([system])
                figures = rates.measure(replace(row, clients=row.clients * factor), system)
                splits.check_count(system, RANGES)
                results.add(PART, row.name, name, **figures)
                say(f"{row.name}, {name}: {rates.summary(figures)}")
