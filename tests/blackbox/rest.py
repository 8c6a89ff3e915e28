"""A small client for the REST interface."""

import http.client
import json
import random
import time
import zlib
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

from history import Entry, Snapshot, Span

CALL_TIMEOUT_MS = 2000
VALUE_LENGTH_MAX = 100
NO_ANSWER = 0
NOT_SENT = -1


@dataclass
class Answer:
    status: int
    body: bytes = b"{}"
    etag: int = 0

    def json(self) -> Any:
        return json.loads(self.body)

    def is_refusal(self) -> bool:
        """True if this attempt has certainly written nothing."""
        if self.status in (NOT_SENT, NO_ANSWER, 200):
            return self.status == NOT_SENT
        return self.json().get("retry") in ("safe", "never")


def shorten(value: str) -> str:
    """Replaces a large value by its beginning and a checksum."""
    return value if len(value) <= VALUE_LENGTH_MAX else f"{value[:20]}#{len(value)}#{zlib.crc32(value.encode())}"


def parse_entry(document: Any) -> Entry:
    return Entry(shorten(document.get("value", "")), int(document["version"]))


class Client:
    """Sends each call to a random gateway, and avoids a gateway for a second after it has not answered."""

    def __init__(self, ports: list[int], rng: random.Random) -> None:
        self.rng = rng
        self.connections = [http.client.HTTPConnection("127.0.0.1", port, timeout=2.5) for port in ports]
        self.avoid_until = dict.fromkeys(self.connections, 0.0)

    def call(self, method: str, path: str, query: dict[str, Any] | None = None, body: Any = None,
             headers: dict[str, str] | None = None) -> Answer:
        headers = dict(headers or {})
        if isinstance(body, dict):
            body = json.dumps(body)
            headers["Content-Type"] = "application/json"
        url = f"{path}?{urlencode({'timeout_ms': CALL_TIMEOUT_MS} | (query or {}))}"
        usable = [each for each in self.connections if self.avoid_until[each] < time.monotonic()]
        connection = self.rng.choice(usable or self.connections)
        try:
            connection.request(method, url, body.encode() if body is not None else None, headers)
            response = connection.getresponse()
            return Answer(response.status, response.read(), int(response.getheader("etag", "0").strip('"')))
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            self.avoid_until[connection] = time.monotonic() + 1
            time.sleep(0.05)
            return Answer(NOT_SENT if isinstance(error, ConnectionRefusedError) else NO_ANSWER)

    def read_span(self, name: str, span: Span, **options: Any) -> Snapshot | None:
        """Reads all pages of a list, or a count. Returns None after an error."""
        query = span._asdict() | options
        linearizable = "at" not in options and "max_age_ms" not in options
        began = time.monotonic()
        pages: list[Any] = []
        while not pages or "cursor" in pages[-1]:
            if pages:
                query = {key: value for key, value in query.items() if key not in ("at", "max_age_ms")}
                query["cursor"] = pages[-1]["cursor"]
            answer = self.call("GET", "/keys", query)
            if answer.status != 200:
                assert answer.status != 400, answer
                return None
            pages.append(answer.json())
        version = int(options.get("at", pages[0]["version"]))
        if "count" in options:
            return Snapshot(name, span, version, None, pages[0]["count"], began, time.monotonic(), {}, linearizable)
        rows = [row for page in pages for row in page["entries"]]
        entries = {row["key"]: parse_entry(row) for row in rows}
        assert list(entries) == sorted(entries, reverse="reverse" in options), f"keys out of order: {list(entries)}"
        expiries = {row["key"]: row["expires_in_ms"] for row in rows if "expires_in_ms" in row}
        return Snapshot(name, span, version, entries, len(rows), began, time.monotonic(), expiries, linearizable)

    def read_span_with_retries(self, name: str, span: Span, **options: Any) -> Snapshot:
        deadline = time.monotonic() + 40
        while time.monotonic() < deadline:
            if snapshot := self.read_span(name, span, **options):
                return snapshot
            time.sleep(0.1)
        raise TimeoutError(f"{name}: {span} cannot be read")
