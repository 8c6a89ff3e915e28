"""kube-apiserver and kube-controller-manager on a server of etcd's API, and a small client for them."""

import contextlib
import http.client
import json
import re
import ssl
import subprocess
import threading
import urllib.parse

from harness import CACHE
from launcher import WAIT_SECONDS, Process, free_address, wait_until

PROGRAMS = CACHE / "kubernetes-1.34/bin"
TOKEN = "token-of-the-test"
CONNECTION_ERRORS = (OSError, http.client.HTTPException)


class ControlPlane:
    """The processes run within a `with` block, which can be entered again with other `endpoints`."""

    def __init__(self, folder, endpoints, *flags, has_controllers=True):
        self.folder, self.endpoints, self.flags, self.has_controllers = folder, endpoints, flags, has_controllers
        self.address, self.processes = free_address(), []
        self.key, self.certificate = folder / "accounts.key", folder / "certs/apiserver.crt"
        folder.mkdir(parents=True)
        subprocess.run(["openssl", "genrsa", "-out", self.key, "2048"], check=True, capture_output=True)
        (folder / "tokens.csv").write_text(f"{TOKEN},test,1,system:masters\n")
        server = {"server": f"https://{self.address}", "certificate-authority": str(self.certificate)}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (folder / "kubeconfig").write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))

    def __enter__(self):
        self.local = threading.local()
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        while self.processes:
            self.processes.pop().kill()

    def start(self):
        host, port = self.address.split(":")
        self.launch(
            "kube-apiserver",
            *["--etcd-servers", ",".join(self.endpoints), "--bind-address", host, "--secure-port", port],
            *["--advertise-address", host, "--endpoint-reconciler-type", "none", "--cert-dir", self.certificate.parent],
            *["--token-auth-file", self.folder / "tokens.csv", "--authorization-mode", "RBAC"],
            *["--service-account-key-file", self.key, "--service-account-signing-key-file", self.key],
            *["--service-account-issuer", "https://test.invalid", "--service-cluster-ip-range", "10.96.0.0/24"],
            *self.flags,
        )
        wait_until("kube-apiserver is ready", self.is_ready, 5 * WAIT_SECONDS)
        if self.has_controllers:
            self.launch(
                "kube-controller-manager",
                *["--kubeconfig", self.folder / "kubeconfig", "--secure-port=0", "--leader-elect=false"],
                *["--service-account-private-key-file", self.key, "--root-ca-file", self.certificate],
                *["--flex-volume-plugin-dir", self.folder / "plugins"],
            )

    def launch(self, name, *flags):
        self.processes.append(Process(self.folder, name, PROGRAMS / name, *flags))

    def check_alive(self):
        return all(process.check_alive() for process in self.processes)

    def is_ready(self):
        return self.check_alive() and self.call("GET", "/readyz")[0] == 200

    def connect(self, timeout=WAIT_SECONDS):
        context = ssl.create_default_context(cafile=self.certificate)
        return http.client.HTTPSConnection(self.address, timeout=timeout, context=context)

    @staticmethod
    def send(connection, method, path, body=None, **query):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
        connection.request(method, f"{path}?{urllib.parse.urlencode(query)}", body and json.dumps(body), headers)
        return connection.getresponse()

    def call(self, method, path, body=None, **query):
        """The status and the answer. The status is 0 if the connection has failed. Each thread has a connection."""
        try:
            if not getattr(self.local, "connection", None):
                self.local.connection = self.connect()
            response = self.send(self.local.connection, method, path, body, **query)
            text = response.read().decode()
        except CONNECTION_ERRORS as error:
            self.local.connection = None
            return 0, repr(error)
        return response.status, json.loads(text) if response.getheader("Content-Type") == "application/json" else text

    def __call__(self, method, path, body=None, **query):
        """The answer to a call that must succeed."""
        status, answer = self.call(method, path, body, **query)
        assert 200 <= status < 300, f"{method} {path}: {status} {answer}"
        return answer

    def metric(self, name, **labels):
        """The sum of the series with these labels."""
        series = re.findall(rf"^{name}{{(.*)}} (\S+)$", self("GET", "/metrics"), re.MULTILINE)
        wanted = [f'{label}="{value}"' for label, value in labels.items()]
        return sum(float(value) for own, value in series if all(it in own.split(",") for it in wanted))


class Watch:
    """Collects events in a thread, and goes on behind the last one if the server ends the stream."""

    def __init__(self, api, path, version):
        self.api, self.path, self.version = api, path, version
        # Each is the type, the name and the resource version.
        self.events, self.errors, self.is_stopped = [], [], False
        threading.Thread(target=self.run, daemon=True).start()

    def run(self):
        while not self.is_stopped and not self.errors:
            with contextlib.suppress(*CONNECTION_ERRORS), contextlib.closing(self.api.connect()) as connection:
                query = {"watch": "true", "resourceVersion": self.version, "allowWatchBookmarks": "true"}
                response = self.api.send(connection, "GET", self.path, **query)
                for line in response if response.status == 200 else []:
                    self.add(json.loads(line))

    def add(self, event):
        if event["type"] == "ERROR":
            if event["object"]["code"] == 410:
                self.errors.append(event["object"])
            return
        metadata = event["object"]["metadata"]
        self.version = metadata["resourceVersion"]
        if event["type"] != "BOOKMARK":
            self.events.append((event["type"], metadata["name"], int(self.version)))

    def until(self, kind, name):
        """Stops after this event, and returns all events."""

        def has_arrived():
            assert not self.errors, self.errors
            return any(event[:2] == (kind, name) for event in self.events)

        wait_until(f"the watch of {self.path} has {kind} {name}", has_arrived)
        self.is_stopped = True
        return list(self.events)
