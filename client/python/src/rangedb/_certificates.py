"""The files of `certs_dir`. gRPC accepts any bytes and names no reason when they fail, so they are checked here."""

import base64
import codecs
import re
import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from rangedb.errors import InvalidArgument

_SECTION = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----([^-]+)-----END \1-----")
# OpenSSL's reasons for a key of another certificate.
_OTHER_KEY = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
# Tags of DER.
_VERSION, _TIME_WITHOUT_CENTURY = 0xA0, 0x17


class Certificates(NamedTuple):
    """The contents of `ca.crt`, `client.key` and `client.crt`, in the order that gRPC takes."""

    authorities: bytes
    key: bytes | None = None
    chain: bytes | None = None


def read_certificates(folder: Path, needs_pair: bool = False) -> Certificates:
    authorities, pair = _find(folder, "ca.crt"), [_find(folder, "client.key"), _find(folder, "client.crt")]
    has_pair = needs_pair or all(path.exists() for path in pair)
    return Certificates(_read_pem(authorities), *map(_read_pem, pair if has_pair else ()))


def check_replacement(folder: Path, found: Certificates) -> None:
    """Raises `InvalidArgument` unless the files are complete, belong together, and have not expired."""
    for name, text in zip(("ca.crt", "client.key", "client.crt"), found):
        if text is not None and not 0 < len(_SECTION.findall(text)) == text.count(b"-----BEGIN"):
            raise InvalidArgument(f"{folder / name} is incomplete", "certs_dir")
    if expired := expiry_message(folder, found):
        raise InvalidArgument(expired, "certs_dir")
    if found.chain is not None and _has_other_key(folder):
        raise InvalidArgument(f"{folder / 'client.key'} is not the key of client.crt", "certs_dir")
    if read_certificates(folder) != found:
        raise InvalidArgument(f"the files in {folder} are being written", "certs_dir")


def expiry_message(folder: Path, certificates: Certificates) -> str | None:
    """`None` unless the client's own certificate is known to have expired."""
    try:
        own = [text for kind, text in _SECTION.findall(certificates.chain or b"") if kind == b"CERTIFICATE"]
        until = _valid_until(base64.b64decode(own[0]))
    except IndexError, ValueError:
        return None
    if datetime.now(UTC) < until:
        return None
    return f"{folder / 'client.crt'} has expired: it was valid until {until}; create a new one, or correct the clock"


def _has_other_key(folder: Path) -> bool:
    """`ssl` reads keys only from files. One in an encoding that it does not know gets the benefit of the doubt."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_cert_chain(_find(folder, "client.crt"), _find(folder, "client.key"), password="")
    except OSError as error:
        return getattr(error, "reason", None) in _OTHER_KEY
    return False


def _valid_until(certificate: bytes) -> datetime:
    """The validity follows the serial number, the algorithm and the issuer (RFC 5280, section 4.1)."""
    signed = _elements(_elements(certificate)[0][1])[0][1]
    validity = [content for tag, content in _elements(signed) if tag != _VERSION][3]
    tag, text = _elements(validity)[1]
    if tag == _TIME_WITHOUT_CENTURY:
        text = (b"20" if text < b"50" else b"19") + text
    return datetime.strptime(text.decode(), "%Y%m%d%H%M%S%z")


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Splits DER into tags and contents."""
    elements = []
    while der:
        start, length = 2, der[1]
        if length & 0x80:
            start += length & 0x7F
            length = int.from_bytes(der[2:start], "big")
        elements.append((der[0], der[start : start + length]))
        der = der[start + length :]
    return elements


def _find(folder: Path, name: str) -> Path:
    """If no file has exactly this name, the case of the letters does not matter."""
    exact = folder / name
    if exact.exists():
        return exact
    return min((path for path in folder.glob("*") if path.name.lower() == name), default=exact)


def _read_pem(path: Path) -> bytes:
    """Also reads PEM that is indented, or joined from files that lack their last line end."""
    text = read_text(path, "certs_dir").replace("----------BEGIN ", "-----\n-----BEGIN ")
    return "".join(f"{line.strip()}\n" for line in text.splitlines() if line.strip()).encode()


def read_text(path: Path, field: str) -> str:
    """Reads UTF-8, or the UTF-16 that a byte order mark announces."""
    try:
        content = path.read_bytes()
        text = content.decode("utf-16" if content.startswith((codecs.BOM_LE, codecs.BOM_BE)) else "utf-8")
    except OSError as error:
        raise InvalidArgument(f"cannot read {path}: {error.strerror}", field) from error
    except UnicodeDecodeError:
        # Not chained to that error, which holds the secret content.
        text = None
    if text is None or "\0" in text:
        raise InvalidArgument(f"{path} is not text; save it as UTF-8", field)
    return text.replace("\ufeff", "")
