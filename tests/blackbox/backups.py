"""Restores and rewinds random moments, and records what the target contains afterwards."""

import random
import threading
from typing import Any

from cluster import Cluster, CommandError, wait_for
from history import DATA, VERSIONS_PER_MS, History, Restore, Span
from rest import Client

PREFIXES = [DATA, DATA, DATA, "d/k/1", "d/b/"]


class Backups:
    def __init__(self, cluster: Cluster, history: History, rng: random.Random) -> None:
        self.cluster = cluster
        self.history = history
        self.rng = rng
        self.client = Client(cluster.rest_ports, rng)
        self.location = cluster.folder / "backups"
        self.restores_begun = 0
        cluster.admin("backup", "schedule", self.location, "--log", "--full", "1m")
        self.oldest = wait_for("the first backup", self.restorable_version)

    def restore_until(self, stop: threading.Event) -> None:
        while not stop.wait(1):
            self.restore(wait_for("the status of backups", self.restorable_version))

    def restore(self, newest: int) -> None:
        self.restores_begun += 1
        prefix, into, moment = self.rng.choice(PREFIXES), f"r/{self.restores_begun}/", self.random_moment(newest)
        floor = self.history.floor
        if self.run_job("backup", "restore", self.location, "--to", moment, "--prefix", prefix, "--into", into):
            result = self.client.read_span_with_retries("restored", Span.of_prefix(into))
            self.history.restores.append(Restore("restore", prefix, into, moment, floor, result))

    def rewind(self, prefix: str, record: bool = True) -> None:
        moment = self.random_moment(self.history.load_end)
        floor = self.client.read_span_with_retries("before", Span.of_prefix(prefix)).version
        wait_for("a rewind", lambda: self.run_job("rewind", prefix, "--to", moment))
        result = self.client.read_span_with_retries("rewound", Span.of_prefix(prefix))
        if record:
            self.history.restores.append(Restore("rewind", prefix, prefix, moment, floor, result))

    def random_moment(self, newest: int) -> int:
        """Returns the version of a write, the one before it, a moment between writes, or a bound."""
        versions = [write.version for write in self.history.writes if self.oldest <= write.version <= newest]
        version = self.rng.choice(versions[-self.rng.choice([100, 100_000]):] or [self.oldest])
        moment = self.rng.choice([version, version, version - 1, version + 3 * VERSIONS_PER_MS, newest])
        return max(self.oldest, min(moment, newest))

    def run_job(self, *command: object) -> bool:
        """Returns False if the job may not have started."""
        try:
            job_id = self.cluster.admin(*command, "--no-wait", timeout=12)["job_id"]
        except CommandError as error:
            if error.exit_code in (1, 2):
                self.history.problems.append(f"a job is refused: {command} {error}")
            return False
        job = wait_for(f"the end of job {job_id}", lambda: next(
            (job for job in self.status()["jobs"] if job["job_id"] == job_id and job["state"] != "running"), None), 60)
        self.cluster.note(f"job ended: {job}")
        assert job["state"] == "succeeded", job
        return True

    def restorable_version(self) -> int:
        return int(self.status()["restorable_version"] or 0)

    def status(self) -> Any:
        return self.cluster.admin("backup", "status", timeout=3, exit_codes=(0, 1))
