"""TLS and the credentials of connections, which follow their files.

Invariants: secrets are only sent over TLS; files that cannot be used leave the old credentials in use.
"""

import contextlib
import logging
import os
from pathlib import Path
from typing import NamedTuple, Union

import grpc

from rangedb._certificates import Certificates, check_replacement, expiry_message, read_certificates, read_text
from rangedb._login import Login
from rangedb.errors import InvalidArgument

Folder = Union[str, "os.PathLike[str]"]

# Files are replaced one after the other. Only a state that is found this often is a mistake.
_REFUSALS_TOLERATED = 5


class Secrets(NamedTuple):
    """What a channel is made with. gRPC cannot change it later."""

    # `None` for connections without TLS.
    certificates: Certificates | None
    api_key: str


class Credentials:
    """What is not given comes from `RANGEDB_CERTS_DIR`, and from `RANGEDB_API_KEY` or the file `RANGEDB_API_KEY_FILE`.

    It has no lock, because forked processes inherit it. If two threads reload at once, the next reload corrects that.
    """

    def __init__(self, api_key: str | None, certs_dir: Folder | None, login: tuple[str, str] | None) -> None:
        if api_key and login is not None:
            raise InvalidArgument("use either api_key or login", "login")
        self.login = None if login is None else Login(login)
        folder = certs_dir or os.environ.get("RANGEDB_CERTS_DIR")
        if self.login and not folder:
            raise InvalidArgument("a password is only sent over TLS; set `certs_dir` or RANGEDB_CERTS_DIR", "login")
        self.folder = Path(folder).absolute() if folder else None
        self._certificates = read_certificates(self.folder) if self.folder else None
        self._plain_advice = "" if folder else _advice_without_tls(api_key)
        self._api_key, self._refusals = "", 0
        self.key_file: Path | None = None
        if folder and not self.login:
            text = api_key or os.environ.get("RANGEDB_API_KEY")
            if not text and (name := os.environ.get("RANGEDB_API_KEY_FILE")):
                path = Path(name).absolute()
                # A pipe can be read only once.
                text, self.key_file = read_text(path, "api_key"), path if path.is_file() else None
            self._api_key = _to_api_key(text or "")

    @property
    def secrets(self) -> Secrets:
        return Secrets(self._certificates, self._api_key)

    @property
    def bearer(self) -> str:
        """The key or token in use. Transactions that began with another one may be refused."""
        return self.login.token if self.login else self._api_key

    def for_channel(self, secrets: Secrets) -> grpc.ChannelCredentials | None:
        if secrets.certificates is None:
            return None
        tls = grpc.ssl_channel_credentials(*secrets.certificates)
        if self.login:
            return grpc.composite_channel_credentials(tls, grpc.metadata_call_credentials(self.login))
        if secrets.api_key:
            return grpc.composite_channel_credentials(tls, grpc.access_token_call_credentials(secrets.api_key))
        return tls

    def reload_certificates(self) -> None:
        if not (self.folder and self._certificates):
            return
        try:
            found = read_certificates(self.folder, needs_pair=self._certificates.chain is not None)
            if found != self._certificates:
                check_replacement(self.folder, found)
            self._certificates, self._refusals = found, 0
        except (InvalidArgument, OSError) as error:
            self._refusals += 1
            if self._refusals == _REFUSALS_TOLERATED:
                logging.getLogger("rangedb").warning("the old certificates stay in use: %s", error)

    def reload_key(self) -> None:
        """Only for a key that was refused: a half-written file must not displace a valid one."""
        if self.key_file:
            with contextlib.suppress(InvalidArgument):
                self._api_key = _to_api_key(read_text(self.key_file, "api_key")) or self._api_key

    def advice(self, was_reached: bool) -> str:
        """What to check if a gateway closes connections; empty if nothing."""
        if self.folder and self._certificates and self._certificates.chain is not None:
            other = (
                f"if the gateway is running, check that {self.folder} has its ca.crt and a client.crt that it accepts"
            )
            return expiry_message(self.folder, self._certificates) or other
        return "" if was_reached else self._plain_advice


def _to_api_key(text: str) -> str:
    key = text.strip()
    if not key.isascii() or not key.isprintable() or " " in key:
        raise InvalidArgument("the text is not an API key or token", "api_key")
    return key


def _advice_without_tls(api_key: str | None) -> str:
    """A key is no error: one program may serve a cluster with TLS, and one without it that needs no key."""
    remedy = "set `certs_dir` or RANGEDB_CERTS_DIR to the folder with its ca.crt"
    if not (api_key or os.environ.get("RANGEDB_API_KEY") or os.environ.get("RANGEDB_API_KEY_FILE")):
        return f"if the cluster uses TLS, {remedy}"
    advice = f"the API key is not used, because it is only sent over TLS; for a cluster with TLS, {remedy}"
    if api_key:
        logging.getLogger("rangedb").warning(advice)
    return advice
