"""The record of a run: what the clients sent and what they received."""

import time
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

# A version is the oracle's time in milliseconds, followed by 18 bits of a counter.
VERSIONS_PER_MS = 1 << 18
ABSENT = 0  # The version of a key that does not exist.

DATA = "d/"
ACCOUNTS = [f"d/b/{number:02}" for number in range(12)]
KEYS = [f"d/k/{number:03}" for number in range(200)]
BALANCE_AT_START = 100

Outcome = Literal["applied", "refused", "unknown"]


class Span(NamedTuple):
    start: str
    end: str

    @staticmethod
    def of_prefix(prefix: str) -> "Span":
        return Span(prefix, prefix[:-1] + chr(ord(prefix[-1]) + 1))

    def contains(self, key: str) -> bool:
        return self.start <= key < self.end


class Entry(NamedTuple):
    value: str
    version: int


class Change(NamedTuple):
    """A change without its version. A renewal is sent as a put without a value."""

    kind: str
    key: str
    value: str | None = None
    end: str | None = None


class Event(NamedTuple):
    version: int
    change: Change
    previous: Entry | None = None


@dataclass
class Write:
    """One logical write, with all its attempts."""

    name: str
    changes: list[Change]
    floor: int  # The greatest version that was acknowledged before the write began.
    ttl_ms: dict[str, int] = field(default_factory=dict)
    conditions: dict[str, int] = field(default_factory=dict)  # The version that each key must have.
    began: float = field(default_factory=time.monotonic)
    ended: float = 0.0
    outcome: Outcome = "unknown"
    version: int = 0
    answers: list[tuple[int, int]] = field(default_factory=list)  # HTTP status and version of each attempt.


@dataclass
class Get:
    """A linearizable read of the version of one key: a GET, or the answer to a condition that does not hold."""

    key: str
    version: int
    value: str | None
    began: float
    ended: float


@dataclass
class Snapshot:
    """A read of a span at a known version. A count has no entries."""

    name: str
    span: Span
    version: int
    entries: dict[str, Entry] | None
    count: int
    began: float
    ended: float
    expires_in_ms: dict[str, int] = field(default_factory=dict)
    linearizable: bool = False


@dataclass
class Watch:
    """One logical watch, over all its connections."""

    name: str
    span: Span
    after: int  # 0 until a watch "from now on" has received its first id.
    previous: bool = True
    keys_only: bool = False
    kinds: tuple[str, ...] = ()
    deliveries: list[tuple[int, list[Event]]] = field(default_factory=list)  # Each id, and the events up to it.
    connections: int = 0
    errors: list[str] = field(default_factory=list)

    def last_id(self) -> int:
        return self.deliveries[-1][0] if self.deliveries else self.after

    def events(self) -> list[Event]:
        return [event for _, events in self.deliveries for event in events]


@dataclass
class Restore:
    """A restore or rewind of `prefix` to `moment`, and a read of the target `into` after it."""

    name: str
    prefix: str
    into: str
    moment: int
    floor: int  # A version from before the job began.
    result: Snapshot


@dataclass
class Counters:
    """The reads of `counters.py`."""

    first_after_put: dict[int, int] = field(default_factory=dict)  # By the value that was put into the second key.
    lists: list[tuple[int, int]] = field(default_factory=list)


@dataclass
class History:
    counters: Counters = field(default_factory=Counters)
    writes: list[Write] = field(default_factory=list)
    gets: list[Get] = field(default_factory=list)
    snapshots: list[Snapshot] = field(default_factory=list)
    watches: list[Watch] = field(default_factory=list)  # The first one covers all data for the whole run.
    restores: list[Restore] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)  # Violations that were noticed during the run.
    floor: int = 0
    load_end: int = 0  # Changes above this version are those of the rewind phase.


def renewal_ttl_ms(key: str) -> int:
    """Depends on the key only, so that renewals with unknown outcomes need not be told apart."""
    return (300, 900, 2000, 600_000)[int(key[-2:]) % 4]


def expiry_of(version: int, ttl_ms: int) -> int:
    """The first version at which the value is gone. Observed, not documented: it is the next full millisecond."""
    return (version // VERSIONS_PER_MS + ttl_ms + 1) * VERSIONS_PER_MS
