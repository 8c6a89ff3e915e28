"""The state of every key at every version, as it follows from the events of a watch and the writes of the clients."""

import bisect
from collections import defaultdict
from typing import NamedTuple

from history import ACCOUNTS, KEYS, Entry, Event, Span, expiry_of

NEVER = 1 << 64


class Record(NamedTuple):
    version: int
    value: str | None = None  # None: deleted.
    expiry: int = NEVER


class Model:
    def __init__(self, events: list[Event], ttl_ms: dict[tuple[int, str], int]) -> None:
        """`ttl_ms` has the time to live that the clients sent, by version and key."""
        self.records: dict[str, list[Record]] = defaultdict(lambda: [Record(0)])
        for version, change, _ in events:
            if change.kind == "delete_range":
                for key in filter(Span(change.key, change.end or "").contains, ACCOUNTS + KEYS):
                    self.records[key].append(Record(version))
            elif ttl := ttl_ms.get((version, change.key)):
                self.records[change.key].append(Record(version, change.value, expiry_of(version, ttl)))
            else:
                self.records[change.key].append(Record(version, change.value))

    def record_at(self, key: str, version: int) -> Record:
        return self.records[key][self.index_at(key, version)]

    def entry_at(self, key: str, version: int) -> Entry | None:
        record = self.record_at(key, version)
        return Entry(record.value, record.version) if record.value is not None and version < record.expiry else None

    def span_at(self, span: Span, version: int) -> dict[str, Entry]:
        return {key: entry for key in filter(span.contains, ACCOUNTS + KEYS) if (entry := self.entry_at(key, version))}

    def first_moment(self, key: str, key_version: int, floor: int) -> int | None:
        """Returns the first moment from `floor` on at which the key has `key_version`; for 0, at which it is absent."""
        for record in self.records[key][self.index_at(key, floor):]:
            for moment in (max(record.version, floor), max(record.expiry, floor)):
                if moment == NEVER or self.record_at(key, moment) != record:
                    continue
                entry = self.entry_at(key, moment)
                if (entry.version if entry else 0) == key_version:
                    return moment
        return None

    def index_at(self, key: str, version: int) -> int:
        return bisect.bisect_right(self.records[key], version, key=lambda record: record.version) - 1
