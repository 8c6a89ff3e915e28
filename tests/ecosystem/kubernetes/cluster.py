"""Starts Kubernetes in the box: a control plane, CoreDNS, and three machines (`machine.sh`). Logs are in /var/log."""

import json
from pathlib import Path

import images
from api import CERTIFICATE, HOST, PORT, TOKEN, Api, Json
from box import run, wait_for

NAMESPACE = "shop"
ZONES = {"m1": "a", "m2": "b", "m3": "c"}
VOLUMES = Path("/volumes")
# Of each machine. A volume serves one claim, and is not used again.
VOLUMES_MAX = 50
CONFIG = Path.home() / ".kube/config"
KEY = "/etc/kube/server.key"


def daemon(name: str, command: str) -> None:
    """Go collects garbage less often than by default, which leaves more of the processors to the database."""
    run(f"GOGC=300 setsid {' '.join(command.split())} &>/var/log/{name}.log </dev/null &")


def create_credentials() -> None:
    run(f"""mkdir -p /etc/kube {CONFIG.parent}; install -m 600 /dev/null {CONFIG}
        echo {TOKEN},admin,1,system:masters >/etc/kube/tokens
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=box -out {CERTIFICATE} \
            -addext subjectAltName=IP:{HOST},IP:10.96.0.1 -addext basicConstraints=CA:FALSE \
            -config /dev/null -keyout {KEY}
        openssl ec -in {KEY} -out /etc/kube/accounts.key""")
    config = {
        "clusters": [
            {"name": "box", "cluster": {"server": f"https://{HOST}:{PORT}", "certificate-authority": CERTIFICATE}}
        ],
        "users": [{"name": "box", "user": {"token": TOKEN}}],
        "contexts": [{"name": "box", "context": {"cluster": "box", "user": "box", "namespace": NAMESPACE}}],
    }
    CONFIG.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", "current-context": "box", **config}))


def start_control_plane() -> None:
    daemon("etcd", "etcd --data-dir /run/etcd --heartbeat-interval 500 --election-timeout 2500")
    # The first gate copies region and zone from a node to its pods. The features that are off need a newer etcd.
    daemon(
        "api",
        f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address {HOST} --advertise-address {HOST}
        --service-cluster-ip-range 10.96.0.0/24 --tls-cert-file {CERTIFICATE} --tls-private-key-file {KEY}
        --token-auth-file /etc/kube/tokens --authorization-mode RBAC --service-account-issuer https://{HOST}:{PORT}
        --service-account-key-file /etc/kube/accounts.key --service-account-signing-key-file /etc/kube/accounts.key
        --kubelet-preferred-address-types InternalIP --enable-priority-and-fairness=false
        --enable-admission-plugins OwnerReferencesPermissionEnforcement
        --feature-gates PodTopologyLabelsAdmission=true,SizeBasedListCostEstimate=false""",
    )
    wait_for("kubectl get --raw /readyz || { tail /var/log/api.log; false; }")
    common = f"--kubeconfig {CONFIG} --leader-elect=false --secure-port 0"
    daemon("scheduler", f"kube-scheduler {common}")
    daemon(
        "controllers",
        f"""kube-controller-manager {common} --root-ca-file {CERTIFICATE} --flex-volume-plugin-dir /run/flex
        --controllers '*,-serviceaccount-token-controller' --feature-gates WatchListClient=false""",
    )
    # Answers live for 30 s, as with kubeadm. Nothing is forwarded.
    zone = f"kubernetes cluster.local {{\nkubeconfig {CONFIG} box\nttl 30\n}}"
    Path("/etc/kube/dns").write_text(f". {{\nbind {HOST}\n{zone}\ncache 30\n}}\n")
    daemon("dns", "coredns -conf /etc/kube/dns")
    search = f"search {NAMESPACE}.svc.cluster.local svc.cluster.local cluster.local"
    Path("/etc/resolv.conf").write_text(f"nameserver {HOST}\n{search}\noptions ndots:3\n")


def start_machines() -> None:
    for number, (name, zone) in enumerate(ZONES.items(), 1):
        run(f"""ip netns add {name}
            ip link add {name} up master lan type veth peer name eth0 netns {name}
            ip route add 10.10.{number}.0/24 via 10.9.0.1{number}""")
        isolated = f"nsenter --net=/run/netns/{name} unshare --mount --uts --pid --fork --kill-child --mount-proc"
        daemon(name, f"{isolated} catatonit -- {Path(__file__).parent}/machine.sh {number} {zone}")
    # The tests reach services through the first machine.
    run("ip route add 10.96.0.0/24 via 10.9.0.11")


def volume(name: str, access: str, *machines: str) -> Json:
    """A `local` volume, to which the kubelet applies `fsGroup`."""
    (VOLUMES / name / "lost+found").mkdir(0o700, parents=True)
    hosts = {"key": "kubernetes.io/hostname", "operator": "In", "values": machines}
    spec = {
        "storageClassName": "local",
        "capacity": {"storage": "1Ti"},
        "accessModes": [access],
        "local": {"path": str(VOLUMES / name)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [hosts]}]}},
    }
    return {"metadata": {"name": name}, "spec": spec}


def create_objects(api: Api) -> None:
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    api("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
    storage_class = {
        "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": True,
    }
    api("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)
    volumes = [volume(f"{it}-{number}", "ReadWriteOnce", it) for number in range(VOLUMES_MAX) for it in ZONES]
    for it in volumes + [volume(f"shared-{number}", "ReadWriteMany", *ZONES) for number in range(5)]:
        api("POST", "/api/v1/persistentvolumes", it)


def start() -> None:
    """Does nothing if the cluster runs."""
    if CONFIG.exists():
        return
    # A bridge without an address of its own changes it when a machine is linked.
    run("ip link set lan address 02:00:00:00:00:01")
    images.install([Path("/machines", it) for it in ZONES])
    create_credentials()
    start_control_plane()
    start_machines()
    create_objects(Api())
    wait_for(f"kubectl wait node {' '.join(ZONES)} --for condition=Ready || {{ tail /machines/*/log/*.log; false; }}")
    wait_for("kubectl get serviceaccount/default configmap/kube-root-ca.crt")
