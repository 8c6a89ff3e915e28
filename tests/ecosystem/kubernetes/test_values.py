"""The chart without a cluster: `helm lint`, what values render, and refusals. Arguments are those of `unittest`."""

import json
import os
import re
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

CHART = Path(__file__).resolve().parents[3] / "deploy/helm/rangedb"
TOOLS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "rangedb/helm-4/bin"
EVERYTHING = (
    "tls.mode=cert-manager,tls.hosts={db.example,192.0.2.1},etcd.enabled=true,encryption.keySecret=keys,"
    "backup.enabled=true,backup.url=s3://b/p,backup.envSecret=s3,backup.keySecret=key,"
    "monitoring.podMonitor=true,monitoring.rules=true,monitoring.dashboards=true,monitoring.labels.release=p"
)
REFUSALS = {
    "placement.replicas=4": "an even number of members",
    "placement.replicas=0": "/placement/replicas",
    "placement.ids={4,2}": "2 ids for 3 members",
    "placement.ids={2,2,3}": "/placement/ids",
    "operator.enabled=true,placement.replicas=7": "at most 5 members",
    "operator.enabled=true,operator.finaliseImage=0.4.0": "name the whole image, such as rangedb:local",
    "storage.replicas=2": "each replica of a range needs a node of its own",
    "replicationFactor=5": "storage.replicas is 3, but replicationFactor is 5",
    "storage.replicas=5,storage.drainedTo=3": "without a drain",
    "storage.replica=5": "'replica' not allowed",
    "storage.volume.size=10GB": "/storage/volume/size",
    "gateway.memory=100Mi": "at least 256Mi",
    "storage.settings.memory_limit=9GiB": "the chart derives",
    "seLinuxLevel=high": "/seLinuxLevel",
    "tls.mode=off": "/tls/mode",
    "tls.hosts={db.example:8081}": "/tls/hosts",
    "backup.enabled=true": "either backup.url or backup.claim",
    "backup.enabled=true,backup.claim=b": "set backup.keySecret",
    "backup.enabled=true,backup.claim=b,tls.mode=none,encryption.keySecret=k": "set backup.keySecret",
    "gateway.memory=0.2Gi": "at least 256Mi",
    "storage.resources.limits.memory=1Gi": "set storage.memory",
    "storage.resources.limits.cpu=900m": "storage requests 1 of cpu, but its limit is 900m",
    "jobs.resources.requests.memory=0.5Gi": "jobs requests 0.5Gi of memory, but its limit is 256Mi",
    r"commonLabels.app\.kubernetes\.io/name=x": "commonLabels has app.kubernetes.io/name",
    r"storage.podLabels.app\.kubernetes\.io/version=x": "storage.podLabels has app.kubernetes.io/version",
    "gateway.extraEnv[0].name=RANGEDB_INSECURE": "the chart derives",
    "form=tiny": "/form",
    "form=small,operator.enabled=true": "the operator does not manage form=small",
    "image.tag=0.3.0": "needs release 0.4.0",
    "form=small,server=null": "'server'",
    "form=small,server.replicas=2": "/server/replicas",
    "form=small,replicationFactor=5": "server.replicas is 3, but",
    "form=small,server.replicas=5,server.removedTo=3": "server.removedTo is 3",
    "form=small,server.memory=256Mi": "at least 512Mi",
    "form=small,server.settings.join=a:1": "the chart derives",
    "maintenance={db-server-0}": "such as db-placement-0",
    "maintenance={db-placement-0},operator.enabled=true": "without the operator",
    "serviceAccount.annotations.role=x": "serviceAccount.create",
    "nameOverride=a.b": "set fullnameOverride",
    "backup.log=null": "missing property 'log'",
}
SERVERS = ("placement", "storage", "gateway")
GROUPS = (*SERVERS, "jobs", "operator")
SMALL = "--set=form=small,operator.enabled=false"
Json = dict[str, Any]


