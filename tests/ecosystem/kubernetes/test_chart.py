"""The chart without the operator, on a real control plane: the procedures of docs/operate/kubernetes.md.

Arguments select tests by a part of their names. The upgrade begins with the programs in `RANGEDB_PREVIOUS_BIN_DIR`, or
else with the tested ones under an older version.
"""

import json
import os
import re
import shlex
import socket
import ssl
import sys
import time

from bed import CHART, CONTROL_PLANE, Bed
from cert_manager import CertManager, define
from harness import Etcdctl
from launcher import fetch, program, scratch_folder
from load import Writer
from volumes import ZONE

SMALL = "placement.replicas=1,storage.replicas=1,gateway.replicas=1,replicationFactor=1"


def install(bed, release, *values):
    return bed.helm("install", release, CHART, "--wait", "--timeout", "9m", *(f"--set={it}" for it in values))


def upgrade(bed, release, values, wait=("--wait",), **options):
    return bed.helm("upgrade", release, CHART, "--reuse-values", *wait, "--timeout", "9m", "--set", values, **options)


def pods(bed, release, component):
    selector = f"app.kubernetes.io/instance={release},app.kubernetes.io/component={component}"
    return [it for it in bed.get("pods", labelSelector=selector) if "deletionTimestamp" not in it["metadata"]]


def in_gateway(bed, release, *arguments, **options):
    return bed.exec(pods(bed, release, "gateway")[0]["metadata"]["name"], "rangedb-cli", *arguments, **options)


def remove(bed, release, claims=True):
    bed.helm("uninstall", release, "--wait")
    own = f"app.kubernetes.io/instance={release}"
    bed.wait("the pods are gone", lambda: not bed.get("pods", labelSelector=own))
    if claims:
        bed.kubectl("delete", "pvc,configmap", "--selector", own)
        bed.kubectl("delete", "secret", f"{release}-authority", "--ignore-not-found")


def wait_until_healthy(bed, release):
    bed.wait("`admin doctor` finds nothing", lambda: bed.cli(release, "admin", "doctor", check=False))


def wait_until_replicated(bed, release):
    def voters():
        ranges = bed.cli(release, "admin", "ranges", "list", check=False) or []
        return {sum(it["role"] == "voter" for it in each["replicas"]) for each in ranges}

    bed.wait("every range has three replicas", lambda: voters() == {3})


def node_in(bed, release, pod):
    nodes = bed.cli(release, "admin", "nodes", "list")
    return min(it["node_id"] for it in nodes if it["address"].startswith(f"{pod}.") and it["state"] != "removed")


def wait_until_ready(bed, pod):
    bed.wait(f"{pod} exists", lambda: bed.get("pod", pod))
    bed.kubectl("wait", "--for=condition=Ready", f"pod/{pod}", "--timeout=9m")


def delete_volume(bed, pod):
    bed.kubectl("delete", "pvc", f"data-{pod}", "--wait=false")
    bed.kubectl("delete", "pod", pod)


def follow_notes(bed, notes):
    """Runs the printed commands, except `port-forward`, and returns their outputs."""
    outputs = []
    for words in [shlex.split(line) for line in notes.splitlines() if line.startswith("  kubectl")]:
        if "exec" in words:
            assert words[words.index("--") - 1] == "deploy/db-gateway"
            outputs.append(in_gateway(bed, "db", *words[words.index("--") + 2 :], stdin="a long password\n"))
        elif ">" in words:
            (bed.folder / words[-1]).write_text(bed.kubectl(*words[1:-2]))
    return outputs


def check_jobs_waited(bed, release):
    """No container of a hook has ended for want of a gateway, which would have cost it a kubelet's backoff."""
    jobs = [it for it in bed.kubelet.pods.values() if it.name.startswith((f"{release}-admin-", f"{release}-setup-"))]
    assert jobs
    for container in [it for job in jobs for it in (*job.first, *job.containers)]:
        assert container.last_state.get("terminated", {}).get("exitCode") != 3, container.log.read_text()


def served_certificate(bed, release):
    context = ssl.create_default_context(cafile=bed.credentials(release) / "ca.crt")
    with context.wrap_socket(socket.create_connection((bed.gateway(release), 8080)), server_hostname="localhost") as it:
        return it.getpeercert()


