"""The operator on a real control plane, in a pod with its own service account, and under load.

One cluster passes through all tests. It begins with the previous release (`RANGEDB_PREVIOUS_BIN_DIR`), and is upgraded
to the tested programs and then to `rangedb-next`. `RANGEDB_TEST_SEED` repeats the delays of the kills.
"""

import argparse
import contextlib
import json
import os
import random
import signal
import time
from pathlib import Path

from bed import CHART, Bed
from launcher import program, scratch_folder
from load import Writer
from operated import OPERATOR_IMAGE, RELEASE, ClaimGuard, Cluster, Killer, RestartGuard

# The newest feature level of each release, and its image.
PREVIOUS, THIS, NEXT = 4, 5, 6
IMAGES = {PREVIOUS: "rangedb:previous", THIS: "rangedb:local", NEXT: "rangedb:next"}
RANGES = 8


def install(bed, image):
    bed.kubectl("apply", "--filename", CHART.parents[1] / "operator/crd.yaml")
    bed.kubectl("wait", "--for=condition=Established", "crd/rangedbclusters.rangedb.io")
    values = f"operator.enabled=true,image.tag={image.partition(':')[2]}"
    bed.helm("install", RELEASE, CHART, "--wait", "--timeout", "9m", "--set", values)
    cluster = Cluster(bed)
    cluster.wait("Reconciled")
    cluster.admin("config", "set", "range_merge_size", "0B")

    def has_all_ranges():
        count = len(cluster.admin("ranges", "list"))
        if count < RANGES:
            key = f"load/{2 * count - 1:02}/000100"
            bed.cli(RELEASE, "admin", "ranges", "split", "--at", key, "--wait", check=False)
        return count >= RANGES

    bed.wait("the keys are split", has_all_ranges)
    return cluster


def check_settled(cluster):
    """The database, the pods and the claims are as the resource says, and all replicas are equal."""
    cluster.wait("Reconciled")
    spec = cluster.resource()["spec"]
    pods = {f"{RELEASE}-{kind}-{it}" for kind in ("placement", "storage") for it in range(spec[kind]["replicas"])}
    assert set(cluster.objects("pods")) == pods
    cluster.bed.wait("no claim is left", lambda: set(cluster.objects("pvcs")) == {f"data-{it}" for it in pods})
    nodes, members = cluster.listed("nodes").values(), cluster.listed("placement").values()
    assert sorted(it["address"].split(".")[0] for it in (*nodes, *members)) == sorted(pods)
    assert {it["state"] for it in nodes} == {"up"} and {it["role"] for it in members} == {"leader", "follower"}
    cluster.admin("ranges", "verify", "--all")


@contextlib.contextmanager
def nothing_changes(cluster):
    def state():
        workloads = [*cluster.bed.get("statefulsets"), *cluster.bed.get("deployments")]
        return cluster.uids("pods"), cluster.uids("pvcs"), [it["spec"] for it in workloads]

    before = state()
    yield
    assert state() == before


def check_image_is_refused(cluster, image, reason):
    running = cluster.resource()["spec"]["image"]
    with nothing_changes(cluster):
        cluster.patch(image=image)
        message = cluster.wait("Accepted", "False")["message"]
        assert reason in message, message
        cluster.patch(image=running)
        cluster.wait("Reconciled")
    assert not cluster.bed.get("pod", f"{RELEASE}-trial")


def test_bad_input_is_refused_and_changes_nothing(cluster):
    generation = cluster.resource()["metadata"]["generation"]
    for spec, reason in [
        ({"placement": {"replicas": 4}}, "an even number of members"),
        ({"storage": {"replicas": 2}}, "fewer storage nodes than replicationFactor"),
        ({"replicationFactor": 5}, "fewer storage nodes than replicationFactor"),
        ({"storage": {"volumeSize": "102399Mi"}}, "a volume cannot shrink"),
        ({"placement": {"volumeSize": "10G"}}, "a volume cannot shrink"),
        ({"storage": {"volumeSize": "lots"}}, "spec.storage.volumeSize"),
        ({"workloads": {"gateway": {"spec": None}}}, "spec.workloads.gateway.spec"),
    ]:
        result = cluster.patch(check=False, **spec)
        assert result.returncode != 0 and reason in result.stderr, (spec, result.stderr)
    result = cluster.bed.kubectl("scale", "rangedb", RELEASE, "--replicas=2", check=False)
    assert "fewer storage nodes" in result.stderr, result.stderr
    assert cluster.resource()["metadata"]["generation"] == generation
    check_image_is_refused(cluster, "rangedb:misspelt", "ErrImagePull")
    if cluster.resource()["status"]["featureLevel"] == PREVIOUS:
        check_image_is_refused(cluster, IMAGES[NEXT], "skips a release")


