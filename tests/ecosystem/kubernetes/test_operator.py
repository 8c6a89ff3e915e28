"""The operator on real kubelets, in a pod with its own service account, and under load.

One cluster passes through all tests. It begins with the previous release (`RANGEDB_PREVIOUS_BIN_DIR`), and is upgraded
to the tested programs and then to `rangedb-next`. `RANGEDB_TEST_SEED` repeats the delays of the kills.
"""

import contextlib
import json
import os
import random
import signal
import time
from collections.abc import Iterator

import images
from api import Json
from bed import CHART, Bed, is_selected
from load import Writer
from manual import commands
from operated import RELEASE, ClaimGuard, Cluster, Killer, RestartGuard
from separate import FEW_CORES, PAGE, follow, with_few_cores

# The newest feature level of each release, and its image.
PREVIOUS, THIS, NEXT = 5, 6, 7
IMAGES = {PREVIOUS: "rangedb:0.4.0", THIS: "rangedb:0.5.0", NEXT: "rangedb:next"}
RANGES = 8


def image_values(image: str) -> str:
    return "image.repository={},image.tag={}".format(*image.split(":"))


def install(bed: Bed, values: str) -> None:
    (script,) = commands("Use the operator", PAGE)
    follow(
        bed,
        with_few_cores(script).replace(
            "operator.enabled=true", f"operator.enabled=true,commonLabels.team=shop,{values}"
        ),
    )
    assert bed.get("configmap", f"{RELEASE}-placement-members")["metadata"]["labels"]["team"] == "shop"


def split(cluster: Cluster) -> None:
    bed = cluster.bed
    cluster.admin("config", "set", "range_merge_size", "0B")

    def has_all_ranges() -> bool:
        count = len(cluster.admin("ranges", "list"))
        if count < RANGES:
            key = f"load/{2 * count - 1:02}/000100"
            bed.try_cli(RELEASE, "admin", "ranges", "split", "--at", key, "--wait")
        return count >= RANGES

    bed.wait("the keys are split", has_all_ranges)


def check_settled(cluster: Cluster) -> None:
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
def nothing_changes(cluster: Cluster) -> Iterator[None]:
    def state() -> object:
        workloads = [*cluster.bed.list("statefulsets"), *cluster.bed.list("deployments")]
        return cluster.uids("pods"), cluster.uids("pvcs"), [it["spec"] for it in workloads]

    before = state()
    yield
    assert state() == before


def check_image_is_refused(cluster: Cluster, image: str, reason: str) -> None:
    running = cluster.resource()["spec"]["image"]
    with nothing_changes(cluster):
        cluster.patch(image=image)
        message = cluster.wait("Accepted", "False")["message"]
        assert reason in message, message
        cluster.patch(image=running)
        cluster.wait("Reconciled")
    assert not cluster.bed.get("pod", f"{RELEASE}-trial")


def test_bad_input_is_refused_and_changes_nothing(cluster: Cluster) -> None:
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
        status, answer = cluster.bed.api.call("PATCH", cluster.path, {"spec": spec})
        assert status == 422 and reason in answer["message"], (spec, answer)
    small = cluster.bed.attempt("helm", "install", "small", CHART, "--set=form=small,operator.enabled=true")
    assert "the operator does not manage form=small" in small.stderr, small.stderr
    result = cluster.bed.attempt("kubectl", "scale", "rangedb", RELEASE, "--replicas=2")
    assert "fewer storage nodes" in result.stderr, result.stderr
    assert cluster.resource()["metadata"]["generation"] == generation
    check_image_is_refused(cluster, "localhost/rangedb:misspelt", "ImagePull")
    if cluster.resource()["status"]["featureLevel"] == PREVIOUS:
        check_image_is_refused(cluster, IMAGES[NEXT], "skips a release")


def test_a_pod_without_a_machine_is_reported(cluster: Cluster) -> None:
    cluster.bed.kubectl("cordon", "--selector=kubernetes.io/hostname")
    cluster.patch(storage={"replicas": 4})
    cluster.bed.wait(
        "the condition has the scheduler's reason",
        lambda: "were unschedulable" in cluster.condition("Reconciled").get("message", ""),
    )
    cluster.patch(storage={"replicas": 3})
    cluster.wait("Reconciled")
    cluster.bed.kubectl("delete", "pvc", "data-db-storage-3")
    cluster.bed.kubectl("uncordon", "--selector=kubernetes.io/hostname")


