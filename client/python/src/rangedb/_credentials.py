"""TLS and the credentials of connections.

Owns: where certificates and API keys come from. Must not know: calls. Invariant: an API key is only sent over TLS.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Optional, Union

import grpc

from rangedb.errors import InvalidArgument

Folder = Union[str, "os.PathLike[str]"]


def channel_credentials(api_key: Optional[str], certs_dir: Optional[Folder]) -> Optional[grpc.ChannelCredentials]:
    """Returns the credentials for new connections, or `None` if there are no certificates.

    What is not given comes from `RANGEDB_CERTS_DIR`, and from `RANGEDB_API_KEY` or the file `RANGEDB_API_KEY_FILE`.
    """
    folder = certs_dir or os.environ.get("RANGEDB_CERTS_DIR")
    if not folder:
        return None
    files = Path(folder)
    certificate, key = files / "client.crt", files / "client.key"
    has_certificate = certificate.exists() and key.exists()
    tls = grpc.ssl_channel_credentials(
        root_certificates=_read(files / "ca.crt", "certs_dir"),
        private_key=_read(key, "certs_dir") if has_certificate else None,
        certificate_chain=_read(certificate, "certs_dir") if has_certificate else None,
    )
    token = (api_key or _key_from_environment() or "").strip()
    if not token:
        return tls
    if not token.isascii() or not token.isprintable() or " " in token:
        raise InvalidArgument("the text is not an API key or token", "api_key")
    return grpc.composite_channel_credentials(tls, grpc.access_token_call_credentials(token))


def _key_from_environment() -> Optional[str]:
    if key := os.environ.get("RANGEDB_API_KEY"):
        return key
    path = os.environ.get("RANGEDB_API_KEY_FILE")
    return _read(Path(path), "api_key").decode(errors="replace") if path else None


def _read(path: Path, field: str) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise InvalidArgument(f"cannot read {path}: {error.strerror}", field) from error
