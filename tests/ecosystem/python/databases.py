"""The clusters that some tests need besides the shared `dev`."""

import grpc
from launcher import Launcher, wait_until
from rangedb.v1 import admin_pb2, admin_pb2_grpc

START_SECONDS = 60
STOP_SECONDS = 15


class SecureDatabase(Launcher):
    """One server of each kind, with TLS and identity."""

    def __init__(self, folder):
        super().__init__(folder)
        self.use_tls(folder / "authority")
        with self.killed_on_failure():
            placement = self.start_placement()
            self.start_node("node", placement.address)
            gateway = self.start_gateway("gateway", placement.address)
            self.wait_for_health(gateway)
            self.address, self.certs, self.admin_key = gateway.address, self.node_certs, self.first_admin_key(placement)


class Cluster(Launcher):
    """One placement member, three storage nodes and two gateways; the first range has three replicas."""

    def __init__(self, folder):
        super().__init__(folder)
        with self.killed_on_failure():
            placement = self.start_placement().address
            self.nodes = [self.start_node(f"node-{number}", placement) for number in range(3)]
            self.gateways = [self.start_gateway(f"gateway-{number}", placement) for number in range(2)]
            self.wait_for_health(*self.gateways)
            wait_until("the first range has three replicas", self.leader, START_SECONDS)

    @property
    def endpoints(self):
        return ",".join(gateway.address for gateway in self.gateways)

    def leader(self):
        """Returns the node that leads the first range; None until that range has three voters."""
        with grpc.insecure_channel(self.gateways[0].address) as channel:
            admin = admin_pb2_grpc.AdminStub(channel)
            first = next(iter(admin.ListRanges(admin_pb2.ListRangesRequest(), timeout=10).ranges), None)
            if first is None or [replica.role for replica in first.replicas] != ["voter"] * 3:
                return None
            addresses = {node.node_id: node.address for node in admin.ListNodes(admin_pb2.ListNodesRequest()).nodes}
        return next((node for node in self.nodes if node.address == addresses.get(first.leader_node_id)), None)