def test_the_operator_has_rights_on_its_own_objects_only(cluster: Cluster) -> None:
    account = f"--as=system:serviceaccount:{cluster.bed.namespace}:{RELEASE}-operator"

    def may(request: str) -> bool:
        answer = cluster.bed.attempt("kubectl", "auth", "can-i", account, *request.split()).stdout
        return {"yes": True, "no": False}[answer.split()[0]]

    assert may("delete pvc/data-db-storage-4") and may("delete pod/db-placement-0")
    for request in [
        *["get secret/db-authority", "list secrets", "delete pvc/data-other-storage-0", "delete pod/other-0"],
        *["create pods", "create statefulsets", "patch statefulset/other", "patch deployment/db-operator"],
        *["patch configmap/other", "patch rangedb/db", "get rangedb/other", "list nodes", "delete pv", "create roles"],
        *["list pods --namespace=default", "delete pvc/data-db-storage-4 --namespace=default"],
    ]:
        assert not may(request), request


def test_a_rolling_upgrade(cluster: Cluster) -> None:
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


def test_three_nodes_become_five_and_three_again(cluster: Cluster) -> None:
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


@contextlib.contextmanager
def one_is_replaced(cluster: Cluster, *kinds: str) -> Iterator[None]:
    before = {kind: set(cluster.listed(kind)) for kind in kinds}
    yield
    cluster.bed.wait(
        f"one of each of {before} is replaced",
        lambda: all(len(ids ^ set(cluster.listed(kind))) == 2 for kind, ids in before.items()),
    )
    check_settled(cluster)


def test_a_deleted_volume_of_a_node_and_of_a_member(cluster: Cluster) -> None:
    for claim, kind in (("data-db-storage-1", "nodes"), ("data-db-placement-0", "placement")):
        others = {name: uid for name, uid in cluster.uids("pvcs").items() if name != claim}
        with one_is_replaced(cluster, kind):
            cluster.bed.kubectl("delete", "pvc", claim, "--wait=false")
        assert others.items() < cluster.uids("pvcs").items()


def test_a_node_and_a_member_lose_their_disks_together(cluster: Cluster) -> None:
    """The member with the lowest id notices its loss in another way than the others, if they call it in time."""
    claims, (_, lowest) = cluster.uids("pvcs"), min(cluster.listed("placement").items())
    member = f"data-{lowest['address'].split('.')[0]}"
    with one_is_replaced(cluster, "nodes", "placement"):
        for claim in ("data-db-storage-2", member):
            cluster.bed.lose_volume(claim)
    assert {name for name, _ in cluster.uids("pvcs").items() - claims.items()} == {member}


def test_three_members_become_five_and_three_again(cluster: Cluster) -> None:
    with ClaimGuard(cluster) as guard:
        for count in (5, 3):
            cluster.patch(placement={"replicas": count})
            check_settled(cluster)
        cluster.bed.wait("the guard has checked both claims", lambda: len(guard.deleted) == 2)


def test_helm_changes_the_template_and_grows_the_volumes(cluster: Cluster) -> None:
    image = cluster.resource()["spec"]["image"]
    values = f"{image_values(image)},storage.volume.size=200Gi,storage.memory=3Gi"
    # After an upgrade through the resource, Helm also changes this label, and so the template of every pod.
    version = cluster.objects("pods")["db-placement-0"]["metadata"]["labels"]["app.kubernetes.io/version"]
    members = 0 if image.endswith(f":{version}") else 3
    with RestartGuard(cluster) as guard:
        cluster.bed.helm("upgrade", RELEASE, CHART, "--reuse-values", "--force-conflicts", "--set", values)
        check_settled(cluster)
    assert guard.order[members:] == [f"db-storage-{it}" for it in range(3)], guard.order
    sizes = [it["spec"]["resources"]["requests"]["storage"] for it in cluster.objects("pvcs").values()]
    assert sizes == ["10Gi"] * 3 + ["200Gi"] * 3, sizes


def test_conditions_and_events_have_the_words_of_the_doctor(cluster: Cluster) -> None:
    def reported() -> list[Json]:
        return [it for it in cluster.resource()["status"]["problems"] if it["rule"] in ("setting", "blocked_change")]

    def doctor() -> list[Json]:
        found = cluster.bed.attempt(*cluster.bed.cli_command(RELEASE), "admin", "doctor")
        return [it for it in json.loads(found.stdout)["problems"] if it["rule"] == "setting"]

    cluster.patch(replicationFactor=2)
    assert cluster.bed.wait("the setting is reported", reported)[-1:] == doctor()
    cluster.patch(replicationFactor=3)
    cluster.wait("Reconciled")
    cluster.wait("Healthy")
    cluster.bed.signal("db-storage-0", signal.SIGSTOP)
    try:
        assert "remedy: " in cluster.wait("Healthy", "False")["message"]
        cluster.bed.wait(
            "an event names the node",
            lambda: [it for it in cluster.events() if it["reason"] == "NoResponse" and "db-storage-0" in it["message"]],
        )
    finally:
        cluster.bed.signal("db-storage-0", signal.SIGCONT)
    cluster.wait("Healthy")