def test_an_installation_serves_a_put_over_tls(bed):
    _, greeting, _, key, _ = follow_notes(bed, install(bed, "db"))
    assert greeting.strip() == "hello"

    trusted = bed.folder / "application"
    trusted.mkdir()
    (bed.folder / "ca.crt").rename(trusted / "ca.crt")
    plain = [program("rangedb-cli"), "--endpoints", "db-gateway:8081"]
    secure = [*plain, "--certs-dir", trusted]
    bed.run([*secure, "put", "order", "17"], RANGEDB_API_KEY=key.strip())
    assert bed.run([*secure, "get", "order"], RANGEDB_API_KEY=key.strip()).strip() == "17"
    assert bed.run([*secure, "get", "order"], check=False).returncode == 4
    assert bed.run([*plain, "get", "order"], check=False).returncode != 0
    bed.run([*secure, "login", "--user", "ann"], "a long password\n")
    assert bed.run([*secure, "get", "order"]).strip() == "17"
    bed.run([*secure, "logout"])

    zones = {it["metadata"]["name"]: it["metadata"]["labels"][ZONE] for it in bed.api("GET", "/api/v1/nodes")["items"]}
    nodes = bed.cli("db", "admin", "nodes", "list")
    assert all(it["zone"] == f"test/{zones[it['rack']]}" for it in nodes), nodes
    assert len({it["zone"] for it in nodes}) == 3, nodes
    assert len({zones[it["spec"]["nodeName"]] for it in pods(bed, "db", "placement")}) == 3
    assert pods(bed, "db", "gateway")[0]["spec"]["containers"][0]["resources"]["limits"]["memory"] == "1Gi"
    metrics = bed.wait("metrics", lambda: fetch("https://db-gateway:8080/metrics", None, trusted / "ca.crt"))
    assert re.search(rf"^rangedb_process_memory_limit_bytes\S* {768 << 20}$", metrics, re.MULTILINE)
    wait_until_healthy(bed, "db")

    # The budget permits one eviction at a time.
    def evict(name):
        path = f"/api/v1/namespaces/{bed.namespace}/pods/{name}/eviction"
        return bed.api.call("POST", path, {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}})[
            0
        ]

    with Writer(bed, "db") as writer:
        assert (evict("db-storage-0"), evict("db-storage-1")) == (201, 429)
        before = served_certificate(bed, "db")["serialNumber"]
        bed.kubectl("create", "job", "renewal", "--from=cronjob/db-certificates")
        bed.wait("the certificate is renewed", lambda: served_certificate(bed, "db")["serialNumber"] != before)
        bed.kubectl("delete", "job", "renewal")

    # Claims, the authority and the user outlive the release.
    remove(bed, "db", claims=False)
    assert (
        "a volume cannot shrink"
        in bed.helm("install", "db", CHART, "--set=storage.volume.size=1Gi", check=False).stderr
    )
    fewer = bed.helm("install", "db", CHART, "--set=storage.replicas=1,replicationFactor=1", check=False)
    assert "would fall from 3 to 1" in fewer.stderr, fewer.stderr
    install(bed, "db")
    writer.check_stored()
    assert bed.run([*secure, "get", "order"], RANGEDB_API_KEY=key.strip()).strip() == "17"
    remove(bed, "db")
    assert not bed.get("pvc") and not bed.get("secrets")


