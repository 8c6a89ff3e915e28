"""A Kubernetes cluster for tests. etcd, the API server, the controller manager, the scheduler, helm and kubectl are the
real programs; kubelets, the network and the volume provisioner are stand-ins.

`run.sh` gives the test the namespaces that it needs. `RANGEDB_BIN_DIR` names the programs of the image `rangedb:local`.
"""

import base64
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path

from control_plane import ControlPlane
from harness import CACHE, Etcd
from kubelet import Kubelet
from launcher import ENVIRONMENT, program, wait_until
from network import DOMAIN, HOST, Bridge, Services, resolver_settings
from objects import FAILURES
from volumes import Provisioner

CHART = Path(__file__).resolve().parents[3] / "deploy/helm/rangedb"
TOOLS = CACHE / "helm-4/bin"
KUBECTL_IMAGE = re.search(r"kubectlImage: (\S+)", (CHART / "values.yaml").read_text())[1]
WAIT_SECONDS = 600
CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
# Only the controllers that the chart needs; that of nodes would miss the kubelets' heartbeats.
CONTROLLERS = (
    "cronjob,deployment,disruption,endpointslice,garbagecollector,job,namespace,persistentvolume-binder,pv-protection,"
    "pvc-protection,replicaset,root-ca-cert-publisher,serviceaccount,statefulset,ttl-after-finished"
)
FLAGS = {
    # The first gate copies region and zone from a node to its pods. The features that are off need a newer etcd.
    "kube-apiserver": [
        "--feature-gates=PodTopologyLabelsAdmission=true,SizeBasedListCostEstimate=false",
        "--disable-admission-plugins=TaintNodesByCondition",
        "--enable-admission-plugins=OwnerReferencesPermissionEnforcement",
    ],
    "kube-controller-manager": [
        f"--controllers={CONTROLLERS}",
        "--pvclaimbinder-sync-period=2s",
        "--feature-gates=WatchListClient=false",
    ],
}


class Api(ControlPlane):
    def __init__(self, folder, endpoints):
        super().__init__(folder, endpoints)
        config, address = folder / "kubeconfig", f"{HOST}:6443"
        config.write_text(config.read_text().replace(self.address, address))
        config.chmod(0o600)
        self.address = address

    def start(self):
        super().start()
        self.launch(
            "kube-scheduler", "--kubeconfig", self.folder / "kubeconfig", "--secure-port=0", "--leader-elect=false"
        )

    def call(self, *arguments, **options):
        """Tries twice, because the server closes idle connections."""
        status, answer = super().call(*arguments, **options)
        return (status, answer) if status else super().call(*arguments, **options)

    def launch(self, name, *flags):
        super().launch(name, *flags, *FLAGS.get(name, []))


