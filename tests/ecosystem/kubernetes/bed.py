"""What the tests do with the cluster of `cluster.py`. As a script, it starts the cluster and keeps it."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Self, TypeVar

import cluster
import images
from api import Api, Json

CHART = images.CHART
WAIT_SECONDS = 600
ENVIRONMENT = {name: os.environ[name] for name in ("PATH", "HOME")}
GROUPS = {"statefulset": "apps", "deployment": "apps", "job": "batch", "poddisruptionbudget": "policy"}
# The first exception of each thread. Every wait of a test checks that there is none.
FAILURES: list[str] = []
T = TypeVar("T")


def spawn(work: Callable[..., object], *arguments: object) -> threading.Thread:
    def run() -> None:
        try:
            work(*arguments)
        except Exception:
            FAILURES.append(traceback.format_exc())

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def check_selinux(pods: Iterable[Json]) -> None:
    """With SELinux, a runtime labels a pod's volumes with its level, and gives a pod without a level one of its own."""
    users: dict[str, tuple[str, str]] = {}
    for pod in pods:
        if "nodeName" not in pod["spec"] or pod["status"]["phase"] in ("Succeeded", "Failed"):
            continue
        name = pod["metadata"]["name"]
        level = pod["spec"]["securityContext"].get("seLinuxOptions", {}).get("level", name)
        for volume in pod["spec"].get("volumes", []):
            if claim := volume.get("persistentVolumeClaim", {}).get("claimName"):
                other, label = users.setdefault(claim, (name, level))
                assert label == level, f"with SELinux, {name} relabels {claim} and locks {other} out"


