"""The chart without a cluster: `helm lint`, and the refusal of bad values. Arguments are those of `unittest`."""

import re
import subprocess
import unittest
from concurrent.futures import ThreadPoolExecutor

from bed import CHART, TOOLS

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
}


def helm(*arguments):
    return subprocess.run([TOOLS / "helm", *arguments], capture_output=True, text=True)


def render(*arguments, release="db"):
    return helm("template", release, CHART, *arguments)


class Values(unittest.TestCase):
    def test_helm_lint_passes(self):
        for values in ("tls.mode=chart", "tls.mode=none,operator.enabled=true", EVERYTHING):
            result = helm("lint", "--strict", CHART, "--set", values)
            self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_bad_values_are_refused_with_the_reason(self):
        with ThreadPoolExecutor(2) as pool:
            results = pool.map(lambda values: render("--set", values), REFUSALS)
        for (values, reason), result in zip(REFUSALS.items(), results):
            with self.subTest(values):
                self.assertEqual((result.returncode, result.stdout), (1, ""))
                self.assertIn(reason, result.stderr)
        self.assertIn("is part of host names", render(release="1.db").stderr)

    def test_a_key_without_entries_is_an_empty_one(self):
        keys = [f"storage.{it}" for it in ("settings", "nodeSelector", "tolerations", "podAnnotations")]
        keys += ["imagePullSecrets", "gateway.service.annotations", "monitoring.labels"]
        result = render("--set", ",".join(f"{it}=null" for it in keys))
        self.assertEqual((result.returncode, result.stdout), (0, render().stdout), result.stderr)

    def test_all_pods_of_a_namespace_have_one_selinux_level(self):
        def levels(*arguments, **options):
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

    def test_settings_stay_text_and_numbers_stay_whole(self):
        settings = r'gateway.settings={"routes_max": 2000000, "log.filter": "a: \"$(POD_IP)\"\n- b"}'
        result = render("--set-json", settings, "--show-only", "templates/gateway.yaml")
        rendered = " ".join(result.stdout.split())
        self.assertIn('name: RANGEDB_ROUTES_MAX value: "2000000"', rendered, result.stderr)
        self.assertIn(r'name: RANGEDB_LOG__FILTER value: "a: \"$$(POD_IP)\"\n- b"', rendered)


if __name__ == "__main__":
    unittest.main()
