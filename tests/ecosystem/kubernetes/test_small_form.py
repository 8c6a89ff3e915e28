"""The small form on three kubelets, by the commands of the manual.

One installation goes through the tests in their order. On a bed that is kept, arguments select tests to repeat.
"""

import contextlib
import json
import os
import random
import re
import shutil
import signal
import socket
import ssl
import time
from pathlib import Path

import cluster
import grpc
from bed import CHART, Bed, run_tests, spawn
from cert_manager import define
from load import Writer
from manual import commands

RECOVERY = "docs/operate/kubernetes-recovery.md"
FOUNDERS = [f"db-server-{it}" for it in range(3)]
_, INSTALL, FIRST_STEPS = commands("Install")
ALIAS = FIRST_STEPS.splitlines()[1]
# With 4 KB each, more than the caches and buffers of a server hold.
IMPORTED_ROWS = 150_000


def follow(bed: Bed, script: str) -> str:
    return bed.shell(f"{ALIAS}\n{script}")


def servers(bed: Bed) -> dict[str, str]:
    """The uid of each pod, by its name."""
    pods = bed.list("pods", labelSelector="app.kubernetes.io/component=server")
    return {it["metadata"]["name"]: it["metadata"]["uid"] for it in pods}


def wait_until_whole(bed: Bed) -> None:
    def is_whole() -> bool:
        ranges = bed.try_cli("db", "admin", "ranges", "list") or []
        voters = {sum(it["role"] == "voter" for it in each["replicas"]) for each in ranges}
        roles = sorted(it["role"] for it in bed.try_cli("db", "admin", "placement", "list") or [])
        is_replicated = voters == {3} and roles == ["follower", "follower", "leader"]
        return is_replicated and bed.try_cli("db", "admin", "doctor") is not None

    for pod in FOUNDERS:
        bed.wait_until_ready(pod)
    bed.wait("placement and all ranges have three voters, and doctor finds nothing", is_whole)


def check_refused(bed: Bed, values: str, reason: str) -> None:
    result = bed.attempt("helm", "upgrade", "--install", "db", CHART, "--reuse-values", "--set", values)
    assert result.returncode != 0 and reason in result.stderr, (values, result.stderr)


def volume(bed: Bed, pod: str) -> Path:
    return Path(cluster.VOLUMES, bed.get("pvc", f"data-{pod}")["spec"]["volumeName"])


def test_installation(bed: Bed) -> None:
    began = time.monotonic()
    notes = bed.shell(INSTALL)
    bed.shell(FIRST_STEPS)
    print(f"from `helm install` to the first write: {time.monotonic() - began:.0f} s")
    running = bed.list("pods", fieldSelector="status.phase!=Succeeded")
    assert [it["metadata"]["name"] for it in running] == FOUNDERS
    assert len({it["spec"]["nodeName"] for it in running}) == 3
    requests = [it["resources"]["requests"] for pod in running for it in pod["spec"]["containers"]]
    assert requests == [{"cpu": "500m", "memory": "1Gi"}] * 3
    specs = json.dumps([it["spec"] for it in bed.history.values()])
    assert set(re.findall(r'"image": "(.*?)"', specs)) == {"registry.example/rangedb:0.5.0"}

    lines = [it for it in notes.splitlines() if it.startswith("  kubectl") and "port-forward" not in it]
    _, greeting, _, _, key, _ = [bed.shell(it, "a long password\n").strip() for it in lines]
    assert greeting == "hello"
    get = ["rangedb-cli", "--endpoints", "db-gateway.shop.svc:8081", "--certs-dir", bed.folder, "get", "piped"]
    follow(bed, "printf new | rangedb-cli put piped --value-file -")
    assert bed.run(get, RANGEDB_API_KEY=key).strip() == "new"
    assert bed.attempt(*get).returncode == 4
    wait_until_whole(bed)


def test_jobs_can_be_repeated(bed: Bed) -> None:
    """As Argo CD does, which renders the chart without seeing the cluster."""
    authority, certificate = bed.secret("db-authority"), bed.secret("db-server-tls")
    jobs = bed.helm("template", "db", CHART, "--set=form=small", "-stemplates/authority.yaml", "-stemplates/setup.yaml")
    bed.kubectl("create", "-f-", stdin=jobs)
    bed.kubectl("create", "job", "renewal", "--from=cronjob/db-certificates")
    bed.kubectl("wait", "--for=condition=Complete", "job", "--all", "--timeout=5m")
    assert bed.secret("db-authority") == authority
    assert {name for name, _ in bed.secret("db-server-tls").items() - certificate.items()} == {"node.crt", "node.key"}
    bed.kubectl("delete", "-f-", stdin=jobs)
    bed.kubectl("delete", "job", "renewal")