class Bed:
    """The end of a `with` block checks that no thread has failed and no process has panicked."""

    namespace = cluster.NAMESPACE

    def __init__(self) -> None:
        cluster.start()
        self.api, self.folder = Api(), Path(tempfile.mkdtemp())
        # The present pods, by their names.
        self.pods: dict[str, Json] = {}
        # The last state of every pod that has existed, by its uid.
        self.history: dict[str, Json] = {}
        (self.folder / "deploy").symlink_to("/source/deploy")
        (self.folder / "logs").mkdir()
        spawn(self.watch_pods)

    def __enter__(self) -> Bed:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        if failure:
            print(self.kubectl("events", "--types=Warning")[-4000:], self.kubectl("get", "pods,jobs,pvc"))
            for log in sorted(Path("/machines").glob("*/log/pods/*/*/*.log")):
                print(f"--- {log}", *log.read_text(errors="replace").splitlines()[-10:], sep="\n")
        assert not FAILURES, FAILURES[0]
        panics = [it for it in self.all_logs("").splitlines() if "panicked" in it]
        assert not panics, panics

    def watch_pods(self) -> None:
        for pods in self.api.states(self.path("pods")):
            check_selinux(pods.values())
            self.pods = dict(pods)
            self.history |= {it["metadata"]["uid"]: it for it in pods.values()}
            # A kubelet deletes the logs with their pod.
            with contextlib.suppress(FileNotFoundError):
                for log in Path("/machines").glob("*/log/pods/*/*/*.log"):
                    with contextlib.suppress(FileExistsError):
                        os.link(log, self.folder / "logs" / "_".join(log.parts[-3:]))

    def all_logs(self, prefix: str) -> str:
        """Of all pods whose names begin so, including deleted ones."""
        logs = sorted(self.folder.glob(f"logs/{self.namespace}_{prefix}*"), key=os.path.getmtime)
        return "".join(it.read_text(errors="replace") for it in logs)

    def wait(self, what: str, condition: Callable[[], T | None], seconds: float = WAIT_SECONDS) -> T:
        """Returns the first true result of `condition`, which is tried once a second."""
        deadline = time.monotonic() + seconds
        while True:
            assert not FAILURES, FAILURES[0]
            if result := condition():
                return result
            assert time.monotonic() < deadline, f"timed out after {seconds} s: {what}"
            time.sleep(1)

    def attempt(self, *command: object, stdin: str = "", **environment: str) -> subprocess.CompletedProcess[str]:
        words, variables = [str(it) for it in command], ENVIRONMENT | environment
        return subprocess.run(
            words, input=stdin, env=variables, cwd=self.folder, capture_output=True, text=True, timeout=2 * WAIT_SECONDS
        )

    def run(self, command: Sequence[object], stdin: str = "", **environment: str) -> str:
        """The output of a command that must succeed."""
        result = self.attempt(*command, stdin=stdin, **environment)
        assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
        return result.stdout

    def shell(self, script: str, stdin: str = "") -> str:
        return self.run(["bash", "-ex", "-o", "pipefail", "-O", "expand_aliases", "-c", script], stdin)

    def helm(self, *arguments: object, stdin: str = "") -> str:
        return self.run(["helm", *arguments], stdin)

    def kubectl(self, *arguments: object, stdin: str = "") -> str:
        return self.run(["kubectl", *arguments], stdin)

    def exec(self, pod: str, *command: object, stdin: str = "") -> str:
        return self.kubectl("exec", "-i", pod, "--", *command, stdin=stdin)

    def path(self, kind: str) -> str:
        kind = kind.removesuffix("s").replace("pvc", "persistentvolumeclaim")
        version = f"apis/{GROUPS[kind]}/v1" if kind in GROUPS else "api/v1"
        return f"/{version}/namespaces/{self.namespace}/{kind}s"

    def list(self, kind: str, **query: str) -> Sequence[Json]:
        return [*self.api("GET", self.path(kind), **query)["items"]]

    def get(self, kind: str, name: str) -> Any:
        """None if it is missing."""
        status, answer = self.api.call("GET", f"{self.path(kind)}/{name}")
        assert status in (200, 404), answer
        return answer if status == 200 else None

    def wait_until_ready(self, pod: str) -> None:
        def is_ready() -> bool:
            found = self.get("pod", pod)
            if not found or "deletionTimestamp" in found["metadata"]:
                return False
            return any((it["type"], it["status"]) == ("Ready", "True") for it in found["status"].get("conditions", []))

        self.wait(f"{pod} is ready", is_ready)

    def logs(self, pod: str) -> str:
        return str(self.api("GET", f"{self.path('pod')}/{pod}/log"))

    def find_pid(self, pod: str) -> int | None:
        """The first process of the pod's running container."""
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                is_in_pod = f"HOSTNAME={pod}".encode() in (process / "environ").read_bytes().split(b"\0")
                if is_in_pod and "\t1\nNSpgid" in (process / "status").read_text():
                    return int(process.name)
        return None

    def pid(self, pod: str) -> int:
        return self.wait(f"{pod} runs", lambda: self.find_pid(pod))

    def signal(self, pod: str, number: int) -> None:
        os.kill(self.pid(pod), number)

    def lose_volume(self, claim: str) -> None:
        """Empties the volume of a StatefulSet's pod, whose process then starts again."""
        pid = self.pid(claim.removeprefix("data-"))
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as lost:
            os.kill(pid, signal.SIGSTOP)
            for entry in (cluster.VOLUMES / self.get("pvc", claim)["spec"]["volumeName"]).iterdir():
                entry.rename(Path(lost, entry.name))
            os.kill(pid, signal.SIGKILL)

    def remove(self, release: str, claims: bool = True) -> None:
        own = f"app.kubernetes.io/instance={release}"
        self.helm("uninstall", release, "--wait", "--ignore-not-found")
        if claims:
            self.kubectl("delete", "job,pvc,configmap", "--selector", own)
            self.kubectl("delete", "secret", f"{release}-authority", "--ignore-not-found")
        self.wait("the pods are gone", lambda: not self.list("pods", labelSelector=own))
        for volume in self.api("GET", "/api/v1/persistentvolumes")["items"]:
            if volume["status"]["phase"] == "Released":
                shutil.rmtree(volume["spec"]["local"]["path"], ignore_errors=True)

    def secret(self, name: str) -> dict[str, bytes]:
        return {key: base64.b64decode(value) for key, value in self.get("secret", name).get("data", {}).items()}

    def credentials(self, release: str) -> Path:
        """A folder with the certificate of the user `admin`. Each thread has its own."""
        folder = self.folder / f"admin-of-{release}-{threading.get_ident()}"
        folder.mkdir(exist_ok=True)
        for name, data in self.secret(f"{release}-admin-tls").items():
            if not (folder / name).exists() or (folder / name).read_bytes() != data:
                (folder / name).write_bytes(data)
                (folder / name).chmod(0o600)
        return folder

    def gateway(self, release: str) -> str:
        return f"{release}-gateway.{self.namespace}.svc.cluster.local"

    def cli_command(self, release: str) -> Sequence[object]:
        own = ["--endpoints", f"{self.gateway(release)}:8081", "--certs-dir", self.credentials(release)]
        return ["rangedb-cli", *own, "--output", "json"]

    def cli(self, release: str, *arguments: object, stdin: str = "") -> Any:
        """The JSON output of `rangedb-cli` as `admin`, through the service."""
        return json.loads(self.run([*self.cli_command(release), *arguments], stdin) or "{}")

    def try_cli(self, release: str, *arguments: object, stdin: str = "") -> Any:
        """None after a failure."""
        result = self.attempt(*self.cli_command(release), *arguments, stdin=stdin)
        return json.loads(result.stdout or "{}") if result.returncode == 0 else None


class Background:
    """Repeats `step` during a `with` block. The bed reports an exception in it."""

    pause_seconds = 0.1

    def __init__(self, bed: Bed) -> None:
        self.bed, self.stopped = bed, threading.Event()

    def __enter__(self) -> Self:
        self.thread = spawn(self.run)
        return self

    def __exit__(self, *_: object) -> None:
        self.stopped.set()
        self.thread.join()

    def run(self) -> None:
        while not self.stopped.wait(self.pause_seconds):
            self.step()

    def step(self) -> None:
        raise NotImplementedError


def is_selected(name: str) -> bool:
    """Arguments select tests by a part of their names."""
    return any(part in name for part in sys.argv[1:] or [""])


def run_tests(module: Json) -> None:
    tests = [test for name, test in module.items() if name.startswith("test_") and is_selected(name)]
    assert tests, "no test has such a name"
    with Bed() as bed:
        for test in tests:
            began = time.monotonic()
            test(bed)
            print(f"passed in {time.monotonic() - began:.0f} s: {test.__name__}")


if __name__ == "__main__":
    cluster.start()
    print("the bed is ready")
    threading.Event().wait()
