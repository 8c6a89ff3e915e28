"""An application that keeps writing while a test changes the cluster."""

import contextlib
import http.client
import itertools
import json
import ssl
import threading

from control_plane import CONNECTION_ERRORS
from objects import spawn

CLIENTS, PAUSE_SECONDS = 4, 0.1
# A write may have to wait for an election, but not for a quorum that was lost.
TIMEOUT_MS = 15_000


class Writer:
    """Writes new keys over REST through the gateways' service, each once and on a new connection.

    At the end of the `with` block no write may have failed, and every one must be readable.
    """

    def __init__(self, bed, release, prefix="load"):
        self.bed, self.release, self.prefix = bed, release, prefix
        folder = bed.credentials(release)
        self.context = ssl.create_default_context(cafile=folder / "ca.crt")
        self.context.load_cert_chain(folder / "client.crt", folder / "client.key")
        self.written, self.failures, self.stopped = {}, [], threading.Event()

    def __enter__(self):
        self.numbers = itertools.count()
        self.threads = [spawn(self.run) for _ in range(CLIENTS)]
        self.wait_for_writes()
        return self

    def __exit__(self, failure, *_):
        try:
            if not failure:
                self.wait_for_writes()
        finally:
            self.stopped.set()
            for thread in self.threads:
                thread.join()
        if not failure:
            assert not self.failures, f"{len(self.failures)} writes failed: {self.failures[:5]}"
            self.check_stored()
            print(f"{len(self.written)} writes, none failed or lost")

    def wait_for_writes(self):
        before = len(self.written)
        self.bed.wait("more keys are written", lambda: len(self.written) >= before + 5 or self.failures)

    def check_stored(self):
        lines = self.bed.run([*self.bed.cli_command(self.release), "range", "--prefix", f"{self.prefix}/"])
        stored = {entry["key"]: entry["value"] for entry in map(json.loads, lines.splitlines())}
        assert stored == self.written, sorted(stored.items() ^ self.written.items())[:5]

    def run(self):
        while not self.stopped.wait(PAUSE_SECONDS):
            number = next(self.numbers)
            key, value = f"{self.prefix}/{number:06}", f"value {number}"
            status, answer = self.put(key, value)
            if status == 200:
                self.written[key] = value
            else:
                self.failures.append((key, status, answer))

    def put(self, key, value):
        connection = http.client.HTTPSConnection(self.bed.gateway(self.release), 8080, timeout=90, context=self.context)
        try:
            with contextlib.closing(connection):
                connection.request("PUT", f"/keys/{key}?timeout_ms={TIMEOUT_MS}", value)
                response = connection.getresponse()
                return response.status, response.read()
        except CONNECTION_ERRORS as error:
            return 0, repr(error)
