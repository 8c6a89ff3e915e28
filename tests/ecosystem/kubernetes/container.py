"""One container of the kubelet's stand-in: its command, its process, its probes and its status."""

import contextlib
import functools
import http.client
import json
import re
import ssl
import subprocess
import sys
import time
from pathlib import Path

from control_plane import CONNECTION_ERRORS
from volumes import MissingError, field

# A kubelet's seconds before each restart; the last one repeats. They begin again after a run of ten minutes.
PAUSES, PAUSES_RESET_SECONDS = (0, 10, 20, 40, 80, 160, 300), 600
# As in a kubelet, probes do not verify certificates.
UNVERIFIED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED.check_hostname, UNVERIFIED.verify_mode = False, ssl.CERT_NONE


def now():
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def expand(text, environment):
    """Replaces `$(NAME)` and `$$` as Kubernetes does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda it: environment.get(it[1], it[0]) if it[1] else "$", text)


@functools.cache
def libraries(program):
    return re.findall(r"(/\S+) \(0x", subprocess.run(["ldd", program], capture_output=True, text=True).stdout)


def image_files(image):
    """Paths in the image, and their sources. An image is a folder of programs, a list of them, or such a mapping."""
    if isinstance(image, (str, Path)):
        image = [it for it in Path(image).glob("rangedb-*") if not it.suffix]
    files = image if isinstance(image, dict) else {f"/usr/bin/{Path(it).name}": it for it in image}
    # `ldd` does not name the loader of a program without libraries.
    needed = {library: library for source in ("/bin/true", *files.values()) for library in libraries(str(source))}
    return {path: str(source) for path, source in (needed | files).items()}


class Probe:
    """`result` is None until enough attempts in a row agree."""

    def __init__(self, spec, container):
        self.spec, self.container, self.result, self.failures = spec, container, None, 0
        self.due = time.monotonic() + spec.get("initialDelaySeconds", 0)

    def run_if_due(self):
        if time.monotonic() >= self.due:
            self.failures = 0 if self.attempt() else self.failures + 1
            self.due = time.monotonic() + self.spec["periodSeconds"]
            if self.failures == 0 or self.failures >= self.spec["failureThreshold"]:
                self.result = self.failures == 0
        return self.result

    def attempt(self):
        request, ports = self.spec["httpGet"], self.container.spec.get("ports", [])
        port = next((it["containerPort"] for it in ports if it.get("name") == request["port"]), request["port"])
        secure = functools.partial(http.client.HTTPSConnection, context=UNVERIFIED)
        connect = secure if request["scheme"] == "HTTPS" else http.client.HTTPConnection
        connection = connect(self.container.pod.address, int(port), timeout=self.spec["timeoutSeconds"])
        with contextlib.suppress(*CONNECTION_ERRORS), contextlib.closing(connection):
            connection.request("GET", request["path"])
            response = connection.getresponse()
            response.read()
            return 200 <= response.status < 400
        return False


class Container:
    def __init__(self, pod, spec):
        self.pod, self.spec, self.log = pod, spec, pod.folder / f"{spec['name']}.log"
        self.process, self.starts, self.due, self.probes, self.log_start = None, 0, 0, {}, 0
        self.state, self.last_state = {"waiting": {"reason": "ContainerCreating"}}, {}
        self.is_started = self.is_ready = False
        self.began, self.crashes = 0, 0

    def environment(self):
        """The variables of the pod's description; only these are expanded in others."""
        pod, sources, found = self.pod, self.pod.kubelet.sources, {}
        for source in self.spec.get("envFrom", []):
            ((kind, reference),) = source.items()
            data = sources.read(kind.removesuffix("Ref"), pod.namespace, reference)
            found |= {name: value.decode() for name, value in data.items()}
        for variable in self.spec.get("env", []):
            kind, source = next(iter(variable.get("valueFrom", {None: None}).items()))
            if kind is None:
                value = expand(variable.get("value", ""), found)
            elif kind == "fieldRef":
                value = field(pod.object | {"status": {"podIP": pod.address}}, source["fieldPath"])
            else:
                data = sources.read(kind.removesuffix("KeyRef"), pod.namespace, source, [source["key"]])
                value = data[source["key"]].decode()
            found[variable["name"]] = value
        return found

    def command(self, instead=()):
        """The command line that runs the container's command, or another one, in this container."""
        pod, environment = self.pod, self.environment()
        if self.spec["image"] not in pod.kubelet.images:
            raise MissingError("ErrImagePull", f"there is no image {self.spec['image']}")
        security = pod.object["spec"]["securityContext"] | self.spec.get("securityContext", {})
        assert security["readOnlyRootFilesystem"], "the stand-in has only read-only images"
        files = image_files(pod.kubelet.images[self.spec["image"]]) | pod.files
        mounts = [(path, source, True) for path, source in files.items()]
        mounts += [(path, path, False) for path in ("/dev", "/proc", "/sys")]
        for mount in self.spec.get("volumeMounts", []):
            source = pod.volumes.paths[mount["name"]] / mount.get("subPath", "")
            mounts.append((mount["mountPath"], str(source), mount.get("readOnly", False)))
        own = [expand(it, environment) for it in (*self.spec["command"], *self.spec.get("args", []))]
        described = {
            "root": str(pod.folder / "root"),
            "network": str(pod.folder / "network"),
            "mounts": mounts,
            "folder": self.spec.get("workingDir", "/data"),
            "user": security["runAsUser"],
            "groups": [security.get("runAsGroup", 0), *([security["fsGroup"]] if "fsGroup" in security else [])],
            "command": [str(it) for it in instead] or own,
            "environment": pod.kubelet.environment | {"HOSTNAME": pod.name} | environment,
        }
        return [sys.executable, "-IS", Path(__file__).with_name("enter.py"), json.dumps(described)]

    def step(self, restart_policy):
        """Starts, probes or restarts the process. `exit_code` then tells if it has ended for good."""
        if self.process:
            self.collect(restart_policy)
        if self.process:
            self.probe()
        elif "waiting" in self.state and time.monotonic() >= self.due:
            try:
                self.pod.volumes.refresh()
                self.start()
            except MissingError as missing:
                self.state = {"waiting": dict(zip(("reason", "message"), missing.args))}

    @property
    def exit_code(self):
        return self.state.get("terminated", {}).get("exitCode")

    def start(self):
        command = self.command()
        with self.log.open("ab") as log:
            self.log_start = log.tell()
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.starts, self.began, self.state = self.starts + 1, time.monotonic(), {"running": {"startedAt": now()}}
        kinds = [kind for kind in ("startup", "liveness", "readiness") if f"{kind}Probe" in self.spec]
        self.probes = {kind: Probe(self.spec[f"{kind}Probe"], self) for kind in kinds}

    def probe(self):
        def result(kind):
            return self.probes[kind].run_if_due() if kind in self.probes else True

        started = self.is_started or result("startup")
        self.is_started = bool(started)
        self.is_ready = self.is_started and bool(result("readiness"))
        if started is False or (started and result("liveness") is False):
            self.process.kill()

    def collect(self, restart_policy):
        """Records the end of the process, if it has ended."""
        code = self.process.poll()
        if code is None:
            return
        code = code if code >= 0 else 128 - code
        ended = {"exitCode": code, "reason": "Error" if code else "Completed", "finishedAt": now()}
        if code and self.spec["terminationMessagePolicy"] == "FallbackToLogsOnError":
            ended["message"] = self.log.read_bytes()[self.log_start :][-2048:].decode(errors="replace")
        self.state = {"terminated": ended | self.state["running"]}
        self.process, self.is_started, self.is_ready = None, False, False
        if restart_policy == "Always" or (restart_policy == "OnFailure" and code):
            self.last_state, self.state = self.state, {"waiting": {"reason": "CrashLoopBackOff"}}
            self.crashes = 1 if time.monotonic() - self.began > PAUSES_RESET_SECONDS else self.crashes + 1
            self.due = time.monotonic() + PAUSES[min(self.crashes, len(PAUSES)) - 1]

    def status(self):
        return {
            **{"name": self.spec["name"], "image": self.spec["image"], "imageID": self.spec["image"]},
            **{"state": self.state, "lastState": self.last_state, "restartCount": max(self.starts - 1, 0)},
            **{"started": self.is_started, "ready": self.is_ready},
        }