def test_harmful_changes_are_refused_and_change_nothing(bed):
    install(bed, "held", "storage.replicas=4,image.tag=0.4.0")

    def state():
        kinds = ("statefulsets", "deployments", "pods", "pvc", "secrets", "configmaps")
        return {(it["metadata"]["uid"], json.dumps(it.get("spec", it.get("data")))) for k in kinds for it in bed.get(k)}

    before = state()
    for values, reason in {
        "placement.replicas=4": "an even number of members",
        "storage.replicas=2": "each replica of a range needs a node",
        "storage.volume.size=50Gi": "the volumes have 100Gi: a volume cannot shrink",
        "placement.volume.size=10239Mi": "a volume cannot shrink",
        "image.tag=0.6.0": "only consecutive releases",
        "image.tag=v0.2.9": "only consecutive releases",
        "image.tag=2.0.0": "only consecutive releases",
        "storage.replicas=3": "drain them",
        "placement.replicas=1": "does not change the quorum",
        "storage.volume.size=1Ti": "--cascade=orphan",
        "storage.engine=btree": "keeps its first engine",
        "tls.mode=none": "could not connect",
        "operator.enabled=true": "Helm would delete the pods",
    }.items():
        result = upgrade(bed, "held", values, check=False)
        assert result.returncode != 0 and reason in result.stderr, (values, result.stderr)
    assert state() == before

    # The pods of an upgrade that has not ended still have the older release.
    upgrade(bed, "held", "image.tag=0.5.0", wait=["--no-hooks"])
    assert "has 0.4.0: only consecutive" in upgrade(bed, "held", "image.tag=0.6.0", check=False).stderr
    remove(bed, "held")


def test_an_upgrade_fails_no_write(bed):
    install(bed, "old", "image.tag=0.3.0")
    wait_until_replicated(bed, "old")
    with Writer(bed, "old"):
        upgrade(bed, "old", "image.tag=0.4.0")
        servers = [it for component in ("placement", "storage", "gateway") for it in pods(bed, "old", component)]
        assert [it["spec"]["containers"][0]["image"] for it in servers] == ["rangedb:0.4.0"] * 8
        # Placement still knows gateways that are stopping.
        bed.wait("the upgrade is finalised", lambda: bed.cli("old", "admin", "upgrade", "finalise", check=False))
    wait_until_healthy(bed, "old")
    remove(bed, "old")


def test_a_required_spread_lets_a_rollout_end(bed):
    """On zones of unequal size, and beside a machine and a zone that no pod may use."""
    for number, zone in enumerate("abbb"):
        bed.kubelet.add_node(f"front-{number}", zone, pool="front")
    bed.kubelet.add_node("front-control-plane", "c", taint=CONTROL_PLANE, pool="front")
    values = f"{SMALL},tls.mode=none,spread=required,gateway.replicas=3,gateway.nodeSelector.pool=front"

    def is_rolled_out(revision):
        gateways = pods(bed, "wide", "gateway")
        conditions = [it for pod in gateways for it in pod["status"].get("conditions", [])]
        assert not [it for it in conditions if it.get("reason") == "Unschedulable"], conditions
        placed = [it["metadata"]["annotations"]["revision"] for it in gateways if it["spec"].get("nodeName")]
        return placed == [revision] * 3

    bed.helm("install", "wide", CHART, "--no-hooks", f"--set={values},gateway.podAnnotations.revision=first")
    bed.wait("the gateways have machines", lambda: is_rolled_out("first"))
    upgrade(bed, "wide", "gateway.podAnnotations.revision=second", wait=["--no-hooks"])
    bed.wait("the gateways are replaced", lambda: is_rolled_out("second"))
    machines = {it["spec"]["nodeName"] for it in pods(bed, "wide", "gateway")}
    assert len(machines) == 3 and "front-0" in machines, machines
    remove(bed, "wide")
    bed.kubectl("delete", "node", "--selector", "pool=front")


