"""No store gets the keys of one that required a login and is open, unless the administrator says so."""

import subprocess
import unittest

from harness import STORE, Cluster, Dev, Etcd, Etcdctl, RangeDb
from launcher import ENVIRONMENT, WAIT_SECONDS, free_address, program, wait_until
from test_certificates import AUTHORITY, CLIENT, issue
from test_users import WithFolder, client, enable

SECRET = "a\nsecret\n"


def run_cli(system, *arguments):
    """For the messages of a command, which may also fail."""
    command = [str(it) for it in (program("rangedb-cli"), "--endpoints", system.native[0], *arguments)]
    return subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=WAIT_SECONDS)


class WithSecret(WithFolder):
    def start_with_secret(self, system):
        self.enter(system).etcdctl("put", "a", "secret")
        enable(system.etcdctl, "pw")
        return system

    def assert_closed(self, system):
        self.assertIn("user name is empty", system.etcdctl.refusal("get", "a"))
        self.assertIn("user name is empty", system.etcdctl.refusal("user", "add", "root:own"))
        self.assertTrue(system.cli("admin", "etcd", "list")[0]["closed"])

    def assert_open(self, system):
        wait_until("the store is open", lambda: system.etcdctl.run("get", "a").stdout == SECRET)

    def moment(self, system):
        return system.cli("put", "native", "")["version"]


class Removal(WithSecret):
    def test_the_undoing_of_a_removal_admits_no_certificate(self):
        issue(self.folder, "ca", extensions=AUTHORITY)
        issue(self.folder, "server", "ca", "subjectAltName=IP:127.0.0.1")
        issue(self.folder, "stranger", "ca", CLIENT)
        files = {"cert": "server", "key": "server-key", "trusted-ca": "ca"}
        system, address = RangeDb(self.folder / "rangedb"), free_address()
        self.addCleanup(system.kill)
        system.use_tls(self.folder / "authority")
        flags = [f"--etcd-{flag}-file={self.folder / name}.pem" for flag, name in files.items()]
        system.add_server(server := system.start_server("--etcd-listen", address, *flags), address)
        key = system.first_admin_key(server).strip()
        system.cli_environment = {"RANGEDB_CERTS_DIR": str(system.authority.parent), "RANGEDB_API_KEY": key}
        server.wait_for_ready_line()
        tls = [f"--{it}={self.folder / name}.pem" for it, name in (("cacert", "ca"), ("cert", "stranger"))]
        tls.append(f"--key={self.folder}/stranger-key.pem")
        stranger, admin, root = (
            Etcdctl(system.endpoints, *tls, *user) for user in ([], [f"--user=key:{key}"], ["--user=root:new"])
        )
        stranger("put", "a", "secret")
        enable(stranger, "pw")
        moment = self.moment(system)

        system.cli("admin", "etcd", "remove", "--yes", STORE)
        system.cli("admin", "etcd", "create", STORE)
        message = system.cli("admin", "rewind", "--yes", STORE, "--to", moment)["message"]
        for command in (["get", "a"], ["user", "add", "root:own"], ["auth", "disable"]):
            self.assertIn("permission denied", stranger.refusal(*command))
        self.assertIn("is closed", message)
        enable(admin, "new")
        self.assertEqual(root("get", "a"), SECRET)
        store = system.cli("admin", "etcd", "list")[0]
        self.assertEqual((store["requires_login"], store["closed"]), (True, False))


