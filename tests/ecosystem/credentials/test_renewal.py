"""Programs and links outlive each renewal of `docs/operate/security.md`, and doctor reports what is about to expire."""

import asyncio
import contextlib
import json
import math
import shutil
import ssl
import subprocess
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from launcher import WAIT_SECONDS, free_address, program, wait_until
from rangedb import AsyncClient, NotAuthenticated
from regions import Region
from residents import Residents
from wan import Wan

PASSWORD = "correct horse"
# Every client has read its files twice within this many seconds.
RELOAD_SECONDS = 8
# The life of a certificate that expires in a test. All programs must start within it, also on a busy machine.
SHORT_SECONDS = 60
DAY = 86_400


class Site(Region):
    """One server. `ann` has a certificate in `with_certificate`; `bob` and `key_file` go with `only_authority`."""

    def start(self) -> None:
        super().start()
        self.with_certificate, self.only_authority = self.folder / "ann", self.folder / "trust"
        self.key_file = self.folder / "application.key"
        for user in ("ann", "bob"):
            command = [program("rangedb-cli"), "auth", "user", "create", user, "--role", "writer"]
            subprocess.run(command, input=PASSWORD.encode(), env=self.cli_environment(), check=True)
        self.certify(self.with_certificate)
        self.only_authority.mkdir()
        shutil.copy(self.authority, self.only_authority)
        self.new_key()

    def certify(self, folder: Path, seconds: float = 365 * DAY) -> float:
        """Returns the expiry of a new certificate. The command counts in days, so its result is signed once more."""
        made, end = self.folder / "made", int(time.time() + seconds)
        self.cli("cert", "create-client", "ann", "--out", made)
        old = x509.load_pem_x509_certificate((made / "client.crt").read_bytes())
        times = old.not_valid_before_utc, datetime.fromtimestamp(end, UTC)
        new = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), end, *times, list(old.extensions))
        signer = serialization.load_pem_private_key((self.certs / "client-ca.key").read_bytes(), None)
        (made / "client.crt").write_bytes(new.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
        shutil.copytree(made, folder, dirs_exist_ok=True)
        return end

    def new_key(self, *flags: str) -> None:
        created = self.cli("auth", "api-key", "create", "--role", "writer", *flags)
        self.key_file.write_text(created["key"])
        self.key_id = created["id"]

    def admit(self, residents: Residents, *groups: str) -> None:
        common = {"RANGEDB_ENDPOINTS": self.native[0], "URL": self.url(self.http[0])}
        trusting = common | {"RANGEDB_CERTS_DIR": str(self.only_authority)}
        if "certificate" in groups:
            residents.start("certificate", common | {"RANGEDB_CERTS_DIR": str(self.with_certificate)})
        if "key" in groups:
            residents.start("key", trusting | {"RANGEDB_API_KEY_FILE": str(self.key_file)})
        if "login" in groups:
            residents.start("login", trusting | {"PASSWORD": PASSWORD}, ["python", "asyncio", "typescript"])
        residents.check()

    def distribute_authorities(self) -> None:
        for folder in (self.node_certs, self.with_certificate, self.only_authority):
            shutil.copy(self.authority, folder)
        shutil.copy(self.certs / "client-ca.crt", self.node_certs)
        self.tls = ssl.create_default_context(cafile=self.authority)
        self.local.__dict__.clear()

    def reboot(self) -> None:
        self.stop()
        self.restart()

    def findings(self) -> str:
        problems = json.loads(self.run("admin", "doctor")[1])["problems"]
        return "\n".join(
            f"{it['problem']}: {it['remedy']}" for it in problems if it["rule"] in ("certificate", "credential")
        )

    def days_left(self, kind: str = "") -> float:
        name = f'rangedb_credential_expires_seconds{{kind="{kind}"}}' if kind else "rangedb_certificate_expires_seconds"
        return (float(self.metric(name)) - time.time()) / DAY


def running(folder: Path) -> Iterator[Site]:
    with contextlib.closing(Wan(0)) as wan:
        site = Site(folder, wan)
        try:
            site.start()
            yield site
        finally:
            site.kill()
        site.check_no_panic()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    yield from running(tmp_path / "east")


@pytest.fixture
def standby(tmp_path: Path) -> Iterator[Site]:
    yield from running(tmp_path / "west")


@pytest.fixture
def residents() -> Iterator[Residents]:
    with contextlib.closing(Residents()) as started:
        yield started


def work_for(residents: Residents, seconds: float = RELOAD_SECONDS) -> None:
    end = time.time() + seconds
    wait_until("the time has passed", lambda: residents.check() and time.time() > end, seconds + WAIT_SECONDS, pause=1)


def create_links(standby: Site, site: Site) -> None:
    """Creates a link with a certificate and one with a key, or gives them the present files."""
    with_key = [site.only_authority, "--from-api-key-file", site.key_file]
    for name, flags in (("certified", [site.with_certificate]), ("keyed", with_key)):
        site.replication("allow", name, "--prefix", f"{name}/")
        standby.replication("create", name, "--from", site.native[0], "--from-certs-dir", *flags)
        standby.wait_for_state(name, "following")
    check_links(standby, site)


def check_links(standby: Site, site: Site) -> None:
    for name in ("certified", "keyed"):
        site.put(f"{name}/k", value := str(site.now()))
        # The first copy was empty, so a link that has lost its position would count keys.
        assert standby.catch_up(name, site)["copied_keys"] == 0
        assert standby.get(f"{name}/k") == value


def test_programs_outlive_the_expiry_of_renewed_certificates_and_keys(site: Site, residents: Residents) -> None:
    site.new_key("--expires", f"{SHORT_SECONDS}s")
    expiry = site.certify(site.with_certificate, SHORT_SECONDS)
    site.admit(residents, "certificate", "key")
    site.new_key()
    site.certify(site.with_certificate)
    site.cli("cert", "create-node", "--out", site.node_certs)
    work_for(residents, expiry + 2 - time.time())
    site.reboot()
    residents.check()


def test_half_copied_files_leave_the_old_ones_in_use(site: Site, residents: Residents) -> None:
    site.admit(residents, "certificate", "key")
    site.certify(new := site.folder / "new")
    authority, folder = site.authority.read_text(), site.with_certificate
    site.key_file.write_text(site.key_file.read_text()[:20])
    (site.only_authority / "ca.crt").write_text(authority[:200])
    shutil.copy(new / "client.crt", folder)
    work_for(residents)
    site.reboot()
    residents.check()
    for path in (folder / "client.crt", folder / "client.key", site.key_file):
        path.unlink()
    (site.only_authority / "ca.crt").write_text("")
    work_for(residents)
    site.reboot()
    residents.check()


def test_programs_outlive_replaced_keys_and_tokens_inside_a_transaction(site: Site, residents: Residents) -> None:
    site.admit(residents, "key", "login")
    residents.check("pause")
    old = site.key_id
    site.new_key()
    site.cli("auth", "api-key", "delete", old)
    site.cli("auth", "user", "revoke", "bob")
    work_for(residents, 3)
    site.reboot()
    residents.check()


def test_programs_and_links_outlive_a_replaced_authority(site: Site, standby: Site, residents: Residents) -> None:
    site.admit(residents, "certificate", "key", "login")
    create_links(standby, site)
    site.cli("cert", "create-ca", "--add")
    site.distribute_authorities()
    work_for(residents)
    create_links(standby, site)

    site.cli("cert", "create-node", "--out", site.node_certs)
    site.certify(site.with_certificate)
    work_for(residents)
    create_links(standby, site)

    site.cli("cert", "retire-ca")
    site.distribute_authorities()
    create_links(standby, site)
    # Longer than the time to live of the locks, and than clients keep their old connections.
    work_for(residents, 35)
    for each in (site, standby):
        each.reboot()
    residents.check()
    check_links(standby, site)


def test_links_that_missed_a_new_authority_say_so_and_keep_their_positions(site: Site, standby: Site) -> None:
    create_links(standby, site)
    site.cli("cert", "create-ca", "--add")
    site.cli("cert", "create-node", "--out", site.node_certs)
    site.certify(site.with_certificate)
    site.cli("cert", "retire-ca")
    site.distribute_authorities()
    site.reboot()
    for name in ("certified", "keyed"):
        site.put(f"{name}/missed", "value")
        standby.wait_for_link(name, lambda it: "repeat `admin replication create`" in (it["error"] or ""))
    create_links(standby, site)
    assert standby.get("certified/missed") == standby.get("keyed/missed") == "value"


def test_an_expired_certificate_is_named(site: Site, standby: Site, residents: Residents) -> None:
    expiry = site.certify(site.with_certificate, SHORT_SECONDS)
    create_links(standby, site)
    site.admit(residents, "certificate")
    work_for(residents, expiry - 15 - time.time())
    wait_until("the certificate has expired", lambda: time.time() > expiry + 1)
    residents.check_failure("client.crt has expired")
    standby.wait_for_link("certified", lambda it: "client.crt has expired" in (it["error"] or ""))
    site.certify(site.with_certificate)
    create_links(standby, site)


def test_a_certificate_of_a_retired_authority_is_named(site: Site, residents: Residents) -> None:
    site.admit(residents, "certificate")
    site.cli("cert", "create-ca", "--add")
    site.cli("cert", "retire-ca")
    shutil.copy(site.certs / "client-ca.crt", site.node_certs)
    # The server keeps its own certificate.
    shutil.copy(site.node_certs / "ca.crt", site.authority)
    site.reboot()
    residents.check_failure("client.crt")


def test_revoked_credentials_end_calls_watches_and_links(site: Site, standby: Site, residents: Residents) -> None:
    create_links(standby, site)
    site.admit(residents, "certificate", "key")
    site.cli("auth", "api-key", "delete", site.key_id)
    site.cli("auth", "user", "delete", "ann")
    residents.check_failure("revoked")
    residents.check_failure("revoked", "watch")
    for name in ("certified", "keyed"):
        standby.wait_for_link(name, lambda it: "does not accept" in (it["error"] or ""))


def test_a_deleted_user_ends_the_calls_and_watches_of_logins(site: Site, residents: Residents) -> None:
    site.admit(residents, "login")
    site.cli("auth", "user", "delete", "bob")
    residents.check_failure("NotAuthenticated")
    residents.check_failure("NotAuthenticated", "watch")


def test_a_pipelined_write_with_a_revoked_key_has_a_known_outcome(site: Site) -> None:
    async def run() -> None:
        key = site.key_file.read_text()
        async with AsyncClient(site.native[0], certs_dir=site.only_authority, api_key=key, pipeline=True) as db:
            await db.put("key", "before")
            site.cli("auth", "api-key", "delete", site.key_id)
            with pytest.raises(NotAuthenticated, match="revoked"):
                await db.put("key", "after")

    asyncio.run(run())
    assert site.get("key") == "before"


def test_doctor_reports_credentials_in_use_until_they_are_replaced(
    site: Site, standby: Site, residents: Residents
) -> None:
    site.certify(site.with_certificate, DAY)
    site.new_key("--expires", "1d")
    assert not site.findings(), "nobody uses them"
    site.admit(residents, "certificate", "key")
    create_links(standby, site)
    found, old = site.findings(), site.key_id
    assert "client `ann`" in found and f"API key {old}" in found
    assert "client.crt of the link `certified`" in standby.findings()
    for each, kind in ((site, "client_certificate"), (site, "api_key"), (standby, "link_certificate")):
        assert 0 < each.days_left(kind) <= 1.01

    site.certify(site.with_certificate)
    site.new_key()
    work_for(residents)
    create_links(standby, site)
    site.cli("auth", "api-key", "delete", old)
    wait_until("doctor is content", lambda: residents.check() and not site.findings() + standby.findings(), pause=3)
    assert site.days_left("client_certificate") > 300 and site.days_left("api_key") == math.inf
    check_links(standby, site)


def test_doctor_reports_the_certificates_of_the_etcd_port(site: Site) -> None:
    folder, address = site.folder / "etcd", free_address()
    site.cli("cert", "create-node", "--days", "1", "--out", folder)
    site.placement.command += ["--etcd-listen", address]
    for flag, name in (("cert", "node.crt"), ("key", "node.key"), ("trusted-ca", "client-ca.crt")):
        site.placement.command += [f"--etcd-{flag}-file", str(folder / name)]
    site.reboot()
    assert str(folder / "node.crt") in site.findings() and 0 < site.days_left() <= 1
    site.cli("cert", "create-node", "--out", folder)
    wait_until("doctor is content", lambda: not site.findings(), pause=2)

    site.certify(site.with_certificate, DAY)
    tls = ssl.create_default_context(cafile=site.authority)
    tls.load_cert_chain(site.with_certificate / "client.crt", site.with_certificate / "client.key")
    with contextlib.closing(HTTPSConnection(address, context=tls, timeout=WAIT_SECONDS)) as connection:
        connection.request("GET", "/version")
        assert connection.getresponse().status == 200
    assert "a certificate of the client" in site.findings()