def test_scaling_and_repairs_by_hand_lose_no_write(bed):
    install(bed, "hand")
    wait_until_healthy(bed, "hand")
    with Writer(bed, "hand"):
        upgrade(bed, "hand", "storage.replicas=4")
        bed.cli("hand", "admin", "config", "set", "node_dead_after", "20s")

        lost = node_in(bed, "hand", "hand-storage-0")
        delete_volume(bed, "hand-storage-0")
        bed.wait("the lost node is removed", lambda: bed.cli("hand", "admin", "nodes", "remove", lost, check=False))
        wait_until_ready(bed, "hand-storage-0")

        last = node_in(bed, "hand", "hand-storage-3")
        # The new node can take replicas only when its name leads to it.
        bed.wait("the drain begins", lambda: bed.cli("hand", "admin", "nodes", "drain", last, check=False))
        bed.cli("hand", "admin", "nodes", "drain", last, "--wait")
        upgrade(bed, "hand", "storage.replicas=3,storage.drainedTo=3")
        bed.cli("hand", "admin", "nodes", "remove", last)
        bed.kubectl("delete", "pvc", "data-hand-storage-3")

        bed.lose_volume("data-hand-placement-0")
        bed.wait("the lost member is removed", lambda: bed.cli("hand", "admin", "placement", "remove", 1, check=False))
        upgrade(bed, "hand", "placement.ids={4,2,3}", wait=())
        delete_volume(bed, "hand-placement-0")
        address = f"hand-placement-0.hand-placement.{bed.namespace}.svc.cluster.local:8281"
        bed.cli("hand", "admin", "placement", "add", 4, address)
        wait_until_ready(bed, "hand-placement-0")

        larger = json.dumps({"spec": {"resources": {"requests": {"storage": "200Gi"}}}})
        for ordinal in range(3):
            bed.kubectl("patch", "pvc", f"data-hand-storage-{ordinal}", "--patch", larger)
        bed.kubectl("delete", "statefulset", "hand-storage", "--cascade=orphan")
        upgrade(bed, "hand", "storage.volume.size=200Gi")
        wait_until_healthy(bed, "hand")
    remove(bed, "hand")


