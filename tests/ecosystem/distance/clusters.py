"""RangeDB and etcd with default settings, and with one server at each site."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from typing import Any

from harness import ETCD_PROGRAMS
from launcher import WAIT_SECONDS, Launcher, Process, fetch, program, scratch_folder, wait_until
from sites import SITES, Sites, host

HTTP_PORT, CLIENT_PORT, PEER_PORT, ETCD_PORT = 8080, 8081, 8281, 2379


def address(site: int, port: int = CLIENT_PORT) -> str:
    return f"{host(site)}:{port}"


def following(site: int) -> int:
    return site % len(SITES) + 1


class Cluster:
    """`servers` has the process of each site."""

    def __init__(self, sites: Sites) -> None:
        self.sites = sites
        self.servers: dict[int, Process] = {}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Founds a new cluster, which serves within the block."""
        with scratch_folder() as folder:
            self.launcher = Launcher(folder, {"XDG_CONFIG_HOME": str(folder), "XDG_STATE_HOME": str(folder)})
            try:
                self.prepare()
                for site in SITES:
                    command = [*self.sites.enter(site), *self.command(site), "--data-dir", folder / f"data-{site}"]
                    self.servers[site] = self.launcher.launch(f"server-{site}", *command)
                self.wait_until_ready()
                yield
            finally:
                self.launcher.kill()
            self.launcher.check_no_panic()

    def prepare(self) -> None:
        """Creates the files that the servers need."""

    def wait_until_ready(self) -> None:
        for site, server in self.servers.items():
            server.wait_for_url(f"{self.launcher.url(address(site, ETCD_PORT))}/health", self.launcher.authority)

    def command(self, site: int) -> list[str]:
        raise NotImplementedError

    def gather_leaders(self) -> int:
        """Returns a site that leads everything."""
        raise NotImplementedError


class Etcd(Cluster):
    def command(self, site: int) -> list[str]:
        client, peer = f"http://{address(site, ETCD_PORT)}", f"http://{address(site, PEER_PORT)}"
        return [
            *[str(ETCD_PROGRAMS / "etcd"), "--name", str(site), "--log-level", "warn"],
            *["--listen-client-urls", client, "--advertise-client-urls", client],
            *["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer],
            *["--initial-cluster", ",".join(f"{it}=http://{address(it, PEER_PORT)}" for it in SITES)],
        ]

    def gather_leaders(self) -> int:
        def leads(site: int) -> bool:
            return "\netcd_server_is_leader 1" in (fetch(f"http://{address(site, ETCD_PORT)}/metrics") or "")

        return int(wait_until("etcd has a leader", lambda: next(filter(leads, SITES), None)))


class RangeDb(Cluster):
    """It has three ranges, which do not merge: that of `a`, the etcd store, and that of `z`."""

    def command(self, site: int) -> list[str]:
        return [
            *[str(program("rangedb-cli")), "server", *self.security_flags(site)],
            *(["--cluster-init", "--peers"] if site == SITES[0] else ["--join"]),
            ",".join(address(it, PEER_PORT) for it in SITES),
            *["--peer-address", address(site, PEER_PORT), "--client-address", address(site)],
            *["--http-listen", address(site, HTTP_PORT), "--etcd-listen", address(site, ETCD_PORT)],
        ]

    def security_flags(self, site: int) -> list[str]:
        return ["--insecure"]

    def wait_until_ready(self) -> None:
        def is_replicated() -> bool:
            ranges = self.admin("ranges", "list")
            voters = [sum(replica["role"] == "voter" for replica in it["replicas"]) for it in ranges]
            return len(voters) >= 3 and min(voters) == len(SITES)

        super().wait_until_ready()
        self.admin("config", "set", "range_merge_size", "0B")
        wait_until("all ranges are replicated", is_replicated, pause=0.5)

    def admin(self, *arguments: object) -> Any:
        return self.cli("admin", *arguments)

    def cli(self, *arguments: object, stdin: str = "") -> Any:
        """The JSON output of a command of `rangedb-cli`, which is repeated until it succeeds."""
        command = [program("rangedb-cli"), "--endpoints", ",".join(map(address, SITES)), "--output", "json"]
        command += map(str, arguments)

        def attempt() -> str:
            environment = self.launcher.environment
            done = subprocess.run(
                command, input=stdin, env=environment, capture_output=True, text=True, timeout=WAIT_SECONDS
            )
            assert done.returncode == 0, done.stderr
            return done.stdout or "null"

        return json.loads(wait_until(f"rangedb-cli {arguments}", attempt, retried=AssertionError, pause=0.5))

    def node_ids(self) -> dict[int, int]:
        """By site."""
        nodes = {it["address"]: int(it["node_id"]) for it in self.admin("nodes", "list")}
        return {site: nodes[address(site, PEER_PORT)] for site in SITES}

    def range_leaders(self) -> list[int]:
        """The site that leads each range, or 0."""
        sites = {node_id: site for site, node_id in self.node_ids().items()}
        return [sites.get(int(it["leader_node_id"] or 0), 0) for it in self.admin("ranges", "list")]

    def placement_leader(self) -> int:
        members = {it["address"]: it for it in self.admin("placement", "list")}
        return next(site for site in SITES if members[address(site, PEER_PORT)]["role"] == "leader")

    def move_leaders(self, site: int) -> None:
        """Lets a site lead all ranges. Balancing spares them for a while, but only if they have really moved."""
        node_ids = self.node_ids()
        for it in self.admin("ranges", "list"):
            # Balancing may bring a leader to the site at any moment, so each one takes the detour.
            for step in following(site), site:
                self.admin("ranges", "transfer-leader", it["range_id"], "--to", node_ids[step], "--wait")

    def gather_leaders(self) -> int:
        site = self.placement_leader()
        self.move_leaders(site)
        return site
