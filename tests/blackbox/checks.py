"""Checks a history against the documented promises. No I/O.

The first watch is matched with the writes of the clients, in both directions. Its events then define the state at
every version, and all other watches, reads, conditions, restores and rewinds are compared with that state.
"""

import heapq
from collections import Counter, defaultdict
from typing import Any

from history import (ABSENT, ACCOUNTS, BALANCE_AT_START, KEYS, VERSIONS_PER_MS, Change, Event, Get, History,
                     Restore, Snapshot, Span, Watch, Write)
from model import NEVER, Model

EXPIRE_DELAY_MS_MAX = 20_000  # About a second is promised; faults add to it.


class Checker:
    def __init__(self, history: History) -> None:
        self.history = history
        self.counts: Counter[str] = Counter()
        self.violations: list[tuple[str, str]] = [("run", problem) for problem in history.problems]
        self.events = history.watches[0].events()
        self.applied = self.match_writes()
        ttl_ms = {(version, key): ttl for version, write in self.applied for key, ttl in write.ttl_ms.items()}
        self.model = Model(self.events, ttl_ms)

    def run(self) -> "Checker":
        for watch in self.history.watches:
            self.check_watch(watch)
        for snapshot in self.history.snapshots:
            self.check_snapshot(snapshot)
        for restore in self.history.restores:
            self.check_restore(restore)
        self.check_repetitions()
        self.check_conditions()
        self.check_previous_values()
        self.check_expire_events()
        self.check_real_time()
        self.check_counters()
        return self

    def expect(self, check: str, holds: bool, *evidence: object) -> None:
        self.counts[check] += 1
        if not holds:
            self.violations.append((check, " ".join(map(str, evidence))))

    def match_writes(self) -> list[tuple[int, Write]]:
        """Returns the writes that were applied, with their versions. Each event must belong to exactly one."""
        unmatched: dict[int, list[Change]] = defaultdict(list)
        for event in self.events:
            if event.change.kind != "expire" and event.version <= self.history.load_end:
                unmatched[event.version].append(event.change)
        applied = [(write.version, write) for write in self.history.writes if write.outcome == "applied"]
        for version, write in applied:
            self.expect("acknowledged write is delivered whole", take_changes(unmatched[version], write), write)
        # Renewals come last, because they match any value.
        unknown = sorted((write for write in self.history.writes if write.outcome == "unknown"), key=is_renewal)
        for version, changes in sorted(unmatched.items()):
            for write in list(unknown) if changes else []:
                if write.floor < version and take_changes(changes, write):
                    unknown.remove(write)
                    applied.append((version, write))
            self.expect("version has no repeated, refused or partial write", not changes, version, changes)
        return applied

    def check_watch(self, watch: Watch) -> None:
        last_id = watch.after
        for delivery_id, events in watch.deliveries:
            order = [(event.version, event.change.key) for event in events]
            holds = order == sorted(order) and all(last_id < version <= delivery_id for version, _ in order)
            self.expect("watch is ordered", holds and last_id <= delivery_id, watch.name, last_id, delivery_id, order)
            last_id = delivery_id
        self.expect("watch keeps its versions", "version_too_old" not in watch.errors, watch.name, watch.after)
        if watch is self.history.watches[0]:
            return
        until = min(last_id, self.history.watches[0].last_id())
        expected = [seen for event in self.events
                    if watch.after < event.version <= until and (seen := project(event, watch))]
        actual = [event for event in watch.events() if event.version <= until]
        self.expect("watches agree", actual == expected, watch.name, watch.span, watch.after, watch.kinds,
                    describe_difference(expected, actual))

    def check_previous_values(self) -> None:
        for event in self.events:
            if event.version <= self.history.load_end:
                is_span = event.change.kind == "delete_range"
                before = None if is_span else self.model.entry_at(event.change.key, event.version - 1)
                self.expect("previous value", event.previous == before, event, "expected", before)

    def check_expire_events(self) -> None:
        for version, change, _ in self.events:
            if change.kind == "expire" and version <= self.history.load_end:
                record = self.model.record_at(change.key, version - 1)
                self.expect("expire is not early", record.expiry <= version, change.key, version, record)
        for key, records in self.model.records.items():
            for record, following in zip(records, [each.version for each in records[1:]] + [self.history.load_end]):
                if record.expiry < following <= self.history.load_end:
                    delay_ms = (following - record.expiry) // VERSIONS_PER_MS
                    self.expect("expired key is removed", delay_ms < EXPIRE_DELAY_MS_MAX, key, record, delay_ms)

    def check_repetitions(self) -> None:
        for write in self.history.writes:
            if len(write.answers) > 1 and write.outcome != "unknown":
                versions = {version for status, version in write.answers if status in (200, 404, 412)}
                self.expect("repeated write has one result", versions <= {write.version}, write)

    def check_conditions(self) -> None:
        for version, write in self.applied:
            for key, expected in write.conditions.items():
                entry = self.model.entry_at(key, version - 1)
                record = self.model.record_at(key, version - 1)
                where = (write.name, "committed at", version, key, "must have version", expected, record)
                if expected == record.version != ABSENT:
                    self.expect("key of a condition had not expired", entry is not None, *where)
                else:
                    self.expect("condition held", expected == ABSENT and entry is None, *where)
            if is_renewal(write):
                key = write.changes[0].key
                entry = self.model.entry_at(key, version - 1)
                holds = entry is not None and entry.value == self.model.record_at(key, version).value
                self.expect("renewal keeps a live value", holds, version, write, self.model.record_at(key, version - 1))

    def check_snapshot(self, snapshot: Snapshot) -> None:
        expected = self.model.span_at(snapshot.span, snapshot.version)
        where = (snapshot.name, snapshot.span, snapshot.version)
        self.expect("count equals the folded events", snapshot.count == len(expected), *where, snapshot.count,
                    "expected", len(expected))
        if snapshot.entries is None:
            return
        self.expect("list equals the folded events", snapshot.entries == expected, *where,
                    describe_difference(list(expected.items()), list(snapshot.entries.items())))
        balances = [int(entry.value.split(":")[0]) for key, entry in snapshot.entries.items() if key in ACCOUNTS]
        if balances:
            self.expect("bank total", sum(balances) == BALANCE_AT_START * len(ACCOUNTS), *where, balances)

    def check_real_time(self) -> None:
        """Gives each operation the earliest possible moment that is not before any operation that had ended."""
        operations: list[Write | Get | Snapshot] = [*self.history.gets]
        operations += [write for write in self.history.writes if write.outcome == "applied"]
        operations += [snapshot for snapshot in self.history.snapshots if snapshot.linearizable]
        running: list[tuple[float, int]] = []
        floor = 0
        for operation in sorted(operations, key=lambda each: each.began):
            while running and running[0][0] < operation.began:
                floor = max(floor, heapq.heappop(running)[1])
            if isinstance(operation, Write):
                moment = operation.version
                holds = moment > operation.floor and moment >= floor
                self.expect("version agrees with real time", holds, "not before", floor, operation)
            elif isinstance(operation, Get):
                moment = self.check_read("get", operation.key, operation.version, floor)
                value = self.model.record_at(operation.key, operation.version).value
                self.expect("get has the value of its version", operation.value in (None, value), operation, value)
            else:
                moment = operation.version
                for key in filter(operation.span.contains, ACCOUNTS + KEYS):
                    entry = self.model.entry_at(key, moment)
                    self.check_read("listed key", key, entry.version if entry else ABSENT, floor)
            heapq.heappush(running, (operation.ended, moment))

    def check_read(self, name: str, key: str, version: int, floor: int) -> int:
        """Returns the earliest moment at which the read can have taken effect."""
        moment = self.model.first_moment(key, version, floor)
        record = self.model.record_at(key, version)
        self.expect(f"{name} is not stale", moment is not None, key, version, "not before", floor)
        if record.expiry != NEVER:
            self.expect(f"{name} has not expired", floor < record.expiry, key, record, "not before", floor)
        return moment or 0

    def check_counters(self) -> None:
        for first, second in self.history.counters.lists:
            if (read := self.history.counters.first_after_put.get(second + 1)) is not None:
                self.expect("gets and lists agree on one order", first <= read,
                            f"a list has first={first} second={second}; a get after the put of second={second + 1}",
                            f"has first={read}")

    def check_restore(self, restore: Restore) -> None:
        """A key with a time to live gets the time that it had left, so it may have expired before the read."""
        result = restore.result
        expected = self.model.span_at(Span.of_prefix(restore.prefix), restore.moment)
        actual = {restore.prefix + key.removeprefix(restore.into): entry.value
                  for key, entry in (result.entries or {}).items()}
        elapsed_ms = (result.version - restore.floor) // VERSIONS_PER_MS + 1
        for key in sorted(expected.keys() | actual.keys()):
            record = self.model.record_at(key, restore.moment)
            left_ms = (record.expiry - restore.moment) // VERSIONS_PER_MS
            # A rewind does not write a key that is unchanged, so this key keeps its expiry.
            unchanged = restore.name == "rewind" and restore.floor < record.expiry
            left_ms_min = min(left_ms - elapsed_ms, (record.expiry - result.version) // VERSIONS_PER_MS - 1
                              if unchanged else left_ms)
            expires_in_ms = result.expires_in_ms.get(restore.into + key.removeprefix(restore.prefix))
            if key not in actual:
                holds = left_ms_min <= 0
            elif key not in expected or actual[key] != record.value:
                holds = False
            elif record.expiry == NEVER:
                holds = expires_in_ms is None
            else:
                holds = expires_in_ms is not None and left_ms_min <= expires_in_ms <= left_ms + 1
            self.expect(f"key after a {restore.name}", holds, restore.into, "moment", restore.moment, key, record,
                        "read at", result.version, actual.get(key), "expires in", expires_in_ms)


