"""The etcd port with certificates that openssl has made for an etcd."""

import contextlib
import http.client
import ssl
import subprocess
import unittest

from harness import Etcd, Etcdctl
from launcher import ENVIRONMENT, WAIT_SECONDS, Launcher, free_address, program, scratch_folder, wait_until

AUTHORITY = "basicConstraints=critical,CA:TRUE"
CLIENT = "extendedKeyUsage=clientAuth"


def issue(folder, name, issuer=None, extensions="", subject=None, days=30, key="ecparam -genkey -name prime256v1"):
    """Writes NAME.pem and NAME-key.pem. Without extensions, OpenSSL before 3.2 writes X.509 version 1."""

    def openssl(command):
        return subprocess.run(["openssl", *command.split()], cwd=folder, check=True, capture_output=True).stdout

    (folder / f"{name}-key.pem").write_bytes(openssl(key))
    (folder / "extensions").write_text(extensions)
    openssl(f"req -new -key {name}-key.pem -subj {subject or '/CN=' + name} -out request")
    signer = f"-CA {issuer}.pem -CAkey {issuer}-key.pem -CAcreateserial" if issuer else f"-signkey {name}-key.pem"
    openssl(f"x509 -req -in request {signer} -days {days} -out {name}.pem {extensions and '-extfile extensions'}")


class Certificates(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        running = contextlib.ExitStack()
        cls.addClassCleanup(running.close)
        cls.folder = folder = running.enter_context(scratch_folder())
        issue(folder, "ca", extensions=AUTHORITY, key="genrsa 2048")
        issue(folder, "server", "ca", "subjectAltName=IP:127.0.0.1")
        issue(folder, "client", "ca", CLIENT)

    def setUp(self):
        self.system, self.address = Launcher(self.folder / self._testMethodName), free_address()
        self.addCleanup(self.system.check_no_panic)
        self.addCleanup(self.system.kill)

    def flags(self, prefix="--etcd-", **files):
        files = {"cert": "server.pem", "key": "server-key.pem"} | files
        return [f"{prefix}{flag.replace('_', '-')}-file={self.folder / name}" for flag, name in files.items()]

    def etcdctl(self, client=None):
        own = [f"--cert={self.folder / client}.pem", f"--key={self.folder / client}-key.pem"] if client else []
        return Etcdctl([f"https://{self.address}"], "--cacert", self.folder / "ca.pem", *own)

    def status(self, address, path, client, version=ssl.TLSVersion.TLSv1_3, authority=None):
        """The status of a GET; None if the connection is refused."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(authority or self.folder / "ca.pem")
        context.maximum_version = version
        if client:
            context.load_cert_chain(self.folder / f"{client}.pem", self.folder / f"{client}-key.pem")
        connection = http.client.HTTPSConnection(address, timeout=WAIT_SECONDS, context=context)
        with contextlib.suppress(OSError), contextlib.closing(connection):
            connection.request("GET", path)
            return connection.getresponse().status
        return None

    def join(self, target, *names):
        (self.folder / f"{target}.pem").write_text("".join((self.folder / f"{it}.pem").read_text() for it in names))

    def issue_clients(self):
        """Returns the clients that `bundle.pem` accepts, and those that it refuses."""
        issue(self.folder, "second-ca", extensions=AUTHORITY)
        issue(self.folder, "middle", "second-ca", AUTHORITY)
        issue(self.folder, "chained", "middle", CLIENT)
        issue(self.folder, "plain", "ca", key="genrsa 2048")
        issue(self.folder, "plain-ec", "second-ca")
        issue(self.folder, "nameless", "ca", CLIENT, subject="/O=system:masters")
        issue(self.folder, "namesake", extensions=AUTHORITY, subject="/CN=second-ca")
        issue(self.folder, "other", "namesake", CLIENT)
        issue(self.folder, "plain-other", "namesake")
        issue(self.folder, "expired", "ca", CLIENT, days=-1)
        issue(self.folder, "plain-expired", "ca", days=-1)
        issue(self.folder, "for-servers", "ca", "extendedKeyUsage=serverAuth")
        issue(self.folder, "below-client", "client")
        self.join("chained", "chained", "middle")
        self.join("below-client", "below-client", "client")
        self.join("bundle", "ca", "second-ca")
        accepted = ["client", "chained", "plain", "plain-ec", "nameless", "server", "ca"]
        refused = [None, "namesake", "other", "plain-other", "expired", "plain-expired", "for-servers", "below-client"]
        return accepted, refused

    def test_the_same_clients_connect_as_to_etcd(self):
        (accepted, refused), reference = self.issue_clients(), free_address()
        dev = self.system.start_dev("--etcd-listen", self.address, *self.flags(trusted_ca="bundle.pem"))
        plain, flags = free_address(), self.flags("--", trusted_ca="bundle.pem")
        urls = f"--listen-client-urls=http://{plain},https://{reference}"
        with Etcd(self.system.folder / "etcd", urls, *flags, address=plain):
            dev.wait_for_ready_line()
            for address in (reference, self.address):
                for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
                    served = [it for it in accepted + refused if self.status(address, "/version", it, version)]
                    self.assertEqual(served, accepted, (address == reference, version))
        self.assertEqual(self.etcdctl("plain")("put", "a", "1"), "OK\n")
        self.assertIn(f"https://{self.address}", self.etcdctl("client")("member", "list"))

    def start_secure_server(self, *flags):
        self.system.use_tls(self.system.folder / "authority")
        server = self.system.start_server("--etcd-listen", self.address, *flags)
        server.wait_for_ready_line()
        wait_until("the store serves", lambda: self.status(self.address, "/health", "client") == 200)
        self.assertEqual(self.status(server.http, "/keys", None, authority=self.system.authority), 401)
        return server

    def test_a_foreign_certificate_opens_only_the_etcd_port(self):
        server = self.start_secure_server(*self.flags(trusted_ca="ca.pem"))
        self.assertEqual(self.etcdctl("client")("put", "a", "1"), "OK\n")
        self.assertIsNone(self.status(server.http, "/keys", "client", authority=self.system.authority))

    def test_tls_needs_logins_unless_the_administrator_waives_them(self):
        server = self.start_secure_server(*self.flags(), "--etcd-allow-anonymous")
        self.assertEqual(self.etcdctl()("put", "a", "1"), "OK\n")
        server.kill()
        server.command.remove("--etcd-allow-anonymous")
        server.start()
        server.wait_for_url(f"https://{self.address}/health", self.folder / "ca.pem")
        for client in (None, "client"):
            self.assertIn("user name is empty", self.etcdctl(client).refusal("get", "a"))

    def test_a_wrong_file_or_an_unguarded_address_prevents_the_start(self):
        data = self.system.folder / "data"
        ports = [f"--{flag}={free_address()}" for flag in ("peer-address", "client-address", "http-listen")]
        for address, files, message in (
            (self.address, {"trusted_ca": "absent.pem"}, "cannot read .*absent.pem"),
            (self.address, {"trusted_ca": "client.pem"}, "client.pem .* not one of an authority"),
            (self.address, {"key": "client-key.pem"}, "client-key.pem is not the key of .*server.pem"),
            ("0.0.0.0:0", {}, "can be reached from other machines"),
        ):
            command = [program("rangedb-cli"), "server", "--cluster-init", "--data-dir", data, *ports]
            command += ["--etcd-listen", address, *self.flags(**files)]
            result = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=WAIT_SECONDS)
            self.assertRegex(result.stderr, message)


if __name__ == "__main__":
    unittest.main()
