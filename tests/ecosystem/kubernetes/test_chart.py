"""The chart's default form without the operator, on real kubelets: the commands of the manual, as they are written.

Arguments select tests by a part of their names. The tests from the upgrade to the refusals share the release `db`.
"""

import contextlib
import json
import os
import re
import socket
import ssl
import subprocess
import tarfile
import urllib.request
from collections.abc import Iterator
from typing import Any

from bed import CHART, Bed, run_tests
from cert_manager import CertManager, define
from cluster import ZONES
from images import PREVIOUS
from load import Writer
from manual import commands
from separate import FEW_CORES, PAGE, follow, pods, with_few_cores

SINGLE = f"{FEW_CORES},placement.replicas=1,storage.replicas=1,gateway.replicas=1,replicationFactor=1"
REGION, ZONE = "topology.kubernetes.io/region", "topology.kubernetes.io/zone"
(INSTALL,) = commands("Install", PAGE)


def install(bed: Bed, release: str, *values: str) -> str:
    return bed.helm("install", release, CHART, "--wait", "--timeout", "9m", *(f"--set={it}" for it in values))


def upgrade(bed: Bed, release: str, values: str, flag: str = "--wait") -> None:
    bed.helm("upgrade", release, CHART, "--reuse-values", flag, "--timeout", "9m", "--set", values)


def check_refused(bed: Bed, values: str, reason: str, command: str = "upgrade --reuse-values") -> None:
    result = bed.attempt("helm", *command.split(), "db", CHART, "--set", values)
    assert result.returncode != 0 and reason in result.stderr, (values, result.stderr)


def require_installation(bed: Bed) -> None:
    if not bed.get("service", "db-gateway"):
        follow(bed, with_few_cores(INSTALL))
    wait_until_healthy(bed, "db")


def in_gateway(bed: Bed, release: str, *arguments: str) -> str:
    return bed.exec(f"service/{release}-gateway", "rangedb-cli", *arguments)


def fetch(url: str, authority: Any = None) -> str:
    with urllib.request.urlopen(url, timeout=60, context=ssl.create_default_context(cafile=authority)) as response:
        return str(response.read().decode())


@contextlib.contextmanager
def relabelled(bed: Bed, machine: str, *labels: str) -> Iterator[None]:
    bed.kubectl("label", "--overwrite", "node", machine, *labels)
    try:
        yield
    finally:
        bed.kubectl("label", "--overwrite", "node", machine, f"{REGION}=test", f"{ZONE}={ZONES[machine]}")


def wait_until_healthy(bed: Bed, release: str) -> None:
    bed.wait("`admin doctor` finds nothing", lambda: bed.try_cli(release, "admin", "doctor"))


def wait_until_replicated(bed: Bed, release: str) -> None:
    def voters() -> set[int]:
        ranges = bed.try_cli(release, "admin", "ranges", "list") or []
        return {sum(it["role"] == "voter" for it in each["replicas"]) for each in ranges}

    bed.wait("every range has three replicas", lambda: voters() == {3})


def node_in(bed: Bed, pod: str) -> str:
    nodes = bed.cli("db", "admin", "nodes", "list")
    return str(min(it["node_id"] for it in nodes if it["address"].startswith(f"{pod}.") and it["state"] != "removed"))


def wait_until_down(bed: Bed, *ids: str) -> None:
    def down() -> set[str]:
        return {str(it["node_id"]) for it in bed.try_cli("db", "admin", "nodes", "list") or [] if it["state"] == "down"}

    bed.wait(f"the nodes {ids} are down", lambda: down() >= set(ids))