def helm(*arguments: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run([TOOLS / "helm", *arguments], capture_output=True, text=True)


def render(*arguments: str, release: str = "db") -> subprocess.CompletedProcess[str]:
    return helm("template", release, CHART, *arguments)


def objects(values: Json, *arguments: str) -> list[Json]:
    """All objects of a release with the operator, and the workloads within its resource."""
    return parse(render("--set-json", json.dumps(values), "--set", "operator.enabled=true", *arguments))


def parse(result: subprocess.CompletedProcess[str]) -> list[Json]:
    assert result.returncode == 0, result.stderr
    to_json = [f"{TOOLS}/kubectl", "patch", "--local", "-f-", "--type=merge", "--patch={}", r'-ojsonpath={@}{"\n"}']
    found = [json.loads(it) for it in subprocess.check_output(to_json, input=result.stdout, text=True).splitlines()]
    return found + [workload for it in found for workload in it.get("spec", {}).get("workloads", {}).values()]


def pods(found: list[Json], count: int = 8) -> list[tuple[str, str, Json]]:
    """Each pod template, after the second word of its owner's name and its group of values."""
    result = []
    for it in found:
        if template := it.get("spec", {}).get("jobTemplate", it).get("spec", {}).get("template"):
            name = it["metadata"]["name"].split("-")[1]
            result.append((name, name if name in (*GROUPS, "server") else "jobs", template))
    assert len(result) == count, result
    return result


def containers(pod: Json) -> list[Json]:
    return [*pod["spec"].get("initContainers", []), *pod["spec"]["containers"]]


class Values(unittest.TestCase):
    def test_helm_lint_passes(self) -> None:
        for values in ("tls.mode=chart", "tls.mode=none,operator.enabled=true", EVERYTHING, f"{EVERYTHING},form=small"):
            result = helm("lint", "--strict", CHART, "--set", values)
            self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_bad_values_are_refused_with_the_reason(self) -> None:
        with ThreadPoolExecutor(2) as pool:
            results = pool.map(lambda values: render("--set", values), REFUSALS)
        for (values, reason), result in zip(REFUSALS.items(), results):
            with self.subTest(values):
                self.assertEqual((result.returncode, result.stdout), (1, ""))
                self.assertIn(reason, result.stderr)
        self.assertIn("is part of host names", render(release="1.db").stderr)

    def test_the_values_describe_the_whole_schedule_of_backups(self) -> None:
        values = "backup.enabled=true,backup.claim=b,backup.unencrypted=true,backup.log=false,backup.keep="
        for tag, flags in (("0.5.0", ["--replace", "--no-log", "--keep-all", "--unencrypted"]), ("0.4.0", [])):
            result = render("--set", f"{values},image.tag={tag}", "--show-only", "templates/setup.yaml")
            arguments = [json.loads(it) for it in re.findall(r"args: (.*schedule.*)", result.stdout)]
            wanted = ["admin", "backup", "schedule", "/backups", "--full", "24h", *flags]
            self.assertEqual(arguments, [wanted], result.stderr)

    def test_a_key_without_entries_is_an_empty_one(self) -> None:
        keys = [f"storage.{it}" for it in ("settings", "nodeSelector", "tolerations", "podAnnotations")]
        keys += ["imagePullSecrets", "gateway.service.annotations", "monitoring.labels"]
        result = render("--set", ",".join(f"{it}=null" for it in keys))
        self.assertEqual((result.returncode, result.stdout), (0, render().stdout), result.stderr)

    def test_all_pods_of_a_namespace_have_one_selinux_level(self) -> None:
        def levels(*arguments: str, **options: str) -> set[str]:
            text = render("--set", "operator.enabled=true", *arguments, **options).stdout
            found = re.findall(r'seLinuxOptions: {level: "(.*)"}', text)
            self.assertIn(len(found), (0, text.count("runAsNonRoot")))
            return set(found)

        (level,) = levels()
        self.assertRegex(level, r"^s0:c\d+,c\d+$")
        self.assertEqual(levels(release="other"), {level})
        self.assertNotEqual(levels("--namespace=other"), {level})
        self.assertEqual(levels("--set-literal", "seLinuxLevel=s0:c1,c2"), {"s0:c1,c2"})
        self.assertEqual(levels("--set", "seLinuxLevel=none"), set())

    def test_settings_stay_text_and_numbers_stay_whole(self) -> None:
        settings = r'gateway.settings={"routes_max": 2000000, "log.filter": "a: \"$(POD_IP)\"\n- b"}'
        result = render("--set-json", settings, "--show-only", "templates/gateway.yaml")
        rendered = " ".join(result.stdout.split())
        self.assertIn('name: RANGEDB_ROUTES_MAX value: "2000000"', rendered, result.stderr)
        self.assertIn(r'name: RANGEDB_LOG__FILTER value: "a: \"$$(POD_IP)\"\n- b"', rendered)

    def test_every_container_gets_the_resources_of_its_group(self) -> None:
        limits = {group: {"cpu": 1.5 + number, "ephemeral-storage": "1Gi"} for number, group in enumerate(GROUPS)}
        memory = {"placement": "512Mi", "storage": "4Gi", "gateway": "1Gi", "jobs": "256Mi", "operator": "256Mi"}
        for name, group, pod in pods(objects({it: {"resources": {"limits": limits[it]}} for it in GROUPS})):
            for container in containers(pod):
                self.assertEqual(container["resources"]["limits"], limits[group] | {"memory": memory[group]}, name)
                self.assertEqual(set(container["resources"]["requests"]), {"cpu", "memory"}, name)

    def test_sizes_may_be_fractional_or_decimal(self) -> None:
        result = render(
            "--set", "placement.memory=0.5Gi,storage.memory=1.5Gi,gateway.memory=2G,storage.volume.size=1.5T"
        )
        limits = re.findall(r"RANGEDB_MEMORY_LIMIT, value: (\w+)", result.stdout)
        self.assertCountEqual(limits, ["384MiB", "1152MiB", "1430MiB"], result.stderr)
        self.assertIn("storage: 1.5T}", result.stdout)

    def test_ids_are_chosen_or_left_to_the_cluster(self) -> None:
        kept = {
            "runAsNonRoot": True,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        }
        for name, _, pod in pods(objects({"assignedIds": True})):
            self.assertEqual(pod["spec"]["securityContext"], kept, name)
        ids = {"runAsUser": 1000680000, "runAsGroup": 0, "fsGroup": 1000680000}
        own = {"runAsNonRoot": True, "readOnlyRootFilesystem": False}
        dropped = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
        values = {"podSecurityContext": ids, "containerSecurityContext": own, "seLinuxLevel": "none"}
        for name, _, pod in pods(objects(values)):
            self.assertEqual(pod["spec"]["securityContext"], kept | ids, name)
            for container in containers(pod):
                self.assertEqual(container["securityContext"], dropped | own, name)

    def test_labels_and_annotations_reach_everything_but_selectors_and_claims(self) -> None:
        values: Json = {it: {"podLabels": {"tier": it}, "podAnnotations": {"mesh": it}} for it in GROUPS}
        values |= {"commonLabels": {"team": "7", "tier": "any"}, "commonAnnotations": {"owner": "a: b"}}
        found = objects(values, "--set", f"{EVERYTHING},tls.mode=chart,serviceAccount.create=true")
        for it in found + [it["spec"]["jobTemplate"] for it in found if it["kind"] == "CronJob"]:
            metadata, spec = it["metadata"], it.get("spec", {})
            labels, annotations = metadata["labels"], metadata["annotations"]
            self.assertEqual((labels["team"], labels["tier"], annotations["owner"]), ("7", "any", "a: b"), metadata)
            is_hook = metadata.get("name") in ("db-authority", "db-setup")
            self.assertEqual("helm.sh/hook" in annotations, is_hook, metadata)
            fixed = [spec.get("selector"), spec.get("volumeClaimTemplates"), spec.get("template", {}).get("spec")]
            self.assertNotRegex(json.dumps(fixed), '"(team|tier|owner|mesh)"')
        for name, group, pod in pods(found):
            labels, annotations = pod["metadata"]["labels"], pod["metadata"]["annotations"]
            self.assertEqual((labels["team"], labels["tier"], annotations), ("7", group, {"mesh": group}), name)

    def test_pods_without_a_role_get_the_service_account(self) -> None:
        with_role = {it: f"db-{it}" for it in ("authority", "certificates", "operator")}
        for account, wanted, created in (
            ({"name": "ours"}, "ours", []),
            ({"create": True, "annotations": {"role": "s3"}}, "db", [{"role": "s3"}]),
        ):
            found = objects({"serviceAccount": account})
            accounts = [it["metadata"] for it in found if it["kind"] == "ServiceAccount"]
            self.assertEqual([it.get("annotations") for it in accounts if it["name"] == wanted], created)
            for name, _, pod in pods(found):
                self.assertEqual(pod["spec"]["serviceAccountName"], with_role.get(name, wanted))
                self.assertEqual(pod["spec"].get("serviceAccount"), None if name in with_role else wanted)
                self.assertEqual(pod["spec"].get("automountServiceAccountToken", True), name in with_role, name)

    def test_pods_with_volumes_can_have_priority(self) -> None:
        high = {it: {"priorityClassName": "high"} for it in ("placement", "storage")}
        for name, group, pod in pods(objects({"priorityClassName": "usual", **high})):
            self.assertEqual(pod["spec"]["priorityClassName"], "high" if group in high else "usual", name)

    def test_jobs_and_the_operator_use_the_machines_of_gateways_unless_they_have_their_own(self) -> None:
        def machines(pool: str) -> Json:
            terms = {"nodeSelectorTerms": [{"matchExpressions": [{"key": pool, "operator": "Exists"}]}]}
            affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}
            return {"nodeSelector": {pool: "yes"}, "tolerations": [{"key": pool}], "affinity": affinity}

        for groups in (SERVERS, GROUPS):
            for name, group, pod in pods(objects({it: machines(it) for it in groups})):
                spec = pod["spec"]
                self.assertEqual(bool(spec["affinity"].pop("podAntiAffinity", None)), group in SERVERS, name)
                wanted = machines(group if group in groups else "gateway")
                self.assertEqual({key: spec[key] for key in wanted}, wanted, name)

    def test_servers_get_further_variables_and_volumes(self) -> None:
        variable, mount = {"name": "AWS_REGION", "value": "eu-west-1"}, {"name": "tmp", "mountPath": "/var/tmp"}
        volume = {"name": "tmp", "emptyDir": {}}
        extra = {"extraEnv": [variable], "extraVolumes": [volume], "extraVolumeMounts": [mount]}
        for mode in ("chart", "none"):
            found = objects(dict.fromkeys(SERVERS, extra), "--set", f"tls.mode={mode}")
            for workload in found[-len(SERVERS) :]:
                spec = workload["spec"]["template"]["spec"]
                self.assertIn(volume, spec["volumes"])
                self.assertIn(variable, spec["containers"][0]["env"])
                mounts = spec["containers"][0]["volumeMounts"]
                self.assertEqual([it for it in mounts if it["mountPath"] == "/var/tmp"], [mount])

    def test_keys_for_s3_are_also_files_so_that_rotated_ones_arrive(self) -> None:
        for values, name in (
            ("form=separate", "db-gateway"),
            ("form=small", "db-server"),
            ("maintenance={db-storage-0}", "db-storage-0-maintenance"),
        ):
            found = parse(render("--set", f"backup.url=s3://b/p,backup.envSecret=s3,{values}"))
            workloads = [it for it in found if it["kind"] in ("Deployment", "StatefulSet", "Pod")]
            (spec,) = [it["spec"].get("template", it)["spec"] for it in workloads if it["metadata"]["name"] == name]
            (container,) = spec["containers"]
            self.assertEqual(container["envFrom"], [{"secretRef": {"name": "s3"}}])
            (folder,) = [it["value"] for it in container["env"] if it["name"] == "AWS_KEYS_DIR"]
            (volume,) = [it["name"] for it in container["volumeMounts"] if it["mountPath"] == folder]
            self.assertEqual([it["secret"]["secretName"] for it in spec["volumes"] if it["name"] == volume], ["s3"])

    def test_jobs_need_no_second_image_and_no_claim(self) -> None:
        for name, group, pod in pods(objects({})) + pods(objects({}, SMALL), 5):
            if group == "jobs":
                self.assertEqual({it["image"] for it in containers(pod)}, {"rangedb:local"}, name)
                self.assertNotRegex(json.dumps(pod), "persistentVolumeClaim|podAffinity")

    def test_scaling_the_small_form_changes_no_pod(self) -> None:
        three, five = (
            pods(objects({"server": {"replicas": it, "nodeSelector": {"a": "b"}}}, SMALL), 5) for it in (3, 5)
        )
        self.assertEqual(three, five)
        self.assertEqual([pod["spec"]["nodeSelector"] for _, _, pod in three], [{"a": "b"}] * 5)

    def test_cert_manager_certifies_all_parts_of_a_server(self) -> None:
        found = objects({}, SMALL, f"--set={EVERYTHING}")
        (spec,) = [it["spec"] for it in found if (it["kind"], it["metadata"]["name"]) == ("Certificate", "db-server")]
        self.assertEqual(spec["uris"], [f"rangedb://db/{it}" for it in ("placement", "storage-node", "gateway")])
        self.assertLess({"*.db-server.default.svc.cluster.local", "db-gateway", "db.example"}, set(spec["dnsNames"]))
        self.assertEqual(set(re.findall(r"db-\w+-tls", json.dumps(found))), {"db-server-tls", "db-admin-tls"})

    def test_the_record_of_a_recovered_folder_outlives_the_release(self) -> None:
        found = objects({"placement": {"folder": "recovered"}})
        (record,) = [it for it in found if it["metadata"]["name"] == "db-placement-folder"]
        self.assertEqual(record["metadata"]["annotations"], {"helm.sh/resource-policy": "keep"})
        self.assertEqual(record["data"], {"folder": "recovered"})

    def test_maintenance_stops_one_kind_and_waits_for_no_gateway(self) -> None:
        found = objects({"maintenance": ["db-placement-1"]}, "--set=operator.enabled=false")
        named = {(it["kind"], it["metadata"]["name"]): it.get("spec", {}) for it in found}
        self.assertEqual([named["StatefulSet", it]["replicas"] for it in ("db-placement", "db-storage")], [0, 3])
        volume = named["Pod", "db-placement-1-maintenance"]["volumes"][0]
        self.assertEqual(volume["persistentVolumeClaim"], {"claimName": "data-db-placement-1"})
        self.assertNotIn(("Job", "db-setup"), named)


