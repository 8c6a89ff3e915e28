"""The etcd port with certificates that openssl has made for an etcd."""

import contextlib
import http.client
import shutil
import ssl
import subprocess
import unittest

from harness import Etcd, Etcdctl
from launcher import ENVIRONMENT, WAIT_SECONDS, Launcher, free_address, program, scratch_folder, wait_until

AUTHORITY = "basicConstraints=critical,CA:TRUE"
CLIENT = "extendedKeyUsage=clientAuth"
ANY_USE = "extendedKeyUsage=anyExtendedKeyUsage"
SERVER = "extendedKeyUsage=serverAuth"
EC_KEY = "ecparam -genkey -name prime256v1"


def issue(folder, name, issuer=None, extensions="", subject=None, days=30, key=EC_KEY, strings="utf8only"):
    """Writes NAME.pem and NAME-key.pem. Without extensions, OpenSSL before 3.2 writes X.509 version 1."""

    def openssl(command):
        return subprocess.run(["openssl", *command.split()], cwd=folder, check=True, capture_output=True).stdout

    (folder / f"{name}-key.pem").write_bytes(openssl(key))
    (folder / "extensions").write_text(extensions)
    (folder / "settings").write_text(f"[req]\ndistinguished_name=names\nstring_mask={strings}\n[names]\n")
    openssl(f"req -config settings -new -key {name}-key.pem -subj {subject or '/CN=' + name} -out request")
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

    def etcdctl(self, client=None, address=None):
        own = [f"--cert={self.folder / client}.pem", f"--key={self.folder / client}-key.pem"] if client else []
        return Etcdctl([f"https://{address or self.address}"], "--cacert", self.folder / "ca.pem", *own)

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
        for name, is_accepted, issuers, extensions in self.issue_unusual_authorities():
            issue(self.folder, name, issuers[0], extensions)
            self.join(name, name, *issuers[:-1])
            (accepted if is_accepted else refused).append(name)
        return accepted, refused

    def issue_unusual_authorities(self):
        """Returns clients in forms that only Go accepts, and their limits: the issuers lead up to the trusted one."""
        issue(self.folder, "any-middle", "ca", f"{AUTHORITY}\n{ANY_USE}")
        issue(self.folder, "server-middle", "ca", f"{AUTHORITY}\n{SERVER}")
        issue(self.folder, "expired-middle", "ca", AUTHORITY, days=-1)
        issue(self.folder, "last-middle", "ca", f"{AUTHORITY},pathlen:0")
        issue(self.folder, "too-deep", "last-middle", AUTHORITY)
        issue(self.folder, "named-middle", "ca", f"{AUTHORITY}\nnameConstraints=permitted;DNS:inside.example")
        return [
            ("marked", True, ["ca"], AUTHORITY),
            ("marked-chained", True, ["last-middle", "ca"], f"{AUTHORITY}\n{CLIENT}"),
            ("any", True, ["ca"], ANY_USE),
            ("below-any", True, ["any-middle", "ca"], CLIENT),
            ("plain-chained", True, ["middle", "second-ca"], ""),
            ("marked-for-servers", False, ["ca"], f"{AUTHORITY}\n{SERVER}"),
            ("marked-other", False, ["namesake", "second-ca"], AUTHORITY),
            ("marked-unknown", False, ["ca"], f"{AUTHORITY}\n1.2.3.4=critical,ASN1:NULL"),
            ("any-below-server", False, ["server-middle", "ca"], ANY_USE),
            ("any-below-expired", False, ["expired-middle", "ca"], ANY_USE),
            ("any-below-client", False, ["client", "ca"], ANY_USE),
            ("any-too-deep", False, ["too-deep", "last-middle", "ca"], ANY_USE),
            ("any-outside", False, ["named-middle", "ca"], f"{ANY_USE}\nsubjectAltName=DNS:outside.example"),
        ]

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

    def test_a_name_in_an_old_encoding_is_that_of_a_user(self):
        dev = self.system.start_dev("--etcd-listen", self.address, *self.flags(trusted_ca="ca.pem"))
        reference, plain = free_address(), free_address()
        flags = [f"--listen-client-urls=http://{plain},https://{reference}", *self.flags("--", trusted_ca="ca.pem")]
        encodings = {"t61": "MASK:0x4", "bmp": "MASK:0x800"}
        for name, mask in encodings.items():
            issue(self.folder, name, "ca", CLIENT, subject="/CN=root", strings=mask)
        with Etcd(self.system.folder / "etcd", *flags, "--client-cert-auth", address=plain):
            dev.wait_for_ready_line()
            for address in (reference, self.address):
                self.etcdctl("client", address)("user", "add", "root", "--no-password")
                self.etcdctl("client", address)("auth", "enable")
                for name in encodings:
                    self.assertEqual(self.etcdctl(name, address)("user", "list"), "root\n")

    def test_an_import_names_what_is_wrong_with_a_certificate_and_the_remedy(self):
        dev, plain, source = self.system.start_dev(), free_address(), free_address()
        issue(self.folder, "marked-server", "ca", f"{AUTHORITY}\nsubjectAltName=IP:127.0.0.1")
        issue(self.folder, "old", "ca")
        for name, copy in (("ca.pem", "ca.crt"), ("ca-key.pem", "ca.key")):
            shutil.copy(self.folder / name, self.folder / copy)

        def refusal(certificate):
            command = [program("rangedb-cli"), "--endpoints", dev.address, "admin", "etcd", "import", "e/"]
            command += [
                f"--from={source}",
                "--from-cacert=ca.pem",
                "--from-cert",
                certificate,
                "--from-key=old-key.pem",
            ]
            options = {"env": ENVIRONMENT, "capture_output": True, "text": True, "timeout": WAIT_SECONDS}
            return subprocess.run(command, cwd=self.folder, **options).stderr

        flags = self.flags("--", cert="marked-server.pem", key="marked-server-key.pem", trusted_ca="ca.pem")
        urls = f"--listen-client-urls=http://{plain},https://{source}"
        with Etcd(self.system.folder / "etcd", urls, *flags, address=plain):
            dev.wait_for_ready_line()
            message, certificate = refusal("old.pem"), "old.pem"
            if "Version: 1" in subprocess.getoutput(f"openssl x509 -in {self.folder}/old.pem -text"):
                self.assertIn("X.509 version 1", message)
                subprocess.run(message.split("`")[1], shell=True, cwd=self.folder, check=True, capture_output=True)
                certificate = "new.crt"
            self.assertRegex(refusal(certificate), "CA:TRUE.*--from-snapshot")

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
        wait_until("it serves", lambda: server.check_alive() and self.status(self.address, "/health", None) == 200)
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