class Bed:
    """Runs within a `with` block. `images` maps further names to what `container.image_files` takes."""

    namespace = "shop"

    def __init__(self, folder, images=(), zones=("a", "a", "b", "b", "c", "c")):
        self.folder, self.zones, self.stopped = folder, zones, threading.Event()
        self.images = {"rangedb:local": program(""), KUBECTL_IMAGE: [TOOLS / "kubectl"], **dict(images)}
        self.environment = {name: value for name, value in ENVIRONMENT.items() if not name.startswith(("HELM", "XDG"))}
        self.environment |= {"KUBECONFIG": str(folder / "api/kubeconfig"), "HOME": str(folder)}

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            bridge = stack.enter_context(contextlib.closing(Bridge()))
            (self.folder / "resolv.conf").write_text(resolver_settings(self.namespace))
            subprocess.run(["mount", "--bind", self.folder / "resolv.conf", "/etc/resolv.conf"], check=True)
            etcd = stack.enter_context(Etcd(self.folder / "etcd", "--unsafe-no-fsync"))
            self.api = stack.enter_context(Api(self.folder / "api", etcd.endpoints))
            self.provisioner = Provisioner(self.api, self.folder / "volumes", self.stopped)
            self.kubelet = Kubelet(self.api, self.folder / "pods", self.images, bridge, self.provisioner, self.stopped)
            stack.callback(self.stop, self.kubelet, self.provisioner, Services(self.api, self.stopped))
            for number, zone in enumerate(self.zones):
                self.kubelet.add_node(f"machine-{number}", zone)
            self.kubelet.add_node("control-plane", self.zones[0], taint=CONTROL_PLANE)
            labels = {"pod-security.kubernetes.io/enforce": "restricted"}
            self.api("POST", "/api/v1/namespaces", {"metadata": {"name": self.namespace, "labels": labels}})
            self.wait("the controllers run", lambda: self.get("serviceaccount", "default"))
            self.stack = stack.pop_all()
        return self

    def __exit__(self, failure, *_):
        if failure:
            print(self.kubectl("get", "pods,jobs,pvc,events", check=False).stdout[-12000:])
        self.stack.close()
        assert not FAILURES, FAILURES[0]
        panics = [it for it in self.folder.glob("pods/*/*.log") if "panicked" in it.read_text(errors="replace")]
        assert not panics, f"{panics} panicked"

    def stop(self, *parts):
        self.stopped.set()
        for part in parts:
            for thread in part.threads:
                thread.join()

    def wait(self, what, condition, seconds=WAIT_SECONDS):
        """Returns the first true result of `condition`, which is tried about three times a second."""

        def checked():
            assert not FAILURES, FAILURES[0]
            return self.api.check_alive() and (condition() or time.sleep(0.25))

        return wait_until(what, checked, seconds)

    def run(self, command, stdin="", check=True, **environment):
        """The output of a command that must succeed. Without `check`, the completed process."""
        command, environment = [str(it) for it in command], self.environment | environment
        result = subprocess.run(
            command, input=stdin, env=environment, capture_output=True, text=True, timeout=2 * WAIT_SECONDS
        )
        assert result.returncode == 0 or not check, f"{command}: {result.stdout}{result.stderr}{FAILURES}"
        return result.stdout if check else result

    def helm(self, *arguments, **options):
        return self.run([TOOLS / "helm", "--namespace", self.namespace, *arguments], **options)

    def kubectl(self, *arguments, **options):
        return self.run([TOOLS / "kubectl", "--namespace", self.namespace, *arguments], **options)

    def get(self, kind, name=None, **query):
        """All objects of a kind such as `pods`; or one, as in `get("pod", name)`, which is None if it is missing."""
        kind = {"pvc": "persistentvolumeclaim"}.get(kind.removesuffix("s"), kind.removesuffix("s"))
        groups = {"statefulset": "apps", "deployment": "apps", "job": "batch", "poddisruptionbudget": "policy"}
        version = f"apis/{groups[kind]}/v1" if kind in groups else "api/v1"
        path = f"/{version}/namespaces/{self.namespace}/{kind}s"
        if name is None:
            return self.api("GET", path, **query)["items"]
        status, answer = self.api.call("GET", f"{path}/{name}")
        assert status in (200, 404), answer
        return answer if status == 200 else None

    def exec(self, pod, *command, **options):
        """As `kubectl exec`, which needs a real kubelet."""
        return self.run(self.kubelet.find(self.namespace, pod).containers[0].command(command), **options)

    def logs(self, pod):
        return self.kubelet.find(self.namespace, pod).containers[0].log.read_text(errors="replace")

    def kill(self, pod):
        self.kubelet.find(self.namespace, pod).signal(signal.SIGKILL)

    def lose_volume(self, claim):
        """Empties the volume of a StatefulSet's pod, whose process then starts again."""
        pod = self.kubelet.find(self.namespace, claim.removeprefix("data-"))
        path = self.provisioner.path(self.get("pvc", claim))
        lost = self.folder / f"lost-{time.monotonic_ns()}"
        pod.signal(signal.SIGSTOP)
        lost.mkdir()
        for entry in os.listdir(path):
            os.rename(path / entry, lost / entry)
        pod.signal(signal.SIGKILL)
        shutil.rmtree(lost, ignore_errors=True)

    def secret(self, name):
        return {key: base64.b64decode(value) for key, value in self.get("secret", name).get("data", {}).items()}

    def credentials(self, release):
        """A folder with the certificate of the user `admin`."""
        folder = self.folder / f"admin-of-{release}"
        folder.mkdir(exist_ok=True)
        for name, data in self.secret(f"{release}-admin-tls").items():
            (folder / name).write_bytes(data)
            (folder / name).chmod(0o600)
        return folder

    def gateway(self, release):
        return f"{release}-gateway.{self.namespace}.svc.{DOMAIN}"

    def cli_command(self, release):
        own = ["--endpoints", f"{self.gateway(release)}:8081", "--certs-dir", self.credentials(release)]
        return [program("rangedb-cli"), *own, "--output", "json"]

    def cli(self, release, *arguments, stdin="", check=True):
        """The JSON output of `rangedb-cli` as `admin`, through the service. Without `check`, None after a failure."""
        result = self.run([*self.cli_command(release), *arguments], stdin, check=False)
        assert result.returncode == 0 or not check, f"rangedb-cli {arguments}: {result.stdout}{result.stderr}"
        return json.loads(result.stdout or "{}") if result.returncode == 0 else None
