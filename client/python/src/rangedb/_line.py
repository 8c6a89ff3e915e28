"""The line of the callers that wait for a lock (`docs/internals/locks.md#the-queue-of-waiters`).

Each waiter writes a key, its place, and tries only when the lock is free and no place is ahead, or those ahead have
missed their turn. Invariant: the line decides only when a caller tries, so exclusion does not depend on it.
"""

import contextlib
from collections.abc import Iterable

from rangedb import _time as time
from rangedb._data import KEY_BYTES_MAX, Span, key_after
from rangedb._distance import ALLOWANCE_MAX
from rangedb._gateways import Gateways
from rangedb._limit import CLEAN_UP_SHORTEST, Limit
from rangedb._range import EntryList, read_range
from rangedb._runtime import Event
from rangedb._watch import AsyncWatch, Change, ChangeKind, watch
from rangedb.errors import RangeDBError
from rangedb.v1.key_value_pb2 import BatchRequest
from rangedb.v1.transactions_pb2 import TransactionWrite

# The seconds for each waiter ahead to take a free lock, and for all of them.
_GRACE = 0.25
_GRACE_MAX = 2.0
# A line that has advanced by this many places within a grace is too busy for all waiters to watch it.
_BUSY_PLACES = 4
_PLACES_READ_MAX = 1000
# Only removes leftovers: no waiter waits for the expiry of a place.
_PLACE_TTL_MS = 120_000
# A waiter begins another wait after this many seconds, which renews its place.
_WAIT_MAX = 60.0
# A watch reports an expiry up to a second late, so a lease counts as gone this many seconds after its time.
_EXPIRY_MARGIN = 0.03
_PLACES = b"/line/"


class Line:
    """One caller's part in the line."""

    def __init__(self, gateways: Gateways, lease: bytes, limit: Limit) -> None:
        self._gateways = gateways
        self._lease = lease
        self._limit = limit
        # While this key exists, newcomers join the line although the lock is free.
        self.next = lease + b"/next"
        self.is_usable = len(self._place_at(0)) <= KEY_BYTES_MAX and not gateways.runtime.stream_refusal()
        self.place = b""
        # The places that have missed their turn.
        self._overtaken: set[bytes] = set()

    def removals(self) -> list[TransactionWrite]:
        """What the caller's acquisition deletes."""
        return deletions([self.place, self.next, *self._overtaken] if self.place else [])

    async def wait(self, failed_at: int, deadline: float) -> None:
        """Waits until another attempt is due. `failed_at` is the version of the last one."""
        deadline = min(deadline, time.monotonic() + _WAIT_MAX)
        await self._write_place(failed_at)
        view = await self._wait_while_busy(deadline)
        if time.monotonic() >= deadline:
            return
        if time.monotonic() < view.due:
            async with self._watch(Span(self._lease, self.place), view) as changes:
                while time.monotonic() < (end := min(view.due, deadline)) and (change := await changes._next(end)):
                    if change.kind == "delete_range":
                        return
                    view.apply(change)
        if view.due <= deadline:
            self._overtaken = view.ahead

    def leave(self) -> Event:
        """Deletes the place in the background, and returns the end of that. After a failure it is overtaken."""
        ended = self._gateways.runtime.event()

        async def delete() -> None:
            timeout = CLEAN_UP_SHORTEST + self._gateways.allowance.seconds
            with contextlib.suppress(RangeDBError):
                await self._write(deletions([self.place, self.next]), timeout)
            ended.set()

        if self.place:
            self._gateways.runtime.clean_up(delete())
        else:
            ended.set()
        return ended

    async def _wait_while_busy(self, deadline: float) -> _View:
        """Watches only the predecessor, until it is gone or the line is slow. So a busy line wakes one at a time."""
        view = await self._read()
        if not view.ahead:
            return view
        predecessor = max(view.ahead)
        async with self._watch(Span(predecessor, key_after(predecessor)), view, ["delete"]) as removals:
            while True:
                before = len(view.ahead)
                await removals._next(min(time.monotonic() + view.grace, deadline))
                if time.monotonic() < deadline:
                    view = await self._read()
                if predecessor not in view.ahead or len(view.ahead) + _BUSY_PLACES > before:
                    return view

    def _place_at(self, version: int) -> bytes:
        """It names the caller's allowance, if there is one and the key has room for it."""
        plain, allowance = self._lease + _PLACES + b"%020d" % version, self._gateways.allowance.seconds
        slow = plain + b"+%d" % round(allowance * 1000)
        return slow if allowance and len(slow) <= KEY_BYTES_MAX else plain

    async def _write_place(self, failed_at: int) -> None:
        """A caller that has waited in vain keeps its place, deletes the overtaken ones, and makes newcomers yield."""
        keys = [self.place, self.next] if self.place else [self._place_at(failed_at)]
        self.place = keys[0]
        puts = [TransactionWrite(key=key, put=b"", ttl_ms=_PLACE_TTL_MS) for key in keys]
        overtaken, self._overtaken = self._overtaken, set()
        await self._write(puts + deletions(overtaken), self._limit.step())

    async def _write(self, writes: list[TransactionWrite], timeout: float) -> None:
        await self._gateways.unary(lambda it: it.key_value.Batch, BatchRequest(writes=writes), timeout)

    async def _read(self) -> _View:
        span = Span(self._lease, self.place)
        entries = await read_range(self._gateways, self._limit.step(), span, _PLACES_READ_MAX, keys_only=True)
        return _View(self._lease, entries, self._gateways.allowance.seconds)

    def _watch(self, span: Span, view: _View, kinds: Iterable[ChangeKind] = ()) -> AsyncWatch:
        timeout = self._limit.step()
        return watch(self._gateways, timeout, span, view.read_at, previous=False, keys_only=True, kinds=kinds)


class _View:
    """A waiter's copy of the lease and of the places ahead of it."""

    def __init__(self, lease: bytes, entries: EntryList, allowance: float) -> None:
        self._allowance = allowance
        self._lease = lease
        self.read_at = entries.version
        self.ahead = {entry.key for entry in entries if entry.key.startswith(lease + _PLACES)}
        # When the lease has ended, or will expire.
        self._free_at = _expiry(entries[0].ttl) if entries and entries[0].key == lease else time.monotonic()
        # When the turn of the first waiter begins. Only a change of a place ends a turn, so that newcomers that keep
        # the lock busy cannot hide a dead waiter.
        self._turn_at = self._free_at

    @property
    def due(self) -> float:
        return self._turn_at + self.grace

    @property
    def grace(self) -> float:
        if not self.ahead:
            return 0.0
        named = min(self.ahead)[len(self._lease) :].partition(b"+")[2]
        allowance = min(float(named) / 1000, ALLOWANCE_MAX) if named.isdigit() else 0.0
        return min(_GRACE * len(self.ahead), _GRACE_MAX) + max(allowance, self._allowance)

    def apply(self, change: Change) -> None:
        now, is_put = time.monotonic(), change.kind == "put"
        if change.key == self._lease:
            self._free_at = _expiry(change.ttl) if is_put else now
            if self._turn_at > now:
                self._turn_at = self._free_at
        elif change.key.startswith(self._lease + _PLACES):
            if is_put:
                self.ahead.add(change.key)
            else:
                self.ahead.discard(change.key)
            self._turn_at = max(self._free_at, now)


def deletions(keys: Iterable[bytes]) -> list[TransactionWrite]:
    return [TransactionWrite(key=key, delete=TransactionWrite.Delete()) for key in keys]


def _expiry(ttl: float | None) -> float:
    return time.monotonic() + (ttl or _WAIT_MAX) + _EXPIRY_MARGIN