def test_a_rolling_upgrade_fails_no_call(bed: Bed) -> None:
    before = servers(bed)
    with Writer(bed, "db", "rolling"):
        follow(bed, commands("Upgrade")[0].replace("0.5.0", "0.5.1"))
        wait_until_whole(bed)
    assert not before.items() & servers(bed).items()


def test_each_volume_can_be_lost(bed: Bed) -> None:
    with Writer(bed, "db", "volumes", may_fail=True):
        for pod in FOUNDERS:
            bed.lose_volume(f"data-{pod}")
            follow(bed, commands("Replace a lost volume")[0].replace(FOUNDERS[0], pod))
            wait_until_whole(bed)


def test_all_pods_can_be_deleted(bed: Bed) -> None:
    with Writer(bed, "db", "deletion", may_fail=True):
        bed.kubectl("delete", "pod", *FOUNDERS)
        wait_until_whole(bed)


def test_scaling_restarts_no_founder(bed: Bed) -> None:
    grow, shrink, enlarge = commands("Scale")
    before = servers(bed)
    with Writer(bed, "db", "scaling", may_fail=True):
        bed.cli("db", "admin", "ranges", "split", *(f"--at=scaling/{it:06}" for it in range(20, 200, 20)))
        follow(bed, grow)
        # A new server is unreachable while the cluster's DNS remembers that its name did not exist.
        bed.wait("five are up", lambda: [it["state"] for it in bed.cli("db", "admin", "nodes", "list")] == ["up"] * 5)
        # Placement's leader keeps the few ranges that it leads, so a new server in its zone may stay empty.
        bed.wait("replicas move", lambda: sum(it["replicas"] > 0 for it in bed.cli("db", "admin", "nodes", "list")) > 3)
        check_refused(bed, "server.replicas=3", "admin servers remove")
        follow(bed, shrink)
        check_refused(bed, "server.volume.size=20Gi", "--cascade=orphan")
        for pod in FOUNDERS:
            bed.kubectl("patch", "pvc", f"data-{pod}", "--patch=spec: {resources: {requests: {storage: 20Gi}}}")
        follow(bed, enlarge)
        wait_until_whole(bed)
    assert servers(bed) == before


def test_a_lost_majority_is_recovered(bed: Bed) -> None:
    with Writer(bed, "db", "majority") as writer:
        pass
    # A recovery rewinds the last seconds.
    with Writer(bed, "db", "rewound") as later:
        bed.wait("later writes follow", lambda: len(later.written) >= 100)
    for pod in FOUNDERS[1:]:
        bed.lose_volume(f"data-{pod}")
    for pod in FOUNDERS[1:]:
        bed.pid(pod)
    assert bed.try_cli("db", "put", "without", "majority") is None
    follow(bed, commands("Recover the small form", RECOVERY)[0])
    wait_until_whole(bed)
    writer.check_stored()
    # The new servers are a majority.
    with Writer(bed, "db", "recovered"):
        bed.kubectl("delete", "pod", FOUNDERS[0])
        wait_until_whole(bed)


def test_an_outdated_volume_is_accepted(bed: Bed) -> None:
    pod, folder, copy = FOUNDERS[0], volume(bed, FOUNDERS[0]) / "server", bed.folder / "snapshot"
    bed.signal(pod, signal.SIGSTOP)
    bed.run(["cp", "-a", folder, copy])
    bed.signal(pod, signal.SIGKILL)
    bed.wait("the server starts again", lambda: bed.get("pod", pod)["status"]["containerStatuses"][0]["restartCount"])
    wait_until_whole(bed)
    bed.signal(pod, signal.SIGSTOP)
    shutil.rmtree(folder)
    bed.run(["mv", copy, folder])
    bed.signal(pod, signal.SIGKILL)
    bed.wait("the folder is refused", lambda: "outdated" in json.dumps(bed.get("pod", pod)["status"]))
    follow(bed, commands("Use an outdated volume", RECOVERY)[0])
    wait_until_whole(bed)
    assert bed.exec(pod, "rangedb-cli", "get", "greeting").strip() == "hello"
    bed.cli("db", "admin", "ranges", "verify", "--all")


