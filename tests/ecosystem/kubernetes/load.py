"""Applications that keep writing while a test changes the cluster."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import ssl
import threading
import time
from collections.abc import Callable

from api import CONNECTION_ERRORS
from bed import Bed, spawn
from rangedb import Client, RangeDBError

PAUSE_SECONDS = 0.3
# A write over REST may have to wait for an election, but not for a quorum that was lost.
TIMEOUT_MS = 15_000


class Writer:
    """Writes each new key once: with the Python client's defaults, and over REST on new connections.

    After the `with` block every acknowledged write must be readable, and unless `may_fail` none may have failed.
    """

    def __init__(self, bed: Bed, release: str, prefix: str = "load", may_fail: bool = False, rest: bool = True) -> None:
        self.bed, self.release, self.prefix, self.may_fail = bed, release, prefix, may_fail
        folder = bed.credentials(release)
        self.client = Client(f"{bed.gateway(release)}:8081", certs_dir=folder)
        self.context = ssl.create_default_context(cafile=folder / "ca.crt")
        self.context.load_cert_chain(folder / "client.crt", folder / "client.key")
        self.puts = [self.client.put, self.put_over_rest] if rest else [self.client.put]
        self.written: dict[str, str] = {}
        self.failures: dict[str, str] = {}
        self.numbers, self.stopped = itertools.count(), threading.Event()
        # The longest time between two acknowledgements to one application, in seconds.
        self.pause_max = 0.0

    def __enter__(self) -> Writer:
        # A test can be repeated on a cluster that is kept.
        self.earlier = self.stored()
        self.threads = [spawn(self.run, put) for put in self.puts]
        self.wait_for_writes()
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        try:
            if not failure:
                self.wait_for_writes()
        finally:
            self.stopped.set()
            for thread in self.threads:
                thread.join()
            self.client.close()
        print(f"{len(self.written)} writes, {len(self.failures)} failed, longest pause {self.pause_max:.1f} s")
        if not failure:
            assert self.may_fail or not self.failures, list(self.failures.values())[:5]
            self.check_stored()

    def wait_for_writes(self) -> None:
        before = len(self.written)
        self.bed.wait("more keys are written", lambda: len(self.written) >= before + 5)

    def stored(self) -> dict[str, str]:
        lines = self.bed.run([*self.bed.cli_command(self.release), "range", "--prefix", f"{self.prefix}/"])
        return {entry["key"]: entry["value"] for entry in map(json.loads, lines.splitlines())}

    def check_stored(self) -> None:
        """A write that has failed may be stored or not."""
        differences = self.stored().items() ^ (self.earlier | self.written).items()
        wrong = sorted(it for it in differences if it[0] not in self.failures)
        assert not wrong, wrong[:5]

    def run(self, put: Callable[[str, str], object]) -> None:
        last = time.monotonic()
        while not self.stopped.wait(PAUSE_SECONDS):
            key, value = f"{self.prefix}/{next(self.numbers):06}", str(time.time())
            try:
                put(key, value)
            except (RangeDBError, *CONNECTION_ERRORS) as error:
                self.failures[key] = f"{time.strftime('%T')} {put.__name__}: {error!r}"
            else:
                self.written[key] = value
                self.pause_max, last = max(self.pause_max, time.monotonic() - last), time.monotonic()

    def put_over_rest(self, key: str, value: str) -> None:
        connection = http.client.HTTPSConnection(self.bed.gateway(self.release), 8080, timeout=30, context=self.context)
        with contextlib.closing(connection):
            connection.request("PUT", f"/keys/{key}?timeout_ms={TIMEOUT_MS}", value)
            response = connection.getresponse()
            if response.status != 200:
                raise http.client.HTTPException(response.status, response.read())