def test_the_operator_has_rights_on_its_own_objects_only(cluster):
    account = f"--as=system:serviceaccount:{cluster.bed.namespace}:{RELEASE}-operator"

    def may(request):
        answer = cluster.bed.kubectl("auth", "can-i", account, *request.split(), check=False).stdout
        return {"yes": True, "no": False}[answer.split()[0]]

    assert may("delete pvc/data-db-storage-4") and may("delete pod/db-placement-0")
    for request in [
        *["get secret/db-authority", "list secrets", "delete pvc/data-other-storage-0", "delete pod/other-0"],
        *["create pods", "create statefulsets", "patch statefulset/other", "patch deployment/db-operator"],
        *["patch configmap/other", "patch rangedb/db", "get rangedb/other", "list nodes", "delete pv", "create roles"],
        *["list pods --namespace=default", "delete pvc/data-db-storage-4 --namespace=default"],
    ]:
        assert not may(request), request


def test_a_rolling_upgrade(cluster):
    level = cluster.resource()["status"]["featureLevel"]
    image, claims = IMAGES[level + 1], cluster.uids("pvcs")
    with RestartGuard(cluster) as guard:
        cluster.patch(image=image)
        assert cluster.wait("Reconciled")["reason"] == "NotFinalised"
    assert [it.split("-")[1] for it in guard.order] == ["placement"] * 3 + ["storage"] * 3, guard.order
    status = cluster.admin("upgrade", "status")
    assert status["active_level"] == level and {it["level_max"] for it in status["processes"]} == {level + 1}, status
    cluster.patch(finaliseImage=image)
    assert cluster.wait("Reconciled")["reason"] == "Done"
    assert cluster.admin("upgrade", "status")["active_level"] == level + 1
    assert cluster.uids("pvcs") == claims
    check_image_is_refused(cluster, IMAGES[level], f"feature level {level + 1} is needed")


def test_three_nodes_become_five_and_three_again(cluster):
    pods, first = cluster.uids("pods"), set(cluster.listed("nodes"))
    with ClaimGuard(cluster) as guard:
        cluster.bed.kubectl("scale", "rangedb", RELEASE, "--replicas=5")
        check_settled(cluster)
        cluster.bed.wait(
            "the new nodes have replicas", lambda: all(it["replicas"] for it in cluster.listed("nodes").values())
        )
        cluster.patch(storage={"replicas": 3})
        check_settled(cluster)
        cluster.bed.wait("the guard has checked both claims", lambda: len(guard.deleted) == 2)
    assert cluster.uids("pods") == pods and set(cluster.listed("nodes")) == first


def check_replaced(cluster, lose, kinds):
    before = {kind: set(cluster.listed(kind)) for kind in kinds}
    lose()
    for kind, ids in before.items():
        cluster.bed.wait(
            f"one of {kind} {ids} is replaced", lambda kind=kind, ids=ids: len(ids ^ set(cluster.listed(kind))) == 2
        )
    check_settled(cluster)


def test_a_deleted_volume_of_a_node_and_of_a_member(cluster):
    for claim, kind in (("data-db-storage-1", "nodes"), ("data-db-placement-0", "placement")):
        others = {name: uid for name, uid in cluster.uids("pvcs").items() if name != claim}
        check_replaced(cluster, lambda claim=claim: cluster.bed.kubectl("delete", "pvc", claim, "--wait=false"), [kind])
        assert others.items() < cluster.uids("pvcs").items()


def test_a_node_and_a_member_lose_their_disks_together(cluster):
    def lose():
        for claim in ("data-db-storage-2", "data-db-placement-2"):
            cluster.bed.lose_volume(claim)

    claims = cluster.uids("pvcs")
    check_replaced(cluster, lose, ["nodes", "placement"])
    assert {name for name, _ in cluster.uids("pvcs").items() - claims.items()} == {"data-db-placement-2"}


def test_three_members_become_five_and_three_again(cluster):
    with ClaimGuard(cluster) as guard:
        for count in (5, 3):
            cluster.patch(placement={"replicas": count})
            check_settled(cluster)
        cluster.bed.wait("the guard has checked both claims", lambda: len(guard.deleted) == 2)


def test_helm_changes_the_template_and_grows_the_volumes(cluster):
    image = cluster.resource()["spec"]["image"]
    values = f"image.tag={image.partition(':')[2]},storage.volume.size=200Gi,storage.memory=3Gi"
    with RestartGuard(cluster) as guard:
        cluster.bed.helm("upgrade", RELEASE, CHART, "--reuse-values", "--force-conflicts", "--set", values)
        check_settled(cluster)
    assert guard.order == [f"db-storage-{it}" for it in range(3)]
    sizes = [it["spec"]["resources"]["requests"]["storage"] for it in cluster.objects("pvcs").values()]
    assert sizes == ["10Gi"] * 3 + ["200Gi"] * 3, sizes


