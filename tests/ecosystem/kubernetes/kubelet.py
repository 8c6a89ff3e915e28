"""A stand-in for the kubelets of all nodes: runs the pods that the scheduler has bound, and reports their status.

It knows nothing of RangeDB: commands, variables, volumes and probes are those that the API server has.
"""

import contextlib
import signal
import time

from container import Container, now
from network import HOST, resolver_settings
from objects import Objects, key_of, spawn
from volumes import ZONE, MissingError, PodVolumes, Sources

TICK_SECONDS = 0.1


class Kubelet:
    def __init__(self, api, folder, images, bridge, provisioner, stopped):
        self.api, self.folder, self.images, self.stopped = api, folder, images, stopped
        self.bridge, self.provisioner, self.sources = bridge, provisioner, Sources(api, stopped)
        host, port = api.address.split(":")
        self.environment = {"PATH": "/usr/bin", "KUBERNETES_SERVICE_HOST": host, "KUBERNETES_SERVICE_PORT": port}
        # `pods` has every pod that was ever started, by its uid.
        self.objects, self.pods = Objects(api, "/api/v1/pods", stopped), {}
        self.threads = [spawn(self.run)]

    def add_node(self, name, zone=None, taint=None, **labels):
        labels |= {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}
        labels |= {"topology.kubernetes.io/region": "test", ZONE: zone} if zone else {}
        capacity = {"cpu": "64", "memory": "256Gi", "pods": "110"}
        status = {"capacity": capacity, "allocatable": capacity, "conditions": [{"type": "Ready", "status": "True"}]}
        spec = {"taints": [{"key": taint, "effect": "NoSchedule"}] if taint else []}
        self.api(
            "POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "spec": spec, "status": status}
        )

    def run(self):
        while not self.stopped.wait(TICK_SECONDS):
            for pod in self.objects.all():
                if pod["spec"].get("nodeName") and pod["metadata"]["uid"] not in self.pods:
                    self.pods[pod["metadata"]["uid"]] = own = Pod(self, pod)
                    self.threads.append(spawn(own.run))

    def find(self, namespace, name):
        """The newest pod with this name, also if it was deleted."""
        return [it for it in list(self.pods.values()) if (it.namespace, it.name) == (namespace, name)][-1]


class Pod:
    def __init__(self, kubelet, pod):
        self.kubelet, self.object, self.uid = kubelet, pod, pod["metadata"]["uid"]
        self.namespace, self.name = key_of(pod)
        self.path = f"/api/v1/namespaces/{self.namespace}/pods/{self.name}"
        self.folder = kubelet.folder / f"{self.name}-{self.uid[:4]}"
        (self.folder / "root").mkdir(parents=True)
        self.volumes = PodVolumes(kubelet, pod, self.folder / "volumes")
        self.first = [Container(self, it) for it in pod["spec"].get("initContainers", [])]
        self.containers = [Container(self, it) for it in pod["spec"]["containers"]]
        self.address, self.reported, self.conditions, self.began = None, None, {}, now()
        files = {"resolv.conf": resolver_settings(self.namespace), "nsswitch.conf": "hosts: files dns\n"}
        for name, text in (files | {"hosts": "127.0.0.1 localhost\n"}).items():
            (self.folder / name).write_text(text)
        self.files = {f"/etc/{name}": str(self.folder / name) for name in (*files, "hosts")}

    def run(self):
        with self.kubelet.bridge.attach(self.folder / "network", self.name) as self.address:
            try:
                while self.is_wanted():
                    if self.phase() in ("Pending", "Running"):
                        self.step()
                    self.report(self.phase())
                self.terminate()
            finally:
                self.signal(signal.SIGKILL)
        self.report("Succeeded" if all(it.exit_code == 0 for it in self.containers) else "Failed")
        while self.exists():
            self.kubelet.api.call("DELETE", self.path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    def exists(self):
        """After one tick. False also when the test ends."""
        current = None if self.kubelet.stopped.wait(TICK_SECONDS) else self.kubelet.objects.get(*key_of(self.object))
        if not current or current["metadata"]["uid"] != self.uid:
            return False
        self.object = current
        return True

    def is_wanted(self):
        return self.exists() and not self.object["metadata"].get("deletionTimestamp")

    def step(self):
        policy = self.object["spec"]["restartPolicy"]
        with contextlib.suppress(MissingError):
            self.volumes.refresh()
        unfinished = [it for it in self.first if it.exit_code != 0]
        if unfinished:
            unfinished[0].step("Never" if policy == "Never" else "OnFailure")
        for container, spec in zip([] if unfinished else self.containers, self.object["spec"]["containers"]):
            # Of a running pod only the images can change.
            if container.process and spec["image"] != container.spec["image"]:
                container.process.terminate()
            container.spec = spec
            container.step(policy)

    def running(self):
        return [it for it in (*self.first, *self.containers) if it.process]

    def signal(self, number):
        for process in filter(None, [it.process for it in (*self.first, *self.containers)]):
            process.send_signal(number)

    def terminate(self):
        deadline = time.monotonic() + self.object["metadata"].get("deletionGracePeriodSeconds", 0)
        self.signal(signal.SIGTERM)
        while self.running():
            if not self.exists() or time.monotonic() > deadline:
                for container in self.running():
                    container.process.kill()
                    container.process.wait()
            for container in self.running():
                container.collect("Never")
                container.is_ready = False
            self.report(self.object["status"]["phase"])

    def phase(self):
        codes = [it.exit_code for it in self.containers]
        if any(it.exit_code for it in self.first):
            return "Failed"
        if None not in codes:
            return "Failed" if any(codes) else "Succeeded"
        return "Running" if all(it.starts for it in self.containers) else "Pending"

    def report(self, phase):
        is_ready = all(it.is_ready for it in self.containers)
        is_initialized = all(it.exit_code == 0 for it in self.first)
        for kind, holds in {"Initialized": is_initialized, "ContainersReady": is_ready, "Ready": is_ready}.items():
            if self.conditions.get(kind, {}).get("status") != str(holds):
                self.conditions[kind] = {"type": kind, "status": str(holds), "lastTransitionTime": now()}
        others = [it for it in self.object["status"].get("conditions", []) if it["type"] not in self.conditions]
        status = {
            **{"phase": phase, "startTime": self.began, "conditions": [*others, *self.conditions.values()]},
            **{"hostIP": HOST, "podIP": self.address, "podIPs": [{"ip": self.address}]},
            "initContainerStatuses": [it.status() for it in self.first],
            "containerStatuses": [it.status() for it in self.containers],
        }
        if status != self.reported and not self.kubelet.stopped.is_set():
            body = {"metadata": {"uid": self.uid}, "status": status}
            code, answer = self.kubelet.api.call("PATCH", f"{self.path}/status", body)
            # The pod may be gone, or replaced by one with the same name.
            assert code != 422 or "metadata.uid" in answer["message"], answer
            self.reported = status if code == 200 else self.reported