def check_uninstalling_keeps_the_data(cluster: Cluster) -> None:
    bed, claims, members = cluster.bed, cluster.uids("pvcs"), set(cluster.listed("placement"))
    image = cluster.resource()["spec"]["image"]
    bed.cli(RELEASE, "put", "kept", "yes")
    bed.helm("uninstall", RELEASE, "--wait")
    bed.wait("the pods are gone", lambda: not cluster.objects("pods"))
    install(bed, f"{image_values(image)},storage.volume.size=200Gi")
    check_settled(cluster)
    assert (cluster.uids("pvcs"), set(cluster.listed("placement"))) == (claims, members)
    assert bed.cli(RELEASE, "get", "kept")["value"] == "yes"


def check_the_operator_can_be_removed(cluster: Cluster) -> None:
    """As before a recovery, when the chart's hooks could not succeed."""
    bed, image, members = cluster.bed, cluster.resource()["spec"]["image"], cluster.listed("placement")
    ids = [str(json.loads(it)["id"]) for it in bed.get("configmap", f"{RELEASE}-placement-members")["data"].values()]
    bed.remove(RELEASE, claims=False)
    bed.kubectl("delete", "configmap", f"{RELEASE}-placement-members")
    values = f"{FEW_CORES},{image_values(image)},storage.volume.size=200Gi,placement.ids={{{','.join(ids)}}}"
    bed.helm("install", RELEASE, CHART, "--no-hooks", "--set", values)
    cluster.admin("doctor")
    assert set(cluster.listed("placement")) == set(members)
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
    (test_a_pod_without_a_machine_is_reported, False),
    (test_conditions_and_events_have_the_words_of_the_doctor, False),
    (test_a_rolling_upgrade, False),
    *[(test, is_killed) for is_killed in (False, True) for test in CHANGES],
    (test_helm_changes_the_template_and_grows_the_volumes, False),
    (test_a_rolling_upgrade, True),
]


def run(cluster: Cluster, seed: int) -> None:
    delays = random.Random(seed)
    named = [(f"{'killed' if is_killed else 'plain'}:{test.__name__}", test, is_killed) for test, is_killed in TESTS]
    tests = [it for it in named if is_selected(it[0])]
    assert tests or is_selected("uninstalling"), "no test has such a name"
    for number, (name, test, is_killed) in enumerate(tests):
        began, killer = time.monotonic(), Killer(cluster.bed, delays)
        with Writer(cluster.bed, RELEASE, f"load/{number:02}"), killer if is_killed else contextlib.nullcontext():
            test(cluster)
        assert not is_killed or killer.kills >= 2, killer.kills
        print(f"ok {name}, {killer.kills} kills, {time.monotonic() - began:.0f} s")
    if is_selected("uninstalling"):
        check_uninstalling_keeps_the_data(cluster)
        check_the_operator_can_be_removed(cluster)
        print("ok uninstalling keeps the data")


def main() -> None:
    assert images.OPERATOR.exists(), "set RANGEDB_TEST_OPERATOR to the operator's program"
    has_previous = images.PREVIOUS.exists()
    assert has_previous or not is_selected(""), "set RANGEDB_PREVIOUS_BIN_DIR to the programs of the previous release"
    seed = int(os.environ["RANGEDB_TEST_SEED"])
    print(f"seed {seed}")
    with Bed() as bed:
        cluster = Cluster(bed)
        try:
            if not bed.get("deployment", f"{RELEASE}-operator"):
                install(bed, image_values(IMAGES[PREVIOUS if has_previous else THIS]))
            split(cluster)
            run(cluster, seed)
            assert "forbidden" not in cluster.log()
        except AssertionError:
            events = [it for it in cluster.log().splitlines() if " started " not in it]
            print(*events[-100:], bed.attempt("kubectl", "get", "rangedb", "--output=wide").stdout, sep="\n")
            raise


if __name__ == "__main__":
    main()
