"""Stand-ins for the network plugin, cluster DNS and kube-proxy, within the network namespace of the test.

Each pod has a namespace of its own on one bridge: servers listen on 0.0.0.0 with fixed ports, and the API server
refuses loopback addresses as endpoints of a service. Nothing is routed outside.

A new pod gets the address that another pod has given up last, and DNS caches its answers. So in a rolling restart the
name of one pod leads to another one for a while.
"""

import contextlib
import ipaddress
import itertools
import random
import socket
import struct
import subprocess
import threading
import time

from objects import Objects, key_of, spawn

HOST = "10.244.0.1"
SERVICES = "10.96.0.0/24"
DOMAIN = "cluster.local"
# As in the CoreDNS that kubeadm installs, also for names that do not exist.
CACHE_SECONDS = 30


def ip(*commands, within=()):
    subprocess.run([*within, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def resolver_settings(namespace):
    return f"nameserver {HOST}\nsearch {namespace}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN}\noptions ndots:5\n"


class Bridge:
    def __init__(self):
        assert [name for _, name in socket.if_nameindex()] == ["lo"], "run.sh in this folder starts these tests"
        ip(
            *["link set lo up", "link add name pods address 02:00:00:00:00:01 type bridge", "link set pods up"],
            *[f"address add {HOST}/16 dev pods", f"route add local {SERVICES} dev lo"],
        )
        self.numbers, self.lock = itertools.count(1), threading.Lock()
        # Addresses that were given up, each with the name of its last pod; the newest is last.
        self.freed = []

    def close(self):
        ip("link delete pods", f"route delete local {SERVICES} dev lo")

    @contextlib.contextmanager
    def attach(self, namespace, pod):
        """Creates a network namespace at this path for the pod with this name, and yields its address."""
        with self.lock:
            number, of_others = next(self.numbers), [it for it in self.freed if it[1] != pod]
            address = of_others[-1][0] if of_others else str(ipaddress.ip_address(HOST) + number)
            self.freed = [it for it in self.freed if it[0] != address]
        # The neighbours' ARP caches stay right, as after the announcement of a network plugin.
        link, hardware = f"pod{number}", "02:00:" + socket.inet_aton(address).hex(":")
        namespace.touch()
        subprocess.run(["unshare", f"--net={namespace}", "true"], check=True)
        ip(f"link add name {link} type veth peer name eth0 netns {namespace}", f"link set {link} master pods up")
        ip(
            *["link set lo up", f"address add {address}/16 dev eth0", f"link set eth0 address {hardware} up"],
            f"route add {SERVICES} via {HOST}",
            within=["nsenter", f"--net={namespace}"],
        )
        try:
            yield address
        finally:
            ip(f"link delete {link}")
            subprocess.run(["umount", "--lazy", namespace], check=True)
            with self.lock:
                self.freed.append((address, pod))


class Services:
    """Resolves the names of services and of their pods, and forwards connections to ready endpoints.

    Only the test's own queries bypass the cache, so that it finds a service that it has just installed.
    """

    def __init__(self, api, stopped):
        self.stopped, self.listeners, self.cache = stopped, {}, {}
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

    def resolve_cached(self, name):
        if time.monotonic() >= self.cache.get(name, (0, None))[0]:
            self.cache[name] = time.monotonic() + CACHE_SECONDS, self.resolve(name)
        return self.cache[name][1]

    def serve_names(self):
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            server.bind((HOST, 53))
            server.settimeout(0.5)
            while not self.stopped.is_set():
                with contextlib.suppress(OSError):
                    query, sender = server.recvfrom(512)
                    resolve = self.resolve if sender[0] == HOST else self.resolve_cached
                    server.sendto(answer(query, resolve), sender)

    def open_ports(self):
        """As with kube-proxy, a service without a ready endpoint refuses connections."""
        while not self.stopped.wait(0.2):
            wanted = {
                (service["spec"]["clusterIP"], port["port"]): (*key_of(service), port.get("name", ""))
                for service in self.services.all()
                if service["spec"]["clusterIP"] != "None" and self.endpoints(*key_of(service))
                for port in service["spec"]["ports"]
            }
            for address, (listener, target) in list(self.listeners.items()):
                if wanted.get(address) != target:
                    listener.shutdown(socket.SHUT_RDWR)
                    del self.listeners[address]
            for address in wanted.keys() - self.listeners.keys():
                self.listeners[address] = socket.create_server(address), wanted[address]
                spawn(self.accept, *self.listeners[address])

    def accept(self, listener, target):
        """Until the listener is shut down."""
        with listener:
            while True:
                try:
                    client, _ = listener.accept()
                except OSError:
                    return
                spawn(self.forward, client, *target)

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


def answer(query, resolve):
    """RFC 1035, section 4.1: records of type A, which the client may not cache."""
    labels, end = [], 12
    while length := query[end]:
        labels.append(query[end + 1 : end + 1 + length].decode().lower())
        end += 1 + length
    addresses = resolve(".".join(labels))
    flags = 0x8580 if addresses else 0x8583
    records = addresses if query[end + 1 : end + 3] == b"\0\1" else []
    answers = [struct.pack("!HHHIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(it) for it in records]
    return query[:2] + struct.pack("!5H", flags, 1, len(answers), 0, 0) + query[12 : end + 5] + b"".join(answers)


def copy(source, target):
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65536):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)
