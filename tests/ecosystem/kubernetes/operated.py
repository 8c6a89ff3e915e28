"""A cluster that the operator manages, and the threads that watch it and kill it."""

import contextlib
import os
import signal
import time
from collections.abc import Sequence
from random import Random
from typing import Any

from api import Json
from bed import Background, Bed

RELEASE = "db"


def is_running(pod: Json) -> bool:
    states = [it["state"] for it in pod["status"].get("containerStatuses", [])]
    return "deletionTimestamp" not in pod["metadata"] and any("running" in it for it in states)


class Cluster:
    def __init__(self, bed: Bed) -> None:
        self.bed = bed
        self.path = f"/apis/rangedb.io/v1alpha1/namespaces/{bed.namespace}/rangedbclusters/{RELEASE}"

    def resource(self) -> Any:
        return self.bed.api("GET", self.path)

    def patch(self, **spec: object) -> None:
        self.bed.api("PATCH", self.path, {"spec": spec})

    def condition(self, name: str) -> Json:
        """Empty until the operator has seen the last change."""
        resource = self.resource()
        conditions = resource.get("status", {}).get("conditions", [])
        current = [it for it in conditions if it["observedGeneration"] == resource["metadata"]["generation"]]
        return next((it for it in current if it["type"] == name), {})

    def wait(self, name: str, status: str = "True") -> Json:
        def holds() -> Json:
            condition = self.condition(name)
            return condition if condition.get("status") == status else {}

        return self.bed.wait(f"{name} is {status}", holds)

    def admin(self, *arguments: str) -> Any:
        """Repeated, since the gateway may stop or placement may hold an election."""
        (answer,) = self.bed.wait(
            f"admin {arguments} succeeds",
            lambda: [it for it in [self.bed.try_cli(RELEASE, "admin", *arguments)] if it is not None],
        )
        return answer

    def listed(self, kind: str) -> dict[int, Json]:
        """The nodes or the members, by their ids."""
        return {it.get("node_id") or it["id"]: it for it in self.admin(kind, "list")}

    def objects(self, kind: str) -> Json:
        """The pods of members and nodes, or their claims, by their names."""
        selector = f"app.kubernetes.io/instance={RELEASE},app.kubernetes.io/component in (placement,storage)"
        return {it["metadata"]["name"]: it for it in self.bed.list(kind, labelSelector=selector)}

    def uids(self, kind: str) -> Json:
        return {name: it["metadata"]["uid"] for name, it in self.objects(kind).items()}

    def events(self) -> Sequence[Json]:
        return self.bed.list("events", fieldSelector="involvedObject.kind=RangeDBCluster")

    def log(self) -> str:
        return self.bed.all_logs(f"{RELEASE}-operator-")


class Killer(Background):
    """Kills the operator at a random time after its start, or just after one of its steps."""

    def __init__(self, bed: Bed, random: Random) -> None:
        super().__init__(bed)
        self.random, self.kills, self.fruitless = random, 0, 0

    def step(self) -> None:
        running = [name for name, it in self.bed.pods.items() if is_running(it)]
        pod = next((it for it in running if it.startswith(f"{RELEASE}-operator-")), None)
        if not pod or not (pid := self.bed.find_pid(pod)):
            return

        def has_event() -> bool:
            return "event" in self.bed.all_logs(pod)

        # On a busy machine a round takes seconds, so the limit grows until one has ended.
        deadline = time.monotonic() + self.random.uniform(0, 2 * 1.5**self.fruitless)
        after_step = self.random.random() < 0.6
        while time.monotonic() < deadline and not self.stopped.wait(0.05):
            if after_step and has_event():
                self.stopped.wait(self.random.choice([0, self.random.uniform(0, 0.3)]))
                break
        self.fruitless = 0 if has_event() else self.fruitless + 1
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
            self.kills += 1
        # A new pod starts without the kubelet's pauses between restarts.
        self.bed.api.call("DELETE", f"{self.bed.path('pod')}/{pod}")


class ClaimGuard(Background):
    """When a claim is deleted, placement must list nothing at its address, and no range may name an unlisted node."""

    pause_seconds = 0.3

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster.bed)
        self.cluster = cluster
        self.known: dict[str, str] = {}
        self.deleted: list[str] = []

    def step(self) -> None:
        claims = [it["metadata"] for it in self.bed.list("pvcs")]
        present = {it["uid"]: it["name"] for it in claims if "deletionTimestamp" not in it}
        for name in [name for uid, name in self.known.items() if uid not in present]:
            nodes, pod = self.cluster.listed("nodes"), name.removeprefix("data-")
            listed = [*nodes.values(), *self.cluster.listed("placement").values()]
            assert not [it for it in listed if it["address"].startswith(f"{pod}.")], f"{name} was needed: {listed}"
            holders = {replica["node_id"] for it in self.cluster.admin("ranges", "list") for replica in it["replicas"]}
            assert holders <= set(nodes), (holders, nodes)
            self.deleted.append(name)
        self.known = present


class RestartGuard(Background):
    """At most one member or node may be stopped at a time. `order` has their pods."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster.bed)
        self.names = set(cluster.objects("pods"))
        self.order: list[str] = []

    def step(self) -> None:
        ready = {name for name, it in self.bed.pods.items() if is_running(it)}
        stopped = sorted(self.names - ready)
        assert len(stopped) <= 1, f"{stopped} are stopped together"
        self.order += [it for it in stopped if it not in self.order]
