"""Checks that gets, puts and lists of two ranges agree on one order. Needs no faults.

Two keys count up, each with one writer. The writer of the second key reads the first one after each of its puts.
If that get returns n, no list may show the first key above n together with the second key before that put.
"""

import itertools
import random
import threading

from history import Counters, Span
from rest import Client

FIRST, SPLIT, SECOND = "o/a", "o/m", "o/z"


def count_up(counters: Counters, ports: list[int], rng: random.Random, key: str, stop: threading.Event) -> None:
    client = Client(ports, rng)
    for number in itertools.count(1):
        # After an unknown outcome, the values might not grow in the order of the puts.
        if stop.is_set() or client.call("PUT", f"/keys/{key}", body=str(number)).status != 200:
            return
        if key == SECOND and (answer := client.call("GET", f"/keys/{FIRST}")).status == 200:
            counters.first_after_put[number] = int(answer.body)


def list_counters(counters: Counters, ports: list[int], rng: random.Random, stop: threading.Event) -> None:
    client = Client(ports, rng)
    while not stop.is_set():
        snapshot = client.read_span("counters", Span.of_prefix("o/"))
        if snapshot and snapshot.entries and snapshot.count == 2:
            counters.lists.append((int(snapshot.entries[FIRST].value), int(snapshot.entries[SECOND].value)))