def follow_notes(bed: Bed, notes: str) -> list[str]:
    """Runs the printed commands, and returns the outputs of all but the last, which leads to the console."""
    *lines, forward = [it for it in notes.splitlines() if it.startswith("  kubectl")]
    outputs = [bed.shell(it, "a long password\n") for it in lines]
    with subprocess.Popen(forward.split(), stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout and b"Forwarding" in process.stdout.readline()
            assert "<html" in fetch("https://localhost:8080/console/", bed.folder / "ca.crt")
        finally:
            process.kill()
    return outputs


def check_jobs_waited(bed: Bed, release: str) -> None:
    """No container of a hook has ended for want of a gateway, which would have cost it a kubelet's backoff."""
    jobs = [it["status"] for it in list(bed.history.values()) if it["metadata"]["name"].startswith(f"{release}-setup-")]
    assert jobs
    for container in [it for job in jobs for it in (*job["initContainerStatuses"], *job["containerStatuses"])]:
        assert container["lastState"].get("terminated", {}).get("exitCode") != 3, container


def served_certificate(bed: Bed, release: str) -> Any:
    context = ssl.create_default_context(cafile=bed.credentials(release) / "ca.crt")
    with context.wrap_socket(socket.create_connection((bed.gateway(release), 8080)), server_hostname="localhost") as it:
        return it.getpeercert()


def test_an_installation_serves_a_put_over_tls(bed: Bed) -> None:
    _, greeting, _, _, key, _ = follow_notes(bed, follow(bed, INSTALL))
    assert greeting.strip() == "hello"

    trusted = bed.folder / "application"
    trusted.mkdir()
    (bed.folder / "ca.crt").rename(trusted / "ca.crt")
    plain = ["rangedb-cli", "--endpoints", "db-gateway:8081"]
    secure = [*plain, "--certs-dir", trusted]
    bed.run([*secure, "put", "order", "17"], RANGEDB_API_KEY=key.strip())
    assert bed.run([*secure, "get", "order"], RANGEDB_API_KEY=key.strip()).strip() == "17"
    assert bed.attempt(*secure, "get", "order").returncode == 4
    assert bed.attempt(*plain, "get", "order").returncode != 0
    bed.run([*secure, "login", "--user", "ann"], "a long password\n")
    assert bed.run([*secure, "get", "order"]).strip() == "17"
    bed.run([*secure, "logout"])

    nodes = bed.cli("db", "admin", "nodes", "list")
    assert all(it["zone"] == f"test/{ZONES[it['rack']]}" for it in nodes), nodes
    assert len({it["zone"] for it in nodes}) == 3, nodes
    assert len({ZONES[it["spec"]["nodeName"]] for it in pods(bed, "db", "placement")}) == 3
    assert pods(bed, "db", "gateway")[0]["spec"]["containers"][0]["resources"]["limits"]["memory"] == "1Gi"
    metrics = fetch("https://db-gateway:8080/metrics", trusted / "ca.crt")
    assert re.search(rf"^rangedb_process_memory_limit_bytes\S* {768 << 20}$", metrics, re.MULTILINE)
    wait_until_healthy(bed, "db")

    def evict(name: str) -> int:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        return bed.api.call("POST", f"{bed.path('pod')}/{name}/eviction", eviction)[0]

    # The budget permits one eviction at a time.
    with Writer(bed, "db") as writer:
        assert (evict("db-storage-0"), evict("db-storage-1")) == (201, 429)
        before = served_certificate(bed, "db")["serialNumber"]
        bed.kubectl("create", "job", "renewal", "--from=cronjob/db-certificates")
        bed.wait("the certificate is renewed", lambda: served_certificate(bed, "db")["serialNumber"] != before)
        bed.kubectl("delete", "job", "renewal")

    # Claims, the authority and the user outlive the release.
    bed.remove("db", claims=False)
    check_refused(bed, "storage.volume.size=1Gi", "a volume cannot shrink", "install")
    check_refused(bed, "storage.replicas=1,replicationFactor=1", "would fall from 3 to 1", "install")
    check_refused(bed, "form=small", "its data would be left behind", "install")
    follow(bed, with_few_cores(INSTALL))
    writer.check_stored()
    assert bed.run([*secure, "get", "order"], RANGEDB_API_KEY=key.strip()).strip() == "17"
    follow(bed, "".join(commands("Remove")))
    assert not bed.list("pvc") and not bed.list("secrets")


def test_doctor_and_a_bundle_in_a_pod_cover_both_gateways(bed: Bed) -> None:
    require_installation(bed)

    def is_without_findings() -> bool:
        doctor = bed.attempt(
            "kubectl", "exec", "service/db-gateway", "--", "rangedb-cli", "admin", "doctor", "--output=json"
        )
        found = json.loads(doctor.stdout)
        # The machines of the bed share their processors.
        rules = {it["rule"] for it in found["problems"]} - {"machine_busy"}
        return not rules and found["servers_responding"] == found["servers"] == 8

    bed.wait("doctor reaches all processes and finds nothing", is_without_findings)
    follow(bed, "rangedb-cli admin debug bundle - > debug.tar.gz")
    with tarfile.open(bed.folder / "debug.tar.gz") as bundle:
        summary = bundle.extractfile("rangedb-debug/summary.json")
        assert summary and json.load(summary)["missing"] == []
        logs = [it for it in bundle.getnames() if re.fullmatch(r"rangedb-debug/gateway-.*/log\.jsonl", it)]
        assert len(logs) == 2, bundle.getnames()


def test_an_installation_of_the_previous_release_upgrades_in_place(bed: Bed) -> None:
    assert PREVIOUS.exists(), "set RANGEDB_PREVIOUS_BIN_DIR to the programs of the previous release"
    bed.remove("db")
    follow(bed, f"cd {PREVIOUS}\n{with_few_cores(INSTALL).replace('0.5.0', '0.4.0')}")
    wait_until_replicated(bed, "db")
    wait_until_healthy(bed, "db")
    claims, before = bed.list("pvc"), bed.cli("db", "admin", "upgrade", "status")["active_level"]
    *steps, finalise = commands("Upgrade")[0].splitlines()
    with Writer(bed, "db", "upgrade"):
        follow(bed, "\n".join(steps))
        images = [it["spec"]["containers"][0]["image"] for it in pods(bed, "db", "placement,storage,gateway")]
        assert images == ["registry.example/rangedb:0.5.0"] * 8
        # The manual finalises later.
        bed.wait(
            "placement has forgotten the old gateways",
            lambda: all(it["level_max"] > before for it in bed.cli("db", "admin", "upgrade", "status")["processes"]),
        )
        follow(bed, finalise)
        wait_until_healthy(bed, "db")
    assert bed.cli("db", "admin", "upgrade", "status")["active_level"] == before + 1
    assert bed.list("pvc") == claims


def test_scaling_fails_no_write(bed: Bed) -> None:
    require_installation(bed)
    grow, shrink, enlarge = commands("Scale", PAGE)
    with Writer(bed, "db", "scaling"):
        follow(bed, grow)
        check_refused(bed, "storage.replicas=3", "drain them")
        check_refused(bed, "placement.replicas=1", "does not change the quorum")
        follow(bed, shrink.replace("ID", node_in(bed, "db-storage-3")))
        larger = {"spec": {"resources": {"requests": {"storage": "200Gi"}}}}
        for ordinal in range(3):
            bed.api("PATCH", f"{bed.path('pvc')}/data-db-storage-{ordinal}", larger)
        follow(bed, enlarge)
        wait_until_healthy(bed, "db")
    assert [it["state"] for it in bed.cli("db", "admin", "nodes", "list")] == ["up"] * 3


def test_lost_volumes_are_replaced_and_fail_no_write(bed: Bed) -> None:
    require_installation(bed)
    node, member = commands("Replace a lost volume", PAGE)
    bed.cli("db", "admin", "config", "set", "node_dead_after", "20s")
    with Writer(bed, "db", "repairs"):
        lost = node_in(bed, "db-storage-0")
        *steps, remove = node.replace("ID", lost).splitlines()
        follow(bed, "\n".join(steps))
        wait_until_down(bed, lost)
        bed.wait(
            "its replicas are rebuilt",
            lambda: all(
                str(it["node_id"]) != lost
                for each in bed.cli("db", "admin", "ranges", "list")
                for it in each["replicas"]
            ),
        )
        follow(bed, remove)

        bed.lose_volume("data-db-placement-0")
        follow(bed, member)
        bed.wait_until_ready("db-placement-0")
        bed.cli("db", "admin", "config", "set", "node_dead_after", "5m")
        wait_until_healthy(bed, "db")
    assert {it["id"] for it in bed.cli("db", "admin", "placement", "list")} == {2, 3, 4}


def test_a_lost_majority_of_members_and_nodes_is_recovered(bed: Bed) -> None:
    require_installation(bed)
    with Writer(bed, "db", "before") as writer:
        lost = [node_in(bed, f"db-storage-{it}") for it in (1, 2)]
    # A recovery may undo the last writes, so the checked ones are not the last.
    with Writer(bed, "db", "last") as last:
        bed.wait("more keys are written", lambda: len(last.written) > 100)
    for pod in "db-placement-1", "db-placement-2", "db-storage-1", "db-storage-2":
        bed.lose_volume(f"data-{pod}")
    assert bed.try_cli("db", "put", "refused", "1") is None

    follow(bed, commands("Recover placement", "docs/operate/kubernetes-recovery.md")[0])
    plan, apply, *_ = commands("Recover ranges", "docs/operate/recovery.md")[0].splitlines()
    follow(bed, plan.replace("2,3", ",".join(lost)))
    rewind, release = re.findall(r"(?m)^  (rangedb-cli .*)", follow(bed, apply.replace("apply", "apply --yes", 1)))
    follow(bed, f"{rewind} --yes\n{release}")

    wait_until_replicated(bed, "db")
    wait_until_healthy(bed, "db")
    writer.check_stored()
    assert {it["id"] for it in bed.cli("db", "admin", "placement", "list")} == {11, 12, 13}
    with Writer(bed, "db", "after"):
        bed.kubectl("delete", "pod", "db-placement-0")
        bed.wait_until_ready("db-placement-0")


def test_harmful_changes_are_refused_and_change_nothing(bed: Bed) -> None:
    require_installation(bed)

    def state() -> object:
        kinds = ("statefulsets", "deployments", "pods", "pvc", "secrets", "configmaps")
        return {
            (it["metadata"]["uid"], json.dumps(it.get("spec", it.get("data")))) for k in kinds for it in bed.list(k)
        }

    before = state()
    for values, reason in {
        "placement.replicas=4": "an even number of members",
        "storage.replicas=2": "each replica of a range needs a node",
        "storage.volume.size=50Gi": "00Gi: a volume cannot shrink",
        "placement.volume.size=10239Mi": "a volume cannot shrink",
        "image.tag=0.7.0": "only consecutive releases",
        "image.tag=v0.3.9": "needs release 0.4.0",
        "image.tag=2.0.0": "only consecutive releases",
        "form=small": "its data would be left behind",
        "nameOverride=orders": "set fullnameOverride=db",
        "storage.volume.size=1Ti": "--cascade=orphan",
        "storage.engine=btree": "keeps its first engine",
        "tls.mode=none": "could not connect",
        "operator.enabled=true": "Helm would delete the pods",
    }.items():
        check_refused(bed, values, reason)
    assert state() == before

    # The pods of an upgrade that has not ended still have the older release.
    upgrade(bed, "db", "image.tag=0.6.0,image.pullPolicy=Never", "--no-hooks")
    check_refused(bed, "image.tag=0.7.0", "has 0.5.0: only consecutive")
    bed.remove("db")


def test_a_required_spread_lets_a_rollout_end(bed: Bed) -> None:
    """On zones of unequal size, and beside a machine and a zone that no pod may use."""
    metadata = {"name": "control", "labels": {ZONE: "c", "kubernetes.io/hostname": "control"}}
    taint = {"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}
    bed.api("POST", "/api/v1/nodes", {"metadata": metadata, "spec": {"taints": [taint]}})
    values = f"{SINGLE},tls.mode=none,spread=required,gateway.replicas=3"

    def is_rolled_out(revision: str) -> bool:
        gateways = pods(bed, "wide", "gateway")
        conditions = [it for pod in gateways for it in pod["status"].get("conditions", [])]
        assert not [it for it in conditions if it.get("reason") == "Unschedulable"], conditions
        placed = [it["metadata"]["annotations"]["revision"] for it in gateways if it["spec"].get("nodeName")]
        return placed == [revision] * 3

    with relabelled(bed, "m3", f"{ZONE}=b"):
        bed.helm("install", "wide", CHART, "--no-hooks", f"--set={values},gateway.podAnnotations.revision=first")
        bed.wait("the gateways have machines", lambda: is_rolled_out("first"))
        upgrade(bed, "wide", "gateway.podAnnotations.revision=second", "--no-hooks")
        bed.wait("the gateways are replaced", lambda: is_rolled_out("second"))
    assert {it["spec"]["nodeName"] for it in pods(bed, "wide", "gateway")} == set(ZONES)
    bed.remove("wide")
    bed.kubectl("delete", "node", "control")


def test_the_options_work_together(bed: Bed) -> None:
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
    with CertManager(bed):
        install(
            bed,
            "all",
            f"{SINGLE},gateway.replicas=2,spread=required,tls.mode=cert-manager,tls.hosts={{db.example,192.0.2.1}}",
            "etcd.enabled=true,encryption.keySecret=keys,storage.engine=btree,storage.settings.log\\.format=json",
            "backup.enabled=true,backup.claim=backups,backup.keySecret=keys",
            "monitoring.podMonitor=true,monitoring.rules=true,monitoring.dashboards=true",
        )
    url, files = f"https://{bed.gateway('all')}:2379", "cert-manager/all"
    etcdctl = ["etcdctl", f"--endpoints={url}", f"--cacert={files}-ca.crt"]
    etcdctl += [f"--cert={files}-admin-tls.crt", f"--key={files}-admin-tls.key"]
    bed.wait("the etcd port serves", lambda: bed.attempt(*etcdctl, "put", "a", "1").returncode == 0)
    assert url in bed.run([*etcdctl, "member", "list"])

    (node,) = json.loads(in_gateway(bed, "all", "admin", "nodes", "list", "--output", "json"))
    assert node["encrypted"] and node["engine"] == "btree", node
    assert json.loads(bed.logs("all-storage-0").splitlines()[0])

    in_gateway(bed, "all", "put", "orders/1", "kept")
    restore = ["admin", "backup", "restore", "/backups", "--key-file", "/etc/rangedb/backup/key"]
    restore += ["--prefix", "orders/", "--into", "drill/"]

    def is_restored() -> bool:
        cli = ["kubectl", "exec", "service/all-gateway", "--", "rangedb-cli"]
        bed.attempt(*cli, *restore)
        return bed.attempt(*cli, "get", "drill/1").stdout.strip() == "kept"

    bed.wait("the key is restored from the scheduled backup", is_restored)
    upgrade(bed, "all", "backup.keep=30d")
    assert "running" in in_gateway(bed, "all", "admin", "backup", "status")
    check_monitoring(bed)
    bed.remove("all")
    bed.kubectl("delete", "pvc,secret", "--all")


def check_monitoring(bed: Bed) -> None:
    monitoring = f"/apis/monitoring.coreos.com/v1/namespaces/{bed.namespace}"
    monitors = bed.api("GET", f"{monitoring}/podmonitors")["items"]
    assert len(monitors) == 3
    for monitor in monitors:
        (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
        selector = ",".join(map("=".join, monitor["spec"]["selector"]["matchLabels"].items()))
        pod, secret = bed.list("pods", labelSelector=selector)[0], endpoint["tlsConfig"]["ca"]["secret"]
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


def test_an_installation_that_has_failed_is_completed(bed: Bed) -> None:
    """With the user's own certificates, on a machine without the labels of a zone."""
    authority, cli = bed.folder / "authority", "rangedb-cli"
    bed.run([cli, "cert", "create-ca", "--certs-dir", authority])
    for name in ("placement", "storage", "gateway", "admin"):
        service = f"own-{name}.{bed.namespace}.svc.cluster.local"
        what = ["create-client", "admin"] if name == "admin" else ["create-node", service, f"*.{service}", "127.0.0.1"]
        bed.run([cli, "cert", *what, "--certs-dir", authority, "--out", authority / name])
        bed.kubectl("create", "secret", "generic", f"own-{name}-tls", "--from-file", authority / name)
    values = f"{SINGLE},tls.mode=secrets,storage.nodeSelector.kubernetes\\.io/hostname=m3"
    failed = bed.attempt(
        "helm",
        "install",
        "own",
        CHART,
        "--wait",
        "--timeout=5s",
        f"--set={values},image.tag=typo,image.pullPolicy=Never",
    )
    assert failed.returncode != 0
    bed.wait("the claims exist", lambda: bed.get("pvc", "data-own-placement-0"))
    bed.remove("own", claims=False)

    # Without `--wait`, Helm still waits for its jobs.
    with relabelled(bed, "m3", f"{REGION}-", f"{ZONE}-"):
        bed.helm("install", "own", CHART, f"--set={values}")
    check_jobs_waited(bed, "own")
    in_gateway(bed, "own", "put", "a", "1")
    assert [(it["zone"], it["rack"]) for it in bed.cli("own", "admin", "nodes", "list")] == [("/", "m3")]
    bed.remove("own")
    bed.kubectl("delete", "secret", "--all")


def test_a_cluster_without_tls_can_switch_it_on(bed: Bed) -> None:
    small = f"{SINGLE},placement.memory=256Mi,storage.memory=256Mi,gateway.memory=256Mi"
    assert "TLS and logins are off" in bed.helm("install", "open", CHART, f"--set={small},tls.mode=none")
    check_jobs_waited(bed, "open")
    assert fetch("http://open-gateway:8080/metrics")
    bed.run(["rangedb-cli", "--endpoints", "open-gateway:8081", "put", "a", "1"])
    assert fetch("http://open-gateway:8080/keys/a") and fetch(f"http://{bed.gateway('open')}:8080/keys/a")
    bed.remove("open", claims=False)
    install(bed, "open", small)
    assert in_gateway(bed, "open", "get", "a").strip() == "1"
    bed.remove("open")


if __name__ == "__main__":
    run_tests(globals())
