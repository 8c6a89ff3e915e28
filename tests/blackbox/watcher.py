"""Follows watches over server-sent events, and resumes them on another gateway."""

import http.client
import json
import random
import threading
import time
from typing import Any, Iterator
from urllib.parse import urlencode

from history import DATA, KEYS, Change, Event, History, Span, Watch
from rest import parse_entry, shorten

SILENCE_MAX_SECONDS = 4


def follow(watch: Watch, ports: list[int], rng: random.Random, stop: threading.Event,
           seconds: float = float("inf"), disconnect_chance: float = 0.0) -> None:
    """After each event the connection is closed with `disconnect_chance`, also within a transaction."""
    deadline = time.monotonic() + seconds
    turn = rng.randrange(len(ports))
    while not stop.is_set() and time.monotonic() < deadline:
        turn += 1
        connection = http.client.HTTPConnection("127.0.0.1", ports[turn % len(ports)], timeout=SILENCE_MAX_SECONDS)
        pending: list[Event] = []
        try:
            for fields in read_stream(connection, watch):
                document = json.loads(fields["data"])
                if fields["event"] == "error":
                    watch.errors.append(document["code"])
                    break
                if fields["event"] != "progress":
                    pending.append(parse_event(document))
                if "id" in fields:
                    watch.after = watch.after or int(fields["id"])
                    watch.deliveries.append((int(fields["id"]), pending))
                    pending = []
                if stop.is_set() or time.monotonic() > deadline or rng.random() < disconnect_chance:
                    break
        except (OSError, http.client.HTTPException):
            time.sleep(0.1)
        finally:
            connection.close()


def follow_random_watches(history: History, ports: list[int], rng: random.Random, stop: threading.Event) -> None:
    """Runs short watches with random spans, options and first versions, one after the other."""
    while not stop.is_set():
        span = rng.choice([Span.of_prefix(DATA), Span(*sorted(rng.sample(KEYS, 2)))])
        after = rng.choice([0, history.floor, rng.choice(history.writes[-500:]).floor])
        kinds = tuple(rng.sample(["put", "delete", "expire", "delete_range"], rng.choice([0, 0, 1, 2])))
        keys_only = rng.random() < 0.2
        watch = Watch("short", span, after, not keys_only and rng.random() < 0.7, keys_only, kinds)
        history.watches.append(watch)
        follow(watch, ports, rng, stop, seconds=rng.uniform(0.5, 4), disconnect_chance=0.005)


def read_stream(connection: http.client.HTTPConnection, watch: Watch) -> Iterator[dict[str, str]]:
    """Yields the fields of each complete event. Like a browser, it repeats the first URL with Last-Event-ID."""
    options = {"from": watch.after, "previous": watch.previous and "true", "keys_only": watch.keys_only and "true",
               "kinds": ",".join(watch.kinds)}
    query = watch.span._asdict() | {name: value for name, value in options.items() if value}
    headers = {"Last-Event-ID": str(watch.last_id())} if watch.deliveries else {}
    connection.request("GET", f"/watch?{urlencode(query)}", headers=headers)
    response = connection.getresponse()
    if response.status != 200:
        watch.errors.append(json.loads(response.read())["code"])
        time.sleep(0.2)
        return
    watch.connections += 1
    fields: dict[str, str] = {}
    for line in response:
        if line == b"\n":
            if "data" in fields:
                yield fields
            fields = {}
        elif not line.startswith(b":"):
            name, _, value = line.decode().rstrip("\n").partition(": ")
            fields[name] = value


def parse_event(document: Any) -> Event:
    value = shorten(document["value"]) if "value" in document else None
    change = Change(document["kind"], document["key"], value, document.get("end"))
    previous = parse_entry(document["previous"]) if document.get("previous") else None
    return Event(int(document["version"]), change, previous)