def test_conditions_and_events_have_the_words_of_the_doctor(cluster):
    def reported():
        return [it for it in cluster.resource()["status"]["problems"] if it["rule"] in ("setting", "blocked_change")]

    def doctor():
        found = cluster.bed.run([*cluster.bed.cli_command(RELEASE), "admin", "doctor"], check=False)
        return [it for it in json.loads(found.stdout)["problems"] if it["rule"] == "setting"]

    cluster.patch(replicationFactor=2)
    assert cluster.bed.wait("the setting is reported", reported)[-1:] == doctor()
    cluster.patch(replicationFactor=3)
    cluster.wait("Reconciled")
    cluster.wait("Healthy")
    frozen = cluster.bed.kubelet.find(cluster.bed.namespace, "db-storage-0")
    frozen.signal(signal.SIGSTOP)
    try:
        assert "remedy: " in cluster.wait("Healthy", "False")["message"]
        cluster.bed.wait(
            "an event names the node",
            lambda: [it for it in cluster.events() if it["reason"] == "NoResponse" and "db-storage-0" in it["message"]],
        )
    finally:
        frozen.signal(signal.SIGCONT)
    cluster.wait("Healthy")


def check_uninstalling_keeps_the_data(cluster):
    bed, claims, members = cluster.bed, cluster.uids("pvcs"), set(cluster.listed("placement"))
    tag = cluster.resource()["spec"]["image"].partition(":")[2]
    bed.cli(RELEASE, "put", "kept", "yes")
    bed.helm("uninstall", RELEASE, "--wait")
    bed.wait("the pods are gone", lambda: not cluster.objects("pods"))
    values = f"operator.enabled=true,image.tag={tag},storage.volume.size=200Gi"
    bed.helm("install", RELEASE, CHART, "--wait", "--timeout", "9m", "--set", values)
    check_settled(cluster)
    assert (cluster.uids("pvcs"), set(cluster.listed("placement"))) == (claims, members)
    assert bed.cli(RELEASE, "get", "kept")["value"] == "yes"


CHANGES = [
    test_three_nodes_become_five_and_three_again,
    test_a_deleted_volume_of_a_node_and_of_a_member,
    test_a_node_and_a_member_lose_their_disks_together,
    test_three_members_become_five_and_three_again,
]
# Each test, and whether the operator is killed during it.
TESTS = [
    (test_bad_input_is_refused_and_changes_nothing, False),
    (test_the_operator_has_rights_on_its_own_objects_only, False),
    (test_conditions_and_events_have_the_words_of_the_doctor, False),
    (test_a_rolling_upgrade, False),
    *[(test, is_killed) for is_killed in (False, True) for test in CHANGES],
    (test_helm_changes_the_template_and_grows_the_volumes, False),
    (test_a_rolling_upgrade, True),
]


def next_release(folder, source):
    """The image of `rangedb-next`, whose first argument names the program."""
    files = {"/bin/sh": "/bin/sh", "/usr/bin/rangedb-next": source, "/usr/bin/rangedb-cli": program("rangedb-cli")}
    for name in ("rangedb-placement", "rangedb-storage-node", "rangedb-gateway"):
        files[f"/usr/bin/{name}"] = script = folder / name
        script.write_text(f'#!/bin/sh\nexec rangedb-next {name} "$@"\n')
        script.chmod(0o755)
    return files


def run(cluster, tests, seed):
    delays = random.Random(seed)
    for number, (name, test, is_killed) in enumerate(tests):
        began = time.monotonic()
        with Writer(cluster.bed, RELEASE, f"load/{number:02}"), contextlib.ExitStack() as stack:
            killer = is_killed and stack.enter_context(Killer(cluster, delays))
            test(cluster)
        assert not killer or killer.kills >= 2, killer.kills
        print(f"ok {name}, {killer and killer.kills:d} kills, {time.monotonic() - began:.0f} s")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--operator", type=Path, required=True, help="the program")
    parser.add_argument("--next", type=Path, default=program("rangedb-next"), help="the program")
    parser.add_argument("names", nargs="*", help="parts of the names of tests; default: all")
    options = parser.parse_args()
    named = [(f"{'killed' if is_killed else 'plain'}:{test.__name__}", test, is_killed) for test, is_killed in TESTS]
    tests = [it for it in named if any(part in it[0] for part in options.names or [""])]
    seed = int(os.environ.get("RANGEDB_TEST_SEED", random.randrange(1 << 32)))
    print(f"seed {seed}")
    previous = os.environ.get("RANGEDB_PREVIOUS_BIN_DIR")
    assert previous or options.names, "set RANGEDB_PREVIOUS_BIN_DIR to the programs of the previous release"
    with scratch_folder() as folder:
        images = {
            OPERATOR_IMAGE: [options.operator],
            IMAGES[PREVIOUS]: previous,
            IMAGES[NEXT]: next_release(folder, options.next),
        }
        with Bed(folder, images) as bed:
            try:
                cluster = install(bed, IMAGES[PREVIOUS if previous else THIS])
                run(cluster, tests, seed)
                if any(part in "uninstalling" for part in options.names or [""]):
                    check_uninstalling_keeps_the_data(cluster)
                    print("ok uninstalling keeps the data")
                assert "forbidden" not in cluster.log()
            finally:
                events = [it for it in Cluster(bed).log().splitlines() if " started " not in it]
                print(*events[-300:], bed.kubectl("get", "rangedb", "--output=wide", check=False).stdout, sep="\n")


if __name__ == "__main__":
    main()
