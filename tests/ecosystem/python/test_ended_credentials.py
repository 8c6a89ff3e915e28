"""Credentials that must end: certificates of a deleted user, the first admin key, and a token after its logout."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from databases import STOP_SECONDS, SecureDatabase
from launcher import ENVIRONMENT, WAIT_SECONDS, program, wait_until

REFUSED = "not valid"


class Commands:
    """Runs the command line against a database with logins. `key` is that of its administrator."""

    def __init__(self, database: SecureDatabase) -> None:
        self.database, self.key = database, database.admin_key.strip()

    def run(self, *words: object, key: str = "", certs: Path | None = None) -> subprocess.CompletedProcess[str]:
        settings = {
            "RANGEDB_ENDPOINTS": self.database.address,
            "RANGEDB_CERTS_DIR": str(certs or self.database.certs),
            "XDG_CONFIG_HOME": str(self.database.folder),
        }
        environment = ENVIRONMENT | settings | ({"RANGEDB_API_KEY": key} if key else {})
        command = [str(it) for it in (program("rangedb-cli"), *words)]
        return subprocess.run(
            command, input="a long password", env=environment, capture_output=True, text=True, timeout=WAIT_SECONDS
        )

    def must(self, *words: object, key: str = "", certs: Path | None = None) -> str:
        result = self.run(*words, key=key, certs=certs)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def auth(self, *words: str) -> str:
        return self.must("auth", *words, key=self.key)

    def certificate(self, user: str, name: str) -> Path:
        folder = self.database.folder / name
        self.must("cert", "create-client", user, "--out", folder, certs=self.database.folder / "authority")
        return folder

    def log_in(self, user: str) -> str:
        self.must("login", "--user", user)
        saved = json.loads((self.database.folder / "rangedb/login.json").read_text())
        return str(saved[self.database.address]["token"])


@pytest.fixture(scope="module")
def cli(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Commands]:
    database = SecureDatabase(tmp_path_factory.mktemp("credentials"))
    yield Commands(database)
    database.stop(STOP_SECONDS)


def test_the_certificate_of_a_deleted_user_is_not_that_of_a_namesake(cli: Commands) -> None:
    old = cli.certificate("ann", "old")
    cli.auth("user", "create", "ann", "--role", "reader", "--no-password")
    cli.must("range", "--prefix", "a/", certs=old)
    cli.auth("user", "delete", "ann")
    new = cli.certificate("ann", "new")
    cli.auth("user", "create", "ann", "--role", "writer", "--no-password")
    assert "cert create-client" in cli.run("put", "a/1", "old", certs=old).stderr
    cli.must("put", "a/1", "new", certs=new)


def test_a_logout_ends_its_token_and_no_other(cli: Commands) -> None:
    cli.auth("user", "create", "bob", "--role", "reader")
    other, own = cli.log_in("bob"), cli.log_in("bob")
    cli.must("logout")
    assert REFUSED in cli.run("range", "--prefix", "a/", key=own).stderr
    cli.must("range", "--prefix", "a/", key=other)


@pytest.mark.parametrize("successor", ["certificate", "api-key"])
def test_the_first_admin_key_ends_with_another_administrator(tmp_path: Path, successor: str) -> None:
    database = SecureDatabase(tmp_path)
    with database.killed_on_failure():
        cli = Commands(database)
        if successor == "certificate":
            cli.auth("user", "create", "ann", "--role", "admin", "--no-password")
            assert REFUSED in cli.run("auth", "user", "list", key=cli.key).stderr
            certs = cli.certificate("ann", "ann")
            assert "nobody could administer" in cli.run("auth", "user", "delete", "ann", certs=certs).stderr
        else:
            key = cli.auth("api-key", "create", "--role", "admin")
            # The answer with the new key might have been lost.
            cli.auth("user", "list")
            cli.must("auth", "user", "list", key=key)
            wait_until("the first key ends", lambda: REFUSED in cli.run("auth", "user", "list", key=cli.key).stderr, 20)
        wait_until("its file is deleted", lambda: not (tmp_path / "placement/first-admin-key").exists())
    database.stop(STOP_SECONDS)