class UsesOfHelm(unittest.TestCase):
    """What the users of Helm do with any chart."""

    def parent(self, *names: str) -> Path:
        """A chart that depends on ours once under each name."""
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        ours = {"name": "rangedb", "version": "*", "repository": CHART.as_uri()}
        dependencies = [ours | {"alias": it, "condition": f"{it}.enabled"} for it in names]
        chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
        values = {"global": {"team": "a"}} | {it: {"enabled": True} for it in names}
        (folder / "Chart.yaml").write_text(json.dumps(chart))
        (folder / "values.yaml").write_text(json.dumps(values))
        (folder / "templates").mkdir()
        result = helm("dependency", "update", "--skip-refresh", folder)
        self.assertEqual(result.returncode, 0, result.stderr)
        return folder

    def test_a_condition_switches_the_dependency_and_an_alias_renames_no_object(self) -> None:
        def without_owners(result: subprocess.CompletedProcess[str]) -> list[str]:
            return [re.sub(r'"rangedb/owner": "[^"]*"', "", json.dumps(it)) for it in parse(result)]

        for name in ("rangedb", "orders"):
            parent = self.parent(name)
            linted = helm("lint", "--strict", "--with-subcharts", parent)
            self.assertEqual(linted.returncode, 0, linted.stdout + linted.stderr)
            values = {"monitoring": {"rules": True, "dashboards": True}}
            found = without_owners(helm("template", "db", parent, "--set-json", json.dumps({name: values})))
            self.assertCountEqual(found, without_owners(render("--set-json", json.dumps(values))))
            off = helm("template", "db", parent, "--set", f"{name}.enabled=false")
            self.assertEqual((off.returncode, off.stdout.strip()), (0, ""), off.stderr)

    def test_two_clusters_of_one_release_need_two_names_and_then_share_nothing(self) -> None:
        parent = self.parent("orders", "cache")
        self.assertIn("two clusters with the name shop: set nameOverride", helm("template", "shop", parent).stderr)
        found = parse(helm("template", "shop", parent, "--set", "cache.nameOverride=cache"))
        self.assertEqual(len({(it["kind"], it["metadata"]["name"]) for it in found}), 2 * len(parse(render())))
        selectors = [json.dumps(it["spec"]["selector"]) for it in found if it["kind"] == "Service"]
        self.assertEqual(len(set(selectors)), 6)

    def test_an_overridden_name_replaces_that_of_the_release_everywhere(self) -> None:
        for values in ("operator.enabled=true", "serviceAccount.create=true", f"{EVERYTHING},form=small"):
            wanted = render("--set", values, release="shop-db").stdout.replace('"shop-db/rangedb"', '"shop/rangedb"')
            for override in ("nameOverride=db", "fullnameOverride=shop-db,nameOverride=other"):
                result = render("--set", f"{values},{override}", release="shop")
                self.assertEqual((result.returncode, result.stdout), (0, wanted), result.stderr)
        self.assertEqual(render("--set", "fullnameOverride=db", release="1.db").returncode, 0)

    def test_long_release_names_are_shortened_and_stay_distinct(self) -> None:
        # A CronJob and a StatefulSet add eleven characters to their names.
        lengths_max, services = {"CronJob": 52, "StatefulSet": 52}, set()
        for release in ("a" * 36, "a" * 52 + "b", "a" * 52 + "c", "a" * 26 + "-" + "a" * 26):
            for it in parse(render(release=release)):
                self.assertLessEqual(len(it["metadata"]["name"]), lengths_max.get(it["kind"], 63))
                services |= {it["metadata"]["name"]} if it["kind"] == "Service" else set()
        self.assertEqual(len(services), 12)
        self.assertIn("a" * 36 + "-storage", services)

    def test_numbers_and_booleans_of_set_become_text_where_kubernetes_needs_it(self) -> None:
        values = (
            "image.tag=20260101,commonLabels.team=7,commonAnnotations.paid=true,gateway.service.annotations.idle=3600,"
            "gateway.podAnnotations.scrape=true,gateway.podLabels.old=false,gateway.nodeSelector.ssd=true,"
            "gateway.extraEnv[0].name=LIMIT,gateway.extraEnv[0].value=10000000"
        )
        self.assertEqual(parse(render("--set", values)), parse(render("--set-string", values)))
        # The numbers of a file are floats.
        result = render("--set-json", '{"image": {"tag": 20260101}}')
        self.assertIn('image: "rangedb:20260101"', result.stdout, result.stderr)

    def test_null_for_an_empty_default_or_an_entry_changes_nothing(self) -> None:
        keys = (
            "priorityClassName tls.hosts tls.issuerRef placement.ids storage.drainedTo storage.volume.storageClass "
            "encryption.keySecret etcd.enabled backup.enabled backup.url monitoring.rules operator.finaliseImage "
            "operator.paused operator.allowDowntime storage.settings.locality storage.nodeSelector.a "
            "jobs.affinity.podAffinity gateway.podLabels.a gateway.podAnnotations.a gateway.service.annotations.a "
            "gateway.resources.limits"
        )
        nulls = ",".join(f"{it}=null" for it in keys.split())
        self.assertEqual(objects({}, "--set", nulls), objects({}))
        self.assertEqual(parse(render("--set", f"{nulls},operator.enabled=null")), parse(render()))

    def test_null_removes_a_default(self) -> None:
        keys = ("image.tag", "gateway.cpu", "jobs.resources.limits.memory", "podSecurityContext.fsGroup", "backup.keep")
        backup = {"backup": {"enabled": True, "claim": "b", "keySecret": "k"}}
        found = objects(backup, "--set", ",".join(f"{it}=null" for it in keys))
        named = {name: pod for name, _, pod in pods(found)}
        (gateway,), job = containers(named["gateway"]), containers(named["setup"])[1]
        self.assertRegex(gateway["image"], r"^rangedb:\d+\.\d+\.\d+$")
        self.assertEqual((gateway["resources"]["requests"], job["resources"]["limits"]), ({"memory": "1Gi"}, {}))
        self.assertNotIn("fsGroup", named["gateway"]["spec"]["securityContext"])
        self.assertIn("--keep-all", job["args"])


if __name__ == "__main__":
    unittest.main()
