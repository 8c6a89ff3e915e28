"""A cluster that the operator manages, and the threads that watch it and kill it."""

import json
import signal
import threading
import time

from objects import spawn

RELEASE = "db"
OPERATOR_IMAGE = "rangedb-operator:local"


class Cluster:
    def __init__(self, bed):
        self.bed = bed
        self.path = f"/apis/rangedb.io/v1alpha1/namespaces/{bed.namespace}/rangedbclusters/{RELEASE}"

    def resource(self):
        return self.bed.api("GET", self.path)

    def patch(self, check=True, **spec):
        change = json.dumps({"spec": spec})
        return self.bed.kubectl("patch", "rangedb", RELEASE, "--type=merge", "--patch", change, check=check)

    def condition(self, name):
        """Empty until the operator has seen the last change."""
        resource = self.resource()
        conditions = resource.get("status", {}).get("conditions", [])
        current = [it for it in conditions if it["observedGeneration"] == resource["metadata"]["generation"]]
        return next((it for it in current if it["type"] == name), {})

    def wait(self, name, status="True"):
        def holds():
            condition = self.condition(name)
            return condition.get("status") == status and condition

        return self.bed.wait(f"{name} is {status}", holds)

    def admin(self, *arguments):
        """Repeated, since the gateway may stop or placement may hold an election."""
        (answer,) = self.bed.wait(
            f"admin {arguments} succeeds",
            lambda: [it for it in [self.bed.cli(RELEASE, "admin", *arguments, check=False)] if it is not None],
        )
        return answer

    def listed(self, kind):
        """The nodes or the members, by their ids."""
        return {it.get("node_id") or it["id"]: it for it in self.admin(kind, "list")}

    def objects(self, kind):
        """The pods of members and nodes, or their claims, by their names."""
        selector = f"app.kubernetes.io/instance={RELEASE},app.kubernetes.io/component in (placement,storage)"
        return {it["metadata"]["name"]: it for it in self.bed.get(kind, labelSelector=selector)}

    def uids(self, kind):
        return {name: it["metadata"]["uid"] for name, it in self.objects(kind).items()}

    def events(self):
        return self.bed.get("events", fieldSelector="involvedObject.kind=RangeDBCluster")

    def log(self):
        return "".join(it.read_text() for it in self.bed.folder.glob(f"pods/{RELEASE}-operator-*/*.log"))


class Background:
    """Repeats `step` during a `with` block. The bed reports an exception in it."""

    def __init__(self, cluster):
        self.cluster, self.bed, self.stopped = cluster, cluster.bed, threading.Event()

    def __enter__(self):
        self.thread = spawn(self.run)
        return self

    def __exit__(self, *_):
        self.stopped.set()
        self.thread.join()

    def run(self):
        while not self.stopped.wait(0.02):
            self.step()


class Killer(Background):
    """Kills the operator at a random time after its start, or just after one of its steps."""

    def __init__(self, cluster, random):
        super().__init__(cluster)
        self.random, self.kills, self.fruitless = random, 0, 0

    def step(self):
        pods = [it for it in list(self.bed.kubelet.pods.values()) if it.name.startswith(f"{RELEASE}-operator-")]
        container = pods[-1].containers[0]
        process = container.process
        if not process or process.poll() is not None:
            return

        def has_event():
            return b"event" in container.log.read_bytes()[container.log_start :]

        # On a busy machine a round takes seconds, so the limit grows until one has ended.
        deadline = time.monotonic() + self.random.uniform(0, 2 * 1.5**self.fruitless)
        after_step = self.random.random() < 0.6
        while time.monotonic() < deadline and not self.stopped.wait(0.02):
            if after_step and has_event():
                self.stopped.wait(self.random.choice([0, self.random.uniform(0, 0.3)]))
                break
        self.fruitless = 0 if has_event() else self.fruitless + 1
        # Without the pauses between restarts.
        container.crashes = 0
        process.send_signal(signal.SIGKILL)
        process.wait()
        self.kills += 1


class ClaimGuard(Background):
    """When a claim is deleted, placement must list nothing at its address, and no range may name an unlisted node."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.known, self.deleted = {}, []

    def step(self):
        claims = [it["metadata"] for it in self.bed.provisioner.claims.all()]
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

    def __init__(self, cluster):
        super().__init__(cluster)
        self.names, self.order = set(cluster.objects("pods")), []

    def step(self):
        ready = {
            it["metadata"]["name"]
            for it in self.bed.kubelet.objects.all()
            if "deletionTimestamp" not in it["metadata"]
            and any(container["started"] for container in it["status"].get("containerStatuses", []))
        }
        stopped = sorted(self.names - ready)
        assert len(stopped) <= 1, f"{stopped} are stopped together"
        self.order += [it for it in stopped if it not in self.order]