def is_renewal(write: Write) -> bool:
    return write.changes[0].kind == "put" and write.changes[0].value is None


def take_changes(changes: list[Change], write: Write) -> bool:
    """Removes the changes of the write from the list, if all of them are in it."""
    wanted = write.changes
    if is_renewal(write):
        wanted = [each for each in changes if each._replace(value=None) == wanted[0]][:1] or wanted
    if not all(change in changes for change in wanted):
        return False
    for change in wanted:
        changes.remove(change)
    return True


def project(event: Event, watch: Watch) -> Event | None:
    """Returns the event as this watch must deliver it."""
    change = event.change
    if change.end:
        start, end = max(change.key, watch.span.start), min(change.end, watch.span.end)
        if start >= end:
            return None
        change = change._replace(key=start, end=end)
    if not watch.span.contains(change.key) or (watch.kinds and change.kind not in watch.kinds):
        return None
    change = change._replace(value=None) if watch.keys_only else change
    return Event(event.version, change, event.previous if watch.previous else None)


def describe_difference(expected: list[Any], actual: list[Any]) -> str:
    missing, extra = Counter(expected) - Counter(actual), Counter(actual) - Counter(expected)
    return f"missing {len(missing)}: {list(missing)[:3]}, extra {len(extra)}: {list(extra)[:3]}"
