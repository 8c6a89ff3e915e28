"""Stand-ins for the network plugin, cluster DNS and kube-proxy, within the network namespace of the test.

Each pod has a namespace of its own on one bridge: servers listen on 0.0.0.0 with fixed ports, and the API server
refuses loopback addresses as endpoints of a service. An address is never used twice, and nothing is routed outside.
"""

import contextlib
import ipaddress
import itertools
import random
import socket
import struct
import subprocess

from objects import Objects, key_of, spawn

HOST = "10.244.0.1"
SERVICES = "10.96.0.0/24"
DOMAIN = "cluster.local"


def ip(*commands, within=()):
    subprocess.run([*within, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def resolver_settings(namespace):
    return f"nameserver {HOST}\nsearch {namespace}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN}\noptions ndots:5\n"


class Bridge:
    def __init__(self):
        assert [name for _, name in socket.if_nameindex()] == ["lo"], "tests/kubernetes/run.sh starts these tests"
        ip(
            *["link set lo up", "link add name pods address 02:00:00:00:00:01 type bridge", "link set pods up"],
            *[f"address add {HOST}/16 dev pods", f"route add local {SERVICES} dev lo"],
        )
        self.numbers = itertools.count(1)

    def close(self):
        ip("link delete pods", f"route delete local {SERVICES} dev lo")

    @contextlib.contextmanager
    def attach(self, namespace):
        """Creates a network namespace at this path, and yields its address."""
        number = next(self.numbers)
        address, link = str(ipaddress.ip_address(HOST) + number), f"pod{number}"
        namespace.touch()
        subprocess.run(["unshare", f"--net={namespace}", "true"], check=True)
        ip(f"link add name {link} type veth peer name eth0 netns {namespace}", f"link set {link} master pods up")
        ip(
            *["link set lo up", f"address add {address}/16 dev eth0", "link set eth0 up"],
            f"route add {SERVICES} via {HOST}",
            within=["nsenter", f"--net={namespace}"],
        )
        try:
            yield address
        finally:
            ip(f"link delete {link}")
            subprocess.run(["umount", "--lazy", namespace], check=True)


class Services:
    """Resolves the names of services and of their pods, and forwards connections to ready endpoints."""

    def __init__(self, api, stopped):
        self.stopped, self.listeners = stopped, {}
        self.services = Objects(api, "/api/v1/services", stopped)
        self.slices = Objects(api, "/apis/discovery.k8s.io/v1/endpointslices", stopped)
        self.threads = [spawn(self.serve_names), spawn(self.open_ports)]

    def endpoints(self, namespace, service):
        """The ready endpoints, each with the ports of its slice."""
        return [
            (endpoint, {port["name"]: port["port"] for port in part["ports"] or []})
            for part in self.slices.all()
            if (key_of(part)[0], part["metadata"]["labels"]["kubernetes.io/service-name"]) == (namespace, service)
            for endpoint in part["endpoints"] or []
            if endpoint["conditions"].get("ready")
        ]

    def resolve(self, name):
        *pod, service, namespace = ["", *name.removesuffix(f".svc.{DOMAIN}").split(".")]
        found = self.services.get(namespace, service)
        if not found or not name.endswith(f".svc.{DOMAIN}"):
            return []
        host = ".".join(pod[1:])
        if not host and found["spec"]["clusterIP"] != "None":
            return [found["spec"]["clusterIP"]]
        endpoints = [endpoint for endpoint, _ in self.endpoints(namespace, service)]
        return [it["addresses"][0] for it in endpoints if host in ("", it.get("hostname"))]

    def serve_names(self):
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            server.bind((HOST, 53))
            server.settimeout(0.5)
            while not self.stopped.is_set():
                with contextlib.suppress(OSError):
                    query, sender = server.recvfrom(512)
                    server.sendto(self.answer(query), sender)

    def answer(self, query):
        """RFC 1035, section 4.1: records of type A, which may not be cached."""
        labels, end = [], 12
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode().lower())
            end += 1 + length
        addresses = self.resolve(".".join(labels))
        flags = 0x8580 if addresses else 0x8583
        records = addresses if query[end + 1 : end + 3] == b"\0\1" else []
        answers = [struct.pack("!HHHIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(it) for it in records]
        return query[:2] + struct.pack("!5H", flags, 1, len(answers), 0, 0) + query[12 : end + 5] + b"".join(answers)

    def open_ports(self):
        while not self.stopped.wait(0.2):
            for service in self.services.all():
                for port in service["spec"]["ports"] if service["spec"]["clusterIP"] != "None" else []:
                    address = service["spec"]["clusterIP"], port["port"]
                    if address not in self.listeners:
                        spawn(self.accept, socket.create_server(address), address)
                    self.listeners[address] = (*key_of(service), port.get("name", ""))

    def accept(self, listener, address):
        with listener:
            listener.settimeout(0.5)
            while not self.stopped.is_set():
                with contextlib.suppress(OSError):
                    spawn(self.forward, listener.accept()[0], *self.listeners[address])

    def forward(self, client, namespace, service, port):
        targets = [
            (it["addresses"][0], ports[port]) for it, ports in self.endpoints(namespace, service) if port in ports
        ]
        with (
            client,
            contextlib.suppress(OSError, IndexError),
            socket.create_connection(random.choice(targets)) as server,
        ):
            back = spawn(copy, server, client)
            copy(client, server)
            back.join()


def copy(source, target):
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65536):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)