def test_the_options_work_together(bed):
    CertManager(bed)
    define(bed, "monitoring.coreos.com", "PodMonitor", "PrometheusRule")
    claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    claims = f"/api/v1/namespaces/{bed.namespace}/persistentvolumeclaims"
    bed.api("POST", claims, {"metadata": {"name": "backups"}, "spec": claim})
    bed.kubectl(
        "create",
        "secret",
        "generic",
        "keys",
        *(f"--from-literal={it}={os.urandom(32).hex()}" for it in ("key", "keys")),
    )
    install(
        bed,
        "all",
        f"{SMALL},gateway.replicas=2,spread=required,tls.mode=cert-manager,tls.hosts={{db.example,192.0.2.1}}",
        "etcd.enabled=true,encryption.keySecret=keys,storage.engine=btree,storage.settings.log\\.format=json",
        "backup.enabled=true,backup.claim=backups,backup.keySecret=keys",
        "monitoring.podMonitor=true,monitoring.rules=true,monitoring.dashboards=true",
    )
    folder = bed.folder / "cert-manager"
    flags = [
        "--cacert",
        folder / "all-ca.crt",
        "--cert",
        folder / "all-admin-tls.crt",
        "--key",
        folder / "all-admin-tls.key",
    ]
    etcdctl = Etcdctl([f"https://{bed.gateway('all')}:2379"], *flags)
    bed.wait("the etcd port serves", lambda: etcdctl.run("put", "a", "1").returncode == 0)
    assert f"https://{bed.gateway('all')}:2379" in etcdctl("member", "list")

    (node,) = json.loads(in_gateway(bed, "all", "admin", "nodes", "list", "--output", "json"))
    assert node["encrypted"] and node["engine"] == "btree", node
    assert json.loads(bed.logs("all-storage-0").splitlines()[0])

    in_gateway(bed, "all", "put", "orders/1", "kept")
    restore = ["admin", "backup", "restore", "/backups", "--key-file", "/etc/rangedb/backup/key"]
    restore += ["--prefix", "orders/", "--into", "drill/"]

    def is_restored():
        in_gateway(bed, "all", *restore, check=False)
        return in_gateway(bed, "all", "get", "drill/1", check=False).stdout.strip() == "kept"

    bed.wait("the key is restored from the scheduled backup", is_restored)
    upgrade(bed, "all", "backup.keep=30d")
    assert "running" in in_gateway(bed, "all", "admin", "backup", "status")

    monitoring = f"/apis/monitoring.coreos.com/v1/namespaces/{bed.namespace}"
    monitors = bed.api("GET", f"{monitoring}/podmonitors")["items"]
    assert len(monitors) == 3
    for monitor in monitors:
        (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
        selector = ",".join(map("=".join, monitor["spec"]["selector"]["matchLabels"].items()))
        pod, secret = bed.get("pods", labelSelector=selector)[0], endpoint["tlsConfig"]["ca"]["secret"]
        port = next(
            it["containerPort"] for it in pod["spec"]["containers"][0]["ports"] if it["name"] == endpoint["port"]
        )
        context = ssl.create_default_context(cadata=bed.secret(secret["name"])[secret["key"]].decode())
        connection = socket.create_connection((pod["status"]["podIP"], port))
        with context.wrap_socket(connection, server_hostname=endpoint["tlsConfig"]["serverName"]) as scrape:
            scrape.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
            assert b" 200 " in scrape.recv(100)
    (group,) = bed.api("GET", f"{monitoring}/prometheusrules/all-alerts")["spec"]["groups"]
    assert len(group["rules"]) == (CHART / "monitoring/alerts.yml").read_text().count("- alert:")
    dashboards = {name: json.loads(text) for name, text in bed.get("configmap", "all-dashboards")["data"].items()}
    assert dashboards == {
        f"rangedb-{it.name}": json.loads(it.read_text()) for it in CHART.glob("monitoring/dashboards/*")
    }
    remove(bed, "all")
    bed.kubectl("delete", "pvc,secret", "--all")


def test_an_installation_that_has_failed_is_completed(bed):
    """With the user's own certificates, on a machine without the labels of a zone."""
    bed.kubelet.add_node("no-zone")
    authority, cli = bed.folder / "authority", program("rangedb-cli")
    bed.run([cli, "cert", "create-ca", "--certs-dir", authority])
    for name in ("placement", "storage", "gateway", "admin"):
        service = f"own-{name}.{bed.namespace}.svc.cluster.local"
        what = ["create-client", "admin"] if name == "admin" else ["create-node", service, f"*.{service}", "127.0.0.1"]
        bed.run([cli, "cert", *what, "--certs-dir", authority, "--out", authority / name])
        bed.kubectl("create", "secret", "generic", f"own-{name}-tls", "--from-file", authority / name)
    values = f"{SMALL},tls.mode=secrets,storage.nodeSelector.kubernetes\\.io/hostname=no-zone"
    failed = bed.helm("install", "own", CHART, "--wait", "--timeout=5s", f"--set={values},image.tag=typo", check=False)
    assert failed.returncode != 0
    bed.wait("the claims exist", lambda: bed.get("pvc", "data-own-placement-0"))
    remove(bed, "own", claims=False)

    # Without `--wait`, Helm still waits for its jobs.
    bed.helm("install", "own", CHART, f"--set={values}")
    check_jobs_waited(bed, "own")
    in_gateway(bed, "own", "put", "a", "1")
    assert [(it["zone"], it["rack"]) for it in bed.cli("own", "admin", "nodes", "list")] == [("/", "no-zone")]
    remove(bed, "own")
    bed.kubectl("delete", "node/no-zone", *(f"secret/{it['metadata']['name']}" for it in bed.get("secrets")))


def test_a_small_cluster_without_tls_can_switch_it_on(bed):
    small = f"{SMALL},placement.memory=256Mi,storage.memory=256Mi,gateway.memory=256Mi"
    assert "TLS and logins are off" in bed.helm("install", "open", CHART, f"--set={small},tls.mode=none")
    check_jobs_waited(bed, "open")
    assert fetch("http://open-gateway:8080/metrics")
    bed.run([program("rangedb-cli"), "--endpoints", "open-gateway:8081", "put", "a", "1"])
    assert fetch("http://open-gateway:8080/keys/a") and fetch(f"http://{bed.gateway('open')}:8080/keys/a")
    remove(bed, "open", claims=False)
    install(bed, "open", small)
    assert in_gateway(bed, "open", "get", "a").strip() == "1"
    remove(bed, "open")


def main():
    tests = [test for name, test in globals().items() if name.startswith("test_")]
    tests = [test for test in tests if any(part in test.__name__ for part in sys.argv[1:] or [""])]
    assert tests, "no test has such a name"
    images = {"rangedb:0.3.0": os.environ.get("RANGEDB_PREVIOUS_BIN_DIR", program("")), "rangedb:0.4.0": program("")}
    with scratch_folder() as folder, Bed(folder, images) as bed:
        for test in tests:
            began = time.monotonic()
            test(bed)
            print(f"passed in {time.monotonic() - began:.0f} s: {test.__name__}")


if __name__ == "__main__":
    main()