class Creation(WithSecret):
    def start_closed(self, folder):
        """Without `--certs-dir`, a store that requires a login can be removed only while it is closed."""
        dev, file = self.start_with_secret(Dev(folder)), self.folder / "snapshot"
        root = client(dev, "root:pw")
        root("snapshot", "save", file)
        root("auth", "disable")
        dev.cli("admin", "etcd", "remove", STORE, "--yes")
        dev.cli("admin", "etcd", "import", STORE, "--from-snapshot", file)
        return dev

    def test_a_store_that_a_restart_creates_again_is_closed_until_it_is_opened(self):
        dev = self.start_closed(self.folder)
        moment = self.moment(dev)
        dev.cli("admin", "etcd", "remove", "--yes", STORE)
        dev.servers[0].kill()
        dev.restart_server(0)
        dev.cli("admin", "rewind", "--yes", STORE, "--to", moment)
        self.assert_closed(dev)
        self.assertIn("--open", dev.servers[0].log.read_text())
        self.assertIn("--open", run_cli(dev, "admin", "etcd", "create", STORE, "--retention", "1h").stderr)
        self.assert_closed(dev)
        dev.cli("admin", "etcd", "create", STORE, "--open")
        self.assert_open(dev)
        enable(dev.etcdctl, "new")
        self.assertIn("auth disable", run_cli(dev, "admin", "etcd", "create", STORE, "--open").stderr)
        self.assertIn("user name is empty", dev.etcdctl.refusal("get", "a"))

    def test_records_that_were_copied_as_plain_keys_make_a_closed_store(self):
        source, url = self.start_closed(self.folder / "source"), f"file://{self.folder}/backup"
        moment = self.moment(source)
        source.cli("admin", "etcd", "remove", "--yes", STORE)
        source.cli("admin", "rewind", "--yes", STORE, "--to", moment)
        source.cli("admin", "backup", "create", url, "--wait")
        target = self.enter(Dev(self.folder / "target"))
        target.cli("admin", "etcd", "remove", "--yes", STORE)
        target.cli("admin", "backup", "restore", url, "--prefix", STORE)
        for system in (source, target):
            system.cli("admin", "etcd", "create", STORE)
            self.assert_closed(system)
        target.cli("admin", "etcd", "create", STORE, "--open")
        self.assert_open(target)

    def test_a_restore_without_users_is_closed_without_the_certificates_of_a_cluster(self):
        source, url = self.start_with_secret(Dev(self.folder / "source")), f"file://{self.folder}/backup"
        source.cli("admin", "backup", "create", url, "--unencrypted")
        target = self.enter(Dev(self.folder / "target"))
        target.cli("admin", "etcd", "remove", "--yes", STORE)
        message = target.cli("admin", "backup", "restore", url, "--prefix", STORE)["message"]
        self.assert_closed(target)
        self.assertIn("is closed", message)

    def test_a_recovery_of_placement_from_a_backup_without_users_is_closed(self):
        cluster = self.start_with_secret(Cluster(self.folder, nodes=1, gateways=1))
        url, file, address = f"file://{self.folder}/backup", self.folder / "metadata", cluster.placement.address
        cluster.cli("admin", "backup", "create", url, "--unencrypted")
        cluster.cli("admin", "backup", "metadata", url, file)
        for process in (cluster.placement, cluster.servers[0]):
            process.kill()
        recovery = ["--placement-from", file, "--data-dir", self.folder / "recovered", "--advertise", address]
        cluster.cli("admin", "recover", "apply", *recovery)
        cluster.start_placement("recovered", "--id", 2, "--advertise", address, address=address)
        cluster.restart_server(0)
        self.assert_closed(cluster)


class Imports(WithSecret):
    def setUp(self):
        super().setUp()
        self.dev, self.file = self.enter(Dev(self.folder / "dev")), self.folder / "snapshot"

    def copy(self, *flags, stdin=""):
        self.dev.cli("admin", "etcd", "remove", "--yes", STORE)
        self.dev.cli("admin", "etcd", "import", STORE, *flags, stdin=stdin)

    def test_a_running_etcd_with_logins(self):
        etcd = self.start_with_secret(Etcd(self.folder / "etcd", "--bcrypt-cost=4"))
        flags = ["--from", etcd.endpoints[0], "--finish", "--from-user", "root"]
        self.copy(*flags, stdin="pw\n")
        self.assert_closed(self.dev)
        self.copy(*flags, "--open", stdin="pw\n")
        self.assert_open(self.dev)

    def test_the_snapshot_of_an_etcd_or_a_store_with_logins(self):
        for source in (Etcd(self.folder / "etcd", "--bcrypt-cost=4"), Dev(self.folder / "source")):
            root = client(self.start_with_secret(source), "root:pw")
            root("snapshot", "save", self.file)
            self.copy("--from-snapshot", self.file)
            self.assert_closed(self.dev)
            self.dev.cli("admin", "etcd", "create", STORE, "--open")
            root("auth", "disable")
            source.etcdctl("snapshot", "save", self.file)
            self.copy("--from-snapshot", self.file)
            self.assert_open(self.dev)


if __name__ == "__main__":
    unittest.main()
