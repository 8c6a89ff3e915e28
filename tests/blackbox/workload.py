"""The operations of the clients. Each one is recorded in the history."""

import random
import threading
import time
import uuid
from typing import Any, Callable

from history import (ABSENT, ACCOUNTS, BALANCE_AT_START, DATA, KEYS, VERSIONS_PER_MS, Change, Get, History, Span, Write,
                     expiry_of, renewal_ttl_ms)
from rest import CALL_TIMEOUT_MS, Answer, Client, shorten

RETRY_SECONDS_MAX = 15  # Well below the minute for which an Idempotency-Key is remembered.
LARGE_VALUE_BYTES = 400_000  # Three of them do not fit into one response of a watch.
FINAL_REFUSALS = (404, 409, 412)


class Worker:
    def __init__(self, history: History, ports: list[int], rng: random.Random) -> None:
        self.history = history
        self.rng = rng
        self.client = Client(ports, rng)

    def run(self, role: str, stop: threading.Event) -> None:
        roles: dict[str, dict[Callable[[], object], float]] = {
            "writer": {self.put: 30, self.put_if_unchanged: 20, self.delete: 6, self.renew: 12, self.batch: 12,
                       self.conditional_batch: 8, self.delete_range: 3, self.large_batch: 0.15},
            "reader": {self.get: 5, self.read_span: 5, self.poll_expiring_key: 1},
            "bank": {self.transfer: 1},
        }
        while not stop.wait(0.005):
            self.rng.choices(list(roles[role]), list(roles[role].values()))[0]()

    def put(self, key: str | None = None, version: int | None = None) -> None:
        key = key or self.random_key()
        write = self.begin("put", [Change("put", key, self.new_value())])
        headers = {}
        if version is not None:
            write.name, write.conditions = "conditional put", {key: version}
            headers = {"If-None-Match": "*"} if version == ABSENT else {"If-Match": f'"{version}"'}
        query = {"ttl": f"{write.ttl_ms[key]}ms"} if self.add_random_ttl(write, key) else {}
        answer = self.send_single(write, "PUT", f"/keys/{key}", query, write.changes[0].value, headers)
        if answer.status == 412 and len(write.answers) == 1:
            current = int(answer.json().get("current_version", ABSENT))
            self.history.gets.append(Get(key, current, None, write.began, write.ended))

    def put_if_unchanged(self) -> None:
        if read := self.get():
            self.put(read.key, read.version)

    def delete(self) -> None:
        key = self.random_key()
        self.send_single(self.begin("delete", [Change("delete", key)]), "DELETE", f"/keys/{key}", {})

    def renew(self) -> None:
        key = self.random_key()
        write = self.begin("renewal", [Change("put", key)])
        write.ttl_ms[key] = renewal_ttl_ms(key)
        answer = self.send_single(write, "PATCH", f"/keys/{key}", {"ttl": f"{write.ttl_ms[key]}ms"}, "")
        if answer.status == 404 and len(write.answers) == 1:
            self.history.gets.append(Get(key, ABSENT, None, write.began, write.ended))

    def delete_range(self) -> None:
        first = self.rng.randrange(len(KEYS) - 1)
        span = Span(KEYS[first], KEYS[min(first + self.rng.choice([3, 20, 40, 120]), len(KEYS) - 1)])
        write = self.begin("delete range", [Change("delete_range", span.start, end=span.end)])
        self.send(write, False, "DELETE", "/keys", span._asdict())

    def batch(self) -> None:
        write = self.begin_batch("batch")
        self.send(write, False, "POST", "/batch", {}, {"writes": encode_writes(write)})

    def conditional_batch(self) -> None:
        reads = [read for read in (self.get(), self.get()) if read]
        if not reads:
            return
        write = self.begin_batch("conditional batch")
        write.conditions = {read.key: read.version for read in reads}
        conditions = [{"key": key} | ({"version": str(version)} if version else {"exists": False})
                      for key, version in write.conditions.items()]
        self.send(write, False, "POST", "/batch", {}, {"conditions": conditions, "then": encode_writes(write)})

    def large_batch(self) -> None:
        values = {key: self.new_value().ljust(LARGE_VALUE_BYTES, "x") for key in self.rng.sample(KEYS, 4)}
        write = self.begin("large batch", [Change("put", key, shorten(value)) for key, value in values.items()])
        write.ttl_ms = dict.fromkeys(values, 500)
        writes = [each | {"value": values[each["key"]]} for each in encode_writes(write)]
        self.send(write, False, "POST", "/batch", {}, {"writes": writes})

    def open_accounts(self) -> None:
        changes = [Change("put", key, f"{BALANCE_AT_START}:{self.new_value()}") for key in ACCOUNTS]
        write = self.begin("batch", changes)
        answer = self.client.call("POST", "/batch", {}, {"writes": encode_writes(write)})
        assert answer.status == 200, answer
        self.record_answer(write, answer)

    def transfer(self) -> None:
        """Moves money between two accounts. A third account is only read, and must be unchanged at the commit."""
        begun = self.client.call("POST", "/transactions", body="")
        if begun.status != 200:
            return
        keys = self.rng.sample(ACCOUNTS, 3)
        reads = [self.client.call("GET", f"/keys/{key}", {"at": begun.json()["id"]}) for key in keys]
        if any(read.status != 200 for read in reads):
            return
        amount = self.rng.randint(1, 20)
        balances = [int(read.body.split(b":")[0]) + delta for read, delta in zip(reads, (-amount, amount))]
        changes = [Change("put", key, f"{balance}:{self.new_value()}") for key, balance in zip(keys, balances)]
        write = self.begin("transfer", changes)
        write.conditions = {key: read.etag for key, read in zip(keys, reads)}
        body = {"token": begun.json()["token"], "reads": [{"key": key} for key in keys], "writes": encode_writes(write)}
        self.send(write, True, "POST", "/transactions/commit", {}, body)

    def get(self, key: str | None = None) -> Get | None:
        key = key or self.random_key()
        began = time.monotonic()
        answer = self.client.call("GET", f"/keys/{key}")
        if answer.status not in (200, 404):
            return None
        value = shorten(answer.body.decode()) if answer.status == 200 else None
        read = Get(key, answer.etag, value, began, time.monotonic())
        self.history.gets.append(read)
        return read

    def poll_expiring_key(self) -> None:
        """Reads a key several times around the moment of its expiry."""
        now_ms = self.history.floor // VERSIONS_PER_MS
        for write in self.history.writes[-200:]:
            for key, ttl_ms in list(write.ttl_ms.items()):
                if 0 < write.version // VERSIONS_PER_MS + ttl_ms - now_ms < 60:
                    for _ in range(8):
                        self.get(key)
                    return

    def read_span(self) -> None:
        span = self.rng.choice([Span.of_prefix(DATA), Span.of_prefix("d/b/"), Span(*sorted(self.rng.sample(KEYS, 2)))])
        write = self.rng.choice(self.history.writes[1:] or self.history.writes)
        expiries = [expiry_of(write.version, ttl_ms) for ttl_ms in list(write.ttl_ms.values())]
        past = min(self.rng.choice([write.version, *expiries]), self.history.floor) if write.version else write.floor
        moment: dict[str, Any] = self.rng.choice([{}, {}, {"at": past}, {"at": past - 1},
                                                  {"max_age_ms": self.rng.choice([50, 1000, 5000])}])
        form: dict[str, Any] = self.rng.choice([{}, {"count": "true"}, {"limit": 30}, {"limit": 30, "reverse": "true"}])
        name = " ".join(["count" if "count" in form else "list", *moment])
        if snapshot := self.client.read_span(name, span, **moment, **form):
            self.history.snapshots.append(snapshot)

    def begin(self, name: str, changes: list[Change]) -> Write:
        write = Write(name, changes, self.history.floor)
        self.history.writes.append(write)
        return write

    def begin_batch(self, name: str) -> Write:
        """The first change is a put, whose value identifies the batch."""
        keys = self.rng.sample(KEYS, self.rng.randint(2, 8))
        write = self.begin(name, [Change("delete", key) if key != keys[0] and self.rng.random() < 0.2
                                  else Change("put", key, self.new_value()) for key in keys])
        for change in write.changes:
            if change.kind == "put":
                self.add_random_ttl(write, change.key)
        return write

    def send_single(self, write: Write, method: str, path: str, query: dict[str, Any], body: str | None = None,
                    headers: dict[str, str] | None = None) -> Answer:
        repeatable = self.rng.random() < 0.6
        if repeatable:
            write.name += " with Idempotency-Key"
            headers = (headers or {}) | {"Idempotency-Key": str(uuid.UUID(int=self.rng.getrandbits(128)))}
        return self.send(write, repeatable, method, path, query, body, headers)

    def send(self, write: Write, repeatable: bool, method: str, path: str, query: dict[str, Any], body: Any = None,
             headers: dict[str, str] | None = None) -> Answer:
        """A repeatable write is sent until its outcome is known, and sometimes once more after that."""
        timeout_ms = self.rng.randint(2, 40) if self.rng.random() < 0.1 else CALL_TIMEOUT_MS
        answer = self.client.call(method, path, query | {"timeout_ms": timeout_ms}, body, headers)
        self.record_answer(write, answer)
        if not repeatable:
            if answer.is_refusal():
                write.outcome = "refused"
            return answer
        while write.outcome == "unknown" and time.monotonic() < write.began + RETRY_SECONDS_MAX:
            time.sleep(0.03)
            answer = self.client.call(method, path, query, body, headers)
            self.record_answer(write, answer)
        if write.outcome != "unknown" and self.rng.random() < 0.2:
            time.sleep(self.rng.choice([0, 0.02, 0.1, 0.4]))
            self.record_answer(write, self.client.call(method, path, query, body, headers))
        return answer

    def record_answer(self, write: Write, answer: Answer) -> None:
        assert answer.status not in (400, 500), (write, answer)
        document = answer.json()
        applied = answer.status == 200 and document.get("succeeded", True)
        version = int(document["version"]) if applied else 0
        write.answers.append((answer.status, version))
        if write.outcome != "unknown":
            return
        write.ended = time.monotonic()
        if applied:
            write.outcome, write.version = "applied", version
            self.history.floor = max(self.history.floor, version)
        elif answer.status == 200 or (answer.status in FINAL_REFUSALS and is_final(document)):
            write.outcome = "refused"

    def add_random_ttl(self, write: Write, key: str) -> bool:
        if self.rng.random() < 0.4:
            write.ttl_ms[key] = self.rng.choice([1, 30, 100, 300, 1000, 2000, 600_000])
        return key in write.ttl_ms

    def random_key(self) -> str:
        """A third of the operations compete for five keys."""
        return self.rng.choice(KEYS[::40] if self.rng.random() < 0.33 else KEYS)

    def new_value(self) -> str:
        return f"{self.rng.getrandbits(64):016x}"


def is_final(problem: Any) -> bool:
    """A lock of another transaction stops one attempt only; a later attempt of the same write may succeed."""
    return problem["code"] != "key_locked"


def encode_writes(write: Write) -> list[dict[str, Any]]:
    documents = [{"op": change.kind, "key": change.key, "value": change.value, "ttl_ms": write.ttl_ms.get(change.key)}
                 for change in write.changes]
    return [{name: value for name, value in each.items() if value is not None} for each in documents]
