"""Large values on links with loss or little bandwidth change no leader, and fail no small call to another range.

RANGEDB_TEST_SECONDS replaces the two minutes on each kind of link.
"""

import itertools
import os
import re
import statistics
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from clusters import RangeDb, address
from rangedb import Client, RangeDBError
from sites import SITES, Link, Sites

LINKS = (Link(40, loss_percent=1), Link(40, mbit=10))
SECONDS = float(os.environ.get("RANGEDB_TEST_SECONDS", "120"))
VALUE_BYTES = 1 << 20
# With loss, one connection needs about three seconds for a value. Small calls keep the default timeout.
LARGE_INTERVAL_SECONDS, LARGE_TIMEOUT_SECONDS = 4, 60
SMALL_PAUSE_SECONDS = 0.2
ELECTION = re.compile(r".*(?:became leader|serving as placement's leader).*")


class Load:
    """The times of the calls of each kind, and all failures."""

    def __init__(self) -> None:
        self.seconds: dict[str, list[float]] = {}
        self.failures: list[str] = []
        self.is_over = threading.Event()

    def call(self, kind: str, site: int, is_right: Callable[[], object]) -> None:
        began = time.monotonic()
        try:
            if not is_right():
                self.failures.append(f"{kind} at site {site}: a wrong answer")
        except RangeDBError as error:
            self.failures.append(f"{kind} at site {site}: {error!r}")
        self.seconds.setdefault(kind, []).append(time.monotonic() - began)

    def put_and_get(self, size: str, site: int, client: Client, key: str, value: bytes) -> None:
        self.call(f"{size} put", site, lambda: client.put(key, value))
        self.call(f"{size} get", site, lambda: client.get(key) == value)

    def small(self, site: int) -> None:
        with Client(address(site)) as client:
            while not self.is_over.wait(SMALL_PAUSE_SECONDS):
                self.put_and_get("small", site, client, f"a/{site}", os.urandom(100))

    def large(self, site: int, number: int) -> None:
        with Client(address(site), timeout=LARGE_TIMEOUT_SECONDS) as client:
            self.put_and_get("large", site, client, f"z/{number}", os.urandom(VALUE_BYTES))

    def run(self) -> None:
        """Every site makes small calls, and the sites take turns with the large ones."""
        count = round(SECONDS / LARGE_INTERVAL_SECONDS)
        with ThreadPoolExecutor(len(SITES) + count) as threads:
            small, large = [threads.submit(self.small, site) for site in SITES], []
            try:
                for number, site in zip(range(count), itertools.cycle(SITES)):
                    large.append(threads.submit(self.large, site, number))
                    self.is_over.wait(LARGE_INTERVAL_SECONDS)
                for it in large:
                    it.result()
            finally:
                self.is_over.set()
            for it in small:
                it.result()


def elections(cluster: RangeDb) -> set[str]:
    return {line for server in cluster.servers.values() for line in ELECTION.findall(server.log.read_text())}


def check(sites: Sites, link: Link) -> None:
    cluster, load = RangeDb(sites), Load()
    sites.set_links(Link(link.round_trip_ms))
    with cluster.running():
        # Small and large calls then use the same links in the same direction.
        cluster.gather_leaders()
        before = elections(cluster)
        assert before, "the logs show no elections at all"
        sites.set_links(link)
        load.run()
        changes = sorted(elections(cluster) - before)
        print(f"{link}: {len(changes)} elections, {len(load.failures)} failed calls")
        for kind, seconds in sorted(load.seconds.items()):
            print(f"  {len(seconds)} of {kind}: median {statistics.median(seconds):.2f} s, most {max(seconds):.2f} s")
        assert not changes + load.failures, "\n".join(changes + load.failures)


def main() -> None:
    sites = Sites()
    for link in LINKS:
        check(sites, link)


if __name__ == "__main__":
    main()
