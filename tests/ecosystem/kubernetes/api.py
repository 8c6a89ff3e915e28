"""A small client of the API server. A call costs far less than a start of kubectl."""

import contextlib
import http.client
import json
import ssl
import threading
import urllib.parse
from collections.abc import Iterator
from typing import Any

HOST, PORT = "10.9.0.1", 6443
CERTIFICATE, TOKEN = "/etc/kube/server.crt", "token-of-the-test"
CONNECTION_ERRORS = (OSError, http.client.HTTPException)
Json = dict[str, Any]


def connect(timeout: float) -> http.client.HTTPSConnection:
    return http.client.HTTPSConnection(
        HOST, PORT, timeout=timeout, context=ssl.create_default_context(cafile=CERTIFICATE)
    )


def send(
    link: http.client.HTTPConnection, method: str, path: str, body: object, query: Json
) -> http.client.HTTPResponse:
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
    link.request(method, f"{path}?{urllib.parse.urlencode(query)}", json.dumps(body) if body else None, headers)
    return link.getresponse()


class Api(threading.local):
    """Each thread has a connection."""

    def __init__(self) -> None:
        self.connection = connect(120)

    def call(self, method: str, path: str, body: object = None, **query: str) -> tuple[int, Any]:
        """The status and the answer."""
        try:
            response = send(self.connection, method, path, body, query)
        except CONNECTION_ERRORS:
            # The server closes idle connections.
            self.connection.close()
            response = send(self.connection, method, path, body, query)
        text = response.read().decode(errors="replace")
        return response.status, json.loads(text) if response.getheader("Content-Type") == "application/json" else text

    def __call__(self, method: str, path: str, body: object = None, **query: str) -> Any:
        """The answer to a call that must succeed."""
        status, answer = self.call(method, path, body, **query)
        assert 200 <= status < 300, f"{method} {path}: {status} {answer}"
        return answer

    def states(self, path: str) -> Iterator[dict[str, Json]]:
        """All objects of a kind by their names, at first and after each change."""
        while True:
            listed = self("GET", path)
            items = {it["metadata"]["name"]: it for it in listed["items"]}
            yield items
            query = {"watch": "true", "resourceVersion": listed["metadata"]["resourceVersion"]}
            with contextlib.closing(connect(7200)) as connection:
                for event in map(json.loads, send(connection, "GET", path, None, query)):
                    if event["type"] == "ERROR":
                        break
                    name = event["object"]["metadata"]["name"]
                    items[name] = event["object"]
                    if event["type"] == "DELETED":
                        del items[name]
                    yield items