def test_an_import_fits_into_the_memory(bed: Bed) -> None:
    """The bed enforces no limits. So this adds the peaks of each pod's processes, which include the importing one."""
    follow(
        bed, r"printf 'id,n\na,1\n' | rangedb-cli import - --format csv --key-column id --prefix typed/ --infer-types"
    )
    rows, source = bed.folder / "rows.csv", random.Random(1)
    with rows.open("w") as file:
        file.write("key,value\n")
        file.writelines(f"{it:06},{source.randbytes(500).hex() * 4}\n" for it in range(IMPORTED_ROWS))
    importing = spawn(follow, bed, f"rangedb-cli --timeout 2m import - --format csv --prefix rows/ <{rows}")
    peaks: dict[str, dict[str, int]] = {pod: {} for pod in FOUNDERS}

    def measure() -> bool:
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError, IndexError):
                pod = re.findall(rb"HOSTNAME=(db-server-\d)", (process / "environ").read_bytes())[0].decode()
                peaks[pod][process.name] = int(re.findall(r"VmHWM:\s*(\d+)", (process / "status").read_text())[0]) >> 10
        return not importing.is_alive()

    bed.wait("the import ends", measure, 1200)
    rows.unlink()
    print("peak MiB of each process:", {pod: [*it.values()] for pod, it in peaks.items()})
    assert all(0 < sum(it.values()) < 1024 for it in peaks.values())
    assert len(follow(bed, "rangedb-cli range --prefix rows/ --keys-only").splitlines()) == IMPORTED_ROWS


def test_removal_keeps_the_form_until_the_claims_are_deleted(bed: Bed) -> None:
    uninstall, delete = commands("Remove")
    check_refused(bed, "form=separate", "would be left behind")
    check_refused(bed, "server.engine=btree", "keeps its first engine")
    check_refused(bed, "maintenance={db-server-7}", "that have a claim")
    follow(bed, uninstall)
    check_refused(bed, "form=separate", "would be left behind")
    follow(bed, delete)
    assert not bed.list("pvc") and not bed.list("secrets")
    bed.remove("db")
    create_claim(bed, "data-db-storage-2")
    check_refused(bed, "form=small", "would be left behind")
    bed.kubectl("delete", "pvc", "data-db-storage-2")


def create_claim(bed: Bed, name: str) -> None:
    spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    bed.api("POST", bed.path("pvc"), {"metadata": {"name": name}, "spec": spec})


def check_etcd_port(bed: Bed) -> None:
    files = bed.secret("db-admin-tls")
    credentials = grpc.ssl_channel_credentials(files["ca.crt"], files["client.key"], files["client.crt"])
    key, value = b"\x0a\x01k", b"\x12\x05value"
    with grpc.secure_channel(f"{bed.gateway('db')}:2379", credentials) as channel:
        channel.unary_unary("/etcdserverpb.KV/Put", bytes, bytes)(key + value, timeout=60)
        assert b"value" in channel.unary_unary("/etcdserverpb.KV/Range", bytes, bytes)(key, timeout=60)


def check_monitor(bed: Bed) -> None:
    (monitor,) = bed.api("GET", f"/apis/monitoring.coreos.com/v1/namespaces/{bed.namespace}/podmonitors")["items"]
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    pod, _, _ = bed.list(
        "pods", labelSelector=",".join(map("=".join, monitor["spec"]["selector"]["matchLabels"].items()))
    )
    ports = {it["name"]: it["containerPort"] for it in pod["spec"]["containers"][0]["ports"]}
    secret = endpoint["tlsConfig"]["ca"]["secret"]
    context = ssl.create_default_context(cadata=bed.secret(secret["name"])[secret["key"]].decode())
    connection = socket.create_connection((pod["status"]["podIP"], ports[endpoint["port"]]), 60)
    with context.wrap_socket(connection, server_hostname=endpoint["tlsConfig"]["serverName"]) as scrape:
        scrape.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        (limit,) = re.findall(r'rangedb_process_memory_limit_bytes{server="gateway"} (\d+)', scrape.makefile().read())
    # The gateway has a quarter of the server's 768 MiB.
    assert round(int(limit) / 2**20) == 192


def test_the_options_work_together(bed: Bed) -> None:
    """In a second installation, because only a new data folder can be encrypted."""
    define(bed, "monitoring.coreos.com", "PodMonitor")
    create_claim(bed, "backups")
    bed.kubectl("create", "secret", "generic", "keys", f"--from-literal=keys={os.urandom(32).hex()}")
    bed.shell(f"{INSTALL.strip()},encryption.keySecret=keys,etcd.enabled=true,monitoring.podMonitor=true")
    assert [it["encrypted"] for it in bed.cli("db", "admin", "nodes", "list")] == [True] * 3
    check_etcd_port(bed)
    check_monitor(bed)
    follow(bed, "rangedb-cli put orders/1 kept")
    schedule, restore = commands("Back up")
    follow(bed, schedule)
    listing = [*bed.cli_command("db"), "admin", "backup", "list", "/backups", "--key-file", "backup.key"]
    bed.wait("a backup is complete", lambda: '"full"' in bed.attempt(*listing).stdout)
    follow(bed, restore)
    assert follow(bed, "rangedb-cli get drill/1").strip() == "kept"
    bed.remove("db")
    bed.kubectl("delete", "pvc,secret", "--all")


if __name__ == "__main__":
    run_tests(globals())
