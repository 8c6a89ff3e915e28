"""The longest time without a write when the node of a range's leader is killed, paused or cut off.

Nodes and members are behind the proxies of the black-box tests, which can hold back the data between two processes."""

from __future__ import annotations

import http.client
import signal
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import rates
import splits
from links import Links
from ranges import add_figure, name_of, with_fixed_ranges
from results import Results
from settings import BenchError, Settings
from systems import Layout, System, http_address, started, wait_until_ready

RANGES = 50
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
def paused(system: System, _: Links, name: str) -> Iterator[None]:
    system.processes.running[name].send_signal(signal.SIGSTOP)
    yield
    system.processes.running[name].send_signal(signal.SIGCONT)


@contextmanager
def cut_off(system: System, links: Links, name: str) -> Iterator[None]:
    links.cut = {frozenset((name, other)) for other in system.processes.running}
    yield
    links.cut = set()


FAULTS = {"killed": killed, "paused": paused, "cut off": cut_off}


def run(settings: Settings, results: Results) -> None:
    settings, links = with_fixed_ranges(settings), Links()
    layout = Layout(start_proxy=links.start_proxy, pids=links.pids)
    with results.attempt("the failovers"), started("separate", settings, layout=layout) as system:
        rates.fix_ranges(system)
        splits.split(system, RANGES, rates.KEYS)
        splits.wait_until_even(system)
        for what, fault in FAULTS.items():
            gaps = []
            for _ in range((settings.rounds + 1) // 2):
                write(system)
                name = leader(system)
                times = write(system, 0)[-1:]
                with fault(system, links, name):
                    times += write(system)
                gaps.append(max(later - earlier for earlier, later in zip(times, times[1:])))
                wait_until_ready(system.processes, [http_address(settings, it) for it in system.processes.running])
            title = f"longest time without a write when the leader's node is {what}, with {name_of(RANGES)}, s"
            add_figure(results, title, max(gaps))


def leader(system: System) -> str:
    """The name of the process that leads the last range."""
    node_id = system.cli("admin", "ranges", "list")["items"][-1]["leader_node_id"]
    address = next(node["address"] for node in splits.nodes(system) if node["node_id"] == node_id)
    return next(name for name, process in system.processes.running.items() if address in process.args)


def write(system: System, seconds: float = STEADY_SECONDS) -> list[float]:
    """The times at which writes were acknowledged, from now until `seconds` after the first of them."""
    times: list[float] = []
    began, gateway = time.monotonic(), http_address(system.settings, "gateway-1")
    while not times or times[-1] < times[0] + seconds:
        if time.monotonic() > began + GAP_SECONDS_MAX:
            raise BenchError(f"writes have not succeeded again within {GAP_SECONDS_MAX} s")
        with suppress(OSError), closing(http.client.HTTPConnection(gateway, timeout=GAP_SECONDS_MAX)) as connection:
            connection.request("PUT", f"/keys/{KEY}", b"value")
            if connection.getresponse().status < 300:
                times.append(time.monotonic())
    return times
