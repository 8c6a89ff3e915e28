"""Copies of the API server's objects, and the threads of the stand-ins."""

import contextlib
import json
import threading
import traceback

from control_plane import CONNECTION_ERRORS

# The first exception of each thread. Every wait of a test checks that there is none.
FAILURES = []


def spawn(work, *arguments):
    def run():
        try:
            work(*arguments)
        except Exception:
            FAILURES.append(traceback.format_exc())

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def key_of(item):
    return item["metadata"].get("namespace"), item["metadata"]["name"]


class Objects:
    """All objects of one kind, kept current by a watch until `stopped` is set."""

    def __init__(self, api, path, stopped):
        self.api, self.path, self.stopped, self.items = api, path, stopped, {}
        spawn(self.run)

    def all(self):
        return list(self.items.values())

    def get(self, namespace, name):
        return self.items.get((namespace, name))

    def run(self):
        while not self.stopped.is_set():
            status, listed = self.api.call("GET", self.path)
            if status == 200:
                self.items = {key_of(item): item for item in listed["items"]}
                with contextlib.suppress(*CONNECTION_ERRORS, json.JSONDecodeError):
                    self.watch(listed["metadata"]["resourceVersion"])
            self.stopped.wait(0.2)

    def watch(self, version):
        with contextlib.closing(self.api.connect(timeout=3600)) as connection:
            response = self.api.send(connection, "GET", self.path, watch="true", resourceVersion=version)
            for event in map(json.loads, response if response.status == 200 else []):
                if event["type"] == "ERROR":
                    return
                if event["type"] == "DELETED":
                    self.items.pop(key_of(event["object"]), None)
                else:
                    self.items[key_of(event["object"])] = event["object"]
