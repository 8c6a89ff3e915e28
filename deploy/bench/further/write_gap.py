"""The longest time without a write when the node of a range's leader is killed, paused or cut off.

Separate nodes and members are behind proxies, which can hold back the data between two processes."""

from __future__ import annotations

import http.client
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import splits
from results import Results
from settings import BenchError, Settings
from splits import name_of
from systems import Layout, System, http_address, started, wait_until_ready

from further.links import Links

RANGES = 50
ROUNDS = 5
# Behind all other keys, so that it is in the last range.
KEY = "written"
# One client writes for this time before a fault, and after the first write that succeeds again.
STEADY_SECONDS = 1
GAP_SECONDS_MAX = 30


@contextmanager
def killed(system: System, links: Links, name: str) -> Iterator[None]:
    with system.processes.killed(name):
        yield
    links.pids[name] = system.processes.running[name].pid


@contextmanager
def cut_off(system: System, links: Links, name: str) -> Iterator[None]:
    links.cut = {frozenset((name, other)) for other in system.processes.running}
    yield
    links.cut = set()


FAULTS = {"killed": killed, "paused": lambda system, _, name: system.processes.paused(name), "cut off": cut_off}


def title(what: str) -> str:
    return f"longest time without a write when the leader's node is {what}, with {name_of(RANGES)}, s"


def run(settings: Settings, results: Results, part: str) -> None:
    links = Links()
    layout = Layout(start_proxy=links.start_proxy, pids=links.pids)
    with results.attempt("the failovers of separate"), started("separate", settings, layout=layout) as system:
        splits.fix_ranges(system)
        splits.split(system, RANGES, splits.KEYS)
        splits.wait_until_even(system)
        for what in FAULTS:
            gaps = [longest_gap(system, links, what) for _ in range((settings.rounds + 1) // 2 or ROUNDS)]
            results.add_figure(part, title(what), system.name, max(gaps))


def longest_gap(system: System, links: Links, what: str) -> float:
    addresses = {it: http_address(system.settings, it) for it in system.processes.running}
    gateway = addresses["gateway-1"]
    write(gateway)
    name = leader(system)
    times = write(gateway, 0)[-1:]
    with FAULTS[what](system, links, name):
        times += write(gateway)
    wait_until_ready(system.processes, list(addresses.values()))
    return max(later - earlier for earlier, later in zip(times, times[1:]))


def leader(system: System) -> str:
    """The name of the process that leads the last range."""
    node_id = system.cli("admin", "ranges", "list")["items"][-1]["leader_node_id"]
    address = next(node["address"] for node in splits.nodes(system) if node["node_id"] == node_id)
    return next(name for name, process in system.processes.running.items() if address in process.args)


def write(gateway: str, seconds: float = STEADY_SECONDS) -> list[float]:
    """The times at which writes were acknowledged, from now until `seconds` after the first of them."""
    times: list[float] = []
    began = time.monotonic()
    while not times or times[-1] < times[0] + seconds:
        if time.monotonic() > began + GAP_SECONDS_MAX:
            raise BenchError(f"writes have not succeeded again within {GAP_SECONDS_MAX} s")
        with suppress(OSError), closing(http.client.HTTPConnection(gateway, timeout=GAP_SECONDS_MAX)) as connection:
            connection.request("PUT", f"/keys/{KEY}", b"value")
            if connection.getresponse().status < 300:
                times.append(time.monotonic())
    return times
