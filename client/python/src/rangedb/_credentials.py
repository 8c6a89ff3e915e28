"""TLS and the credentials of connections.

Invariant: secrets are only sent over TLS.
"""

from __future__ import annotations

import codecs
import logging
import os
from pathlib import Path
from typing import NamedTuple, Optional, Union

import grpc

from rangedb._login import Login
from rangedb.errors import InvalidArgument

Folder = Union[str, "os.PathLike[str]"]


class Credentials(NamedTuple):
    # `None` for connections without TLS.
    channel: Optional[grpc.ChannelCredentials]
    # What to check if no gateway has ever answered.
    advice: str = ""
    login: Optional[Login] = None


def read_credentials(
    api_key: Optional[str], certs_dir: Optional[Folder], login: Optional[tuple[str, str]]
) -> Credentials:
    """Returns the credentials for new connections.

    What is not given comes from `RANGEDB_CERTS_DIR`, and from `RANGEDB_API_KEY` or the file `RANGEDB_API_KEY_FILE`.
    """
    if api_key and login is not None:
        raise InvalidArgument("use either api_key or login", "login")
    user = None if login is None else Login(login)
    folder = certs_dir or os.environ.get("RANGEDB_CERTS_DIR")
    if user and not folder:
        raise InvalidArgument("a password is only sent over TLS; set `certs_dir` or RANGEDB_CERTS_DIR", "login")
    if not folder:
        return _without_tls(api_key)
    files = Path(folder)
    certificate, key = _find(files, "client.crt"), _find(files, "client.key")
    has_certificate = certificate.exists() and key.exists()
    tls = grpc.ssl_channel_credentials(
        root_certificates=_read_pem(_find(files, "ca.crt")),
        private_key=_read_pem(key) if has_certificate else None,
        certificate_chain=_read_pem(certificate) if has_certificate else None,
    )
    if user:
        return Credentials(grpc.composite_channel_credentials(tls, grpc.metadata_call_credentials(user)), login=user)
    token = (api_key or _key_from_environment() or "").strip()
    if not token:
        return Credentials(tls)
    if not token.isascii() or not token.isprintable() or " " in token:
        raise InvalidArgument("the text is not an API key or token", "api_key")
    return Credentials(grpc.composite_channel_credentials(tls, grpc.access_token_call_credentials(token)))


def _without_tls(api_key: Optional[str]) -> Credentials:
    """A key is no error: one program may serve a cluster with TLS, and one without it that needs no key."""
    remedy = "set `certs_dir` or RANGEDB_CERTS_DIR to the folder with its ca.crt"
    if not (api_key or os.environ.get("RANGEDB_API_KEY") or os.environ.get("RANGEDB_API_KEY_FILE")):
        return Credentials(None, f"if the cluster uses TLS, {remedy}")
    advice = f"the API key is not used, because it is only sent over TLS; for a cluster with TLS, {remedy}"
    if api_key:
        logging.getLogger("rangedb").warning(advice)
    return Credentials(None, advice)


def _key_from_environment() -> Optional[str]:
    if key := os.environ.get("RANGEDB_API_KEY"):
        return key
    path = os.environ.get("RANGEDB_API_KEY_FILE")
    return _read(Path(path), "api_key") if path else None


def _find(folder: Path, name: str) -> Path:
    """If no file has exactly this name, the case of the letters does not matter."""
    exact = folder / name
    if exact.exists():
        return exact
    return min((path for path in folder.glob("*") if path.name.lower() == name), default=exact)


def _read_pem(path: Path) -> bytes:
    """Also reads PEM that is indented, or joined from files that lack their last line end."""
    text = _read(path, "certs_dir").replace("----------BEGIN ", "-----\n-----BEGIN ")
    return "".join(f"{line.strip()}\n" for line in text.splitlines() if line.strip()).encode()


def _encoding(content: bytes) -> str:
    """Without a byte order mark, UTF-16 is recognised by the zero byte of its first character."""
    if content.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if content.startswith(codecs.BOM_UTF16_LE) or content[1:2] == b"\0":
        return "utf-16-le"
    if content.startswith((codecs.BOM_UTF16_BE, b"\0")):
        return "utf-16-be"
    return "utf-8"


def _read(path: Path, field: str) -> str:
    try:
        content = path.read_bytes()
    except OSError as error:
        raise InvalidArgument(f"cannot read {path}: {error.strerror}", field) from error
    return content.decode(_encoding(content), errors="replace").replace("\ufeff", "")
