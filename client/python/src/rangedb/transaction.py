"""The reads and writes of a transaction, and the messages of its Commit.

Invariant: Commit sends every key and span whose content the function could observe, unless it was read with
`conflict=False`, or is locked and cannot expire.
"""

import inspect
from collections import ChainMap
from collections.abc import Awaitable, Iterable
from functools import partial
from typing import Callable, Literal, Optional

from rangedb._beginning import Beginning
from rangedb._blocking import EscapedStop, adapted, block_on, blocking, delegated
from rangedb._data import (
    TRANSACTION_BYTES_MAX,
    Data,
    Directory,
    Duration,
    Entry,
    Span,
    key_after,
    to_count,
    to_directory,
    to_key,
    to_keys,
    to_seconds,
    to_ttl_ms,
    to_value,
)
from rangedb._deleted_spans import DeletedSpans, span_to_delete
from rangedb._gateways import Gateways
from rangedb._increments import OwnIncrement, add, add_to_value, to_delta, with_increment
from rangedb._limit import Limit
from rangedb._misuse import OMITTED, refuses_lone_start, span_to_read
from rangedb._pessimistic import KeyLocks
from rangedb._range import AsyncEntries, EntryList, read_key, read_keys, read_range
from rangedb._runtime import Result
from rangedb.errors import InvalidArgument
from rangedb.v1 import transactions_pb2 as wire
from rangedb.v1.key_value_pb2 import GetResponse, RequestContext

# `docs/develop/consistency.md` describes the guarantees of each level.
Isolation = Literal["serializable", "snapshot", "read_committed"]

LEVELS: dict[str, wire.Isolation] = {
    "serializable": wire.ISOLATION_SERIALIZABLE,
    "snapshot": wire.ISOLATION_SNAPSHOT,
    "read_committed": wire.ISOLATION_READ_COMMITTED,
}

# Maximum size of the keys and values in one message of a Commit.
_MESSAGE_BYTES = 1 << 20


class AsyncTransaction:
    """A `Transaction` for asyncio.

    Reads are awaited, and may run concurrently. Writes are not awaited: the commit sends them.
    """

    def __init__(self, gateways: Gateways, limit: Limit, serializable: bool) -> None:
        self._gateways = gateways
        self._limit = limit
        # Only until a transaction of `transact` has begun.
        self._beginning: Optional[Beginning] = None
        # As in the response to Begin.
        self._token, self._id, self._is_reserved = b"", 0, False
        self._locks: Optional[KeyLocks] = None
        self._serializable = serializable
        # `None` is a delete.
        self._writes: dict[bytes, Optional[bytes]] = {}
        # The times to live of the written keys in milliseconds; 0 means none.
        self._ttls: dict[bytes, int] = {}
        # No key is also in `_writes`.
        self._increments: dict[bytes, OwnIncrement] = {}
        self._deleted = DeletedSpans()
        self._checks: set[bytes] = set()
        self._keys_read: set[bytes] = set()
        self._spans_read: list[Span] = []
        # One of these spans has the key that the holder of a lock renews.
        self._has_read_lease = False
        # It was resumed from a state without reads, so further increments are checked.
        self._has_unknown_reads = False
        self._closed = False
        self._is_explicit = False

    async def get(self, key: Data, *, conflict: bool = True) -> Optional[bytes]:
        """Returns the value of a key, or `None`."""
        self._check_open()
        name = to_key(key)
        if name in self._writes:
            return self._writes[name]
        if name in self._deleted:
            return None
        if self._locks and name in self._locks.values:
            return self._locks.values[name]
        increment = self._increments.get(name)
        response = await self._read(name, conflict)
        return with_increment(name, response.value if response.found else None, increment)

    async def get_for_update(self, key: Data) -> Optional[bytes]:
        """In a pessimistic transaction: waits until it has locked a key, and returns its value."""
        self._check_open()
        if self._locks is None:
            raise InvalidArgument("get_for_update needs transact(function, pessimistic=True)", "pessimistic")
        name = to_key(key)
        return self._writes.get(name, await self._locks.lock(name, read=True))

    async def get_many(self, keys: Iterable[Data], *, conflict: bool = True) -> list[Optional[bytes]]:
        """Returns the values of up to 10,000 keys in their order, with `None` for an absent one."""
        self._check_open()
        names = to_keys(keys)
        known = ChainMap(self._writes, self._locks.values) if self._locks else self._writes
        values = {name: known[name] for name in names if name in known}
        increments = [self._increments.get(name) for name in names]
        asked = [name for name in names if name not in values and name not in self._deleted]
        stored = await self._read_many(asked, conflict)
        values.update((entry.key, entry.value) for entry in stored if entry)
        return [with_increment(name, values.get(name), own) for name, own in zip(names, increments)]

    @refuses_lone_start
    def range(
        self, start: Data = b"", end: Data = b"", *, prefix: Optional[Data] = OMITTED, after: Optional[Data] = None,
        limit: Optional[int] = None, reverse: bool = False, keys_only: bool = False, conflict: bool = True,
        delimiter: Optional[Data] = None,
    ) -> AsyncEntries:
        """Returns the entries from `start` to `end` (exclusive), or of all keys with `prefix`.

        The transaction's own writes have version 0. A `delimiter` is refused if there are any in the span, and with it
        the commit checks the span beyond the `limit` too.

        With asyncio, the result is for `await` or `async for`. All entries are read at once.
        """
        span = span_to_read(start, end, prefix)
        if directory := to_directory(start, end, span, delimiter):
            return _OnePage(lambda: self._read_directory(directory, span, after, limit, reverse, keys_only, conflict))
        return _OnePage(lambda: self._read_range(span, after, limit, reverse, keys_only, conflict))

    async def _read_directory(
        self, directory: Directory, span: Span, after: Optional[Data], limit: Optional[int], reverse: bool, keys_only: bool,
        conflict: bool,
    ) -> EntryList:
        self._check_open()
        rest = span.after(after, reverse)
        written = (*self._writes, *self._increments)
        if rest and (any(key in rest for key in written) or any(map(rest.overlaps, self._deleted.spans))):
            message = "a read with a delimiter cannot show the transaction's own writes; list before writing under its prefix"
            raise InvalidArgument(message, "delimiter")
        beginning, context = self._beginning, await self._context()
        seconds = self._limit.step()
        found = read_range(self._gateways, seconds, span, limit, reverse, keys_only, context, after, beginning, directory)
        result = await found._list()
        if conflict is not False and rest and limit != 0:
            self._spans_read.append(rest)
        return result

    async def _read_range(
        self, span: Span, after: Optional[Data], limit: Optional[int], reverse: bool, keys_only: bool, conflict: bool
    ) -> EntryList:
        self._check_open()
        limit = limit and to_count(limit, "limit")
        rest = span.after(after, reverse)
        span, limit = (rest, limit) if rest else (span, 0)
        own = {key: self._own_entry(key, keys_only) for key in self._writes if key in span}
        increments = {key: it for key, it in self._increments.items() if key in span}
        # Each own write can hide one stored entry.
        asked = limit + len(own) if limit else limit
        found = await self._read_parts(self._deleted.remaining_parts(span, reverse), asked, reverse, keys_only)
        zeros = {key: it.zero(key) for key, it in increments.items()}
        entries = _overlay(zeros | {entry.key: entry for entry in found}, own)
        result = EntryList(sorted(entries.values(), reverse=reverse)[:limit])
        result.version = found.version
        if conflict is not False and limit != 0:
            self._spans_read.append(_read_span(span, result, limit, reverse))
            self._has_read_lease |= any(entry.key.endswith(b"/.lock/lease") for entry in result)
        if increments:
            result[:] = [increments[it.key].added_to(it, keys_only) if it.key in increments else it for it in result]
        return result

    async def _read_parts(self, parts: list[Span], limit: Optional[int], reverse: bool, keys_only: bool) -> EntryList:
        """Reads the stored entries of the parts at one version, until it has `limit` of them."""
        found = EntryList()
        for part in parts:
            beginning, context = self._beginning, await self._context()
            read = partial(read_range, self._gateways, self._limit.step(), part, limit, reverse, keys_only)
            entries = await read(context, None, beginning)._list()
            if found.version not in (0, entries.version):
                # A transaction at read committed has no snapshot.
                entries = await read(RequestContext(at_version=found.version))._list()
            found.extend(entries)
            found.version = entries.version
            if limit is not None and len(found) >= limit:
                break
        if not parts:
            if self._beginning:
                await self._beginning.begin(self._limit.step())
            found.version = self._id
        return found

    def put(self, key: Data, value: Data, *, ttl: Optional[Duration] = None) -> None:
        """Writes a key when the transaction commits. The key expires `ttl` seconds later."""
        self._check_open()
        self._write(to_key(key), to_value(value), to_ttl_ms(ttl))

    def delete(self, key: Data) -> None:
        """Deletes a key when the transaction commits."""
        self._check_open()
        self._write(to_key(key), None, 0)

    def delete_range(self, start: Data = b"", end: Data = b"", *, prefix: Optional[Data] = None) -> None:
        """Deletes all keys from `start` to `end` (exclusive), or with `prefix`, when the transaction commits.

        That includes the transaction's earlier writes, but not its later ones. For conflicts, it is a write of every key
        in the span. No bound may be empty. Not for pessimistic transactions.
        """
        self._check_open()
        self._delete_span(span_to_delete(start, end, prefix))

    def increment(self, key: Data, by: int = 1, *, ttl: Optional[Duration] = None) -> None:
        """Adds to the number that a key has at the commit, by the rules of `Client.increment`.

        Concurrent writes of the key are no conflict, unless the transaction also reads or checks it. A commit that raises
        `NotANumber` or `Overflow` has written nothing. Not for pessimistic transactions.
        """
        self._check_open()
        if self._locks:
            raise InvalidArgument("a pessimistic transaction cannot increment; use get_for_update and put", "pessimistic")
        self._increment(to_key(key), to_delta(by), to_ttl_ms(ttl))

    def check(self, key: Data) -> None:
        """Makes a concurrent write of the key a conflict. Serializable transactions do this for all their reads."""
        self._check_open()
        self._checks.add(to_key(key))

    def _accept(self, begun: wire.BeginResponse) -> None:
        self._token, self._id, self._is_reserved, self._beginning = begun.token, begun.id, begun.reserved, None

    def _write(self, key: bytes, value: Optional[bytes], ttl_ms: int) -> None:
        self._writes[key], self._ttls[key] = value, 0 if value is None else ttl_ms
        self._increments.pop(key, None)

    def _delete_span(self, span: Span) -> None:
        if self._locks:
            raise InvalidArgument("a pessimistic transaction cannot delete a range; use an optimistic one", "pessimistic")
        if span.start not in span:
            raise InvalidArgument("the start of the range must be smaller than its end", "start")
        for own in (self._writes, self._ttls, self._increments):
            for key in [key for key in own if key in span]:
                del own[key]
        self._deleted.add(span)

    def _increment(self, key: bytes, delta: int, ttl_ms: int) -> None:
        """Combines an increment with the earlier write of its key, because a Commit has only one."""
        if key in self._writes or key in self._deleted:
            value = self._writes.get(key)
            self._write(key, add_to_value(key, value, delta), ttl_ms if value is None else self._ttls[key])
            return
        earlier = self._increments.get(key, OwnIncrement(0, ttl_ms))
        self._increments[key] = earlier._replace(delta=add(key, earlier.delta, delta))
        if self._has_unknown_reads:
            self._checks.add(key)

    def _has_unsent_read(self, key: bytes) -> bool:
        """Whether the key was read, although the Commit does not list it among its reads."""
        return not self._serializable and (key in self._keys_read or any(key in span for span in self._spans_read))

    async def _context(self) -> RequestContext:
        token = await self._locks.read_token(self._limit.step()) if self._locks else self._token
        return RequestContext(transaction=token)

    def _keys_to_commit(self) -> set[bytes]:
        return self._checks | self._writes.keys() | self._increments.keys()

    def _primary(self) -> Optional[bytes]:
        """The smallest key of the Commit, which decides its outcome. `None` if there is nothing to commit."""
        return min((*self._keys_to_commit(), *(span.start for span in self._deleted.spans[:1])), default=None)

    async def _read_many(self, keys: list[bytes], conflict: bool = True) -> list[Optional[Entry]]:
        beginning, context = self._beginning, await self._context()
        entries = await read_keys(self._gateways, self._limit.step(), keys, context, beginning)
        if conflict is not False:
            self._keys_read.update(keys)
        return entries

    async def _read(self, key: bytes, conflict: bool = True) -> GetResponse:
        beginning, context = self._beginning, await self._context()
        response = await read_key(self._gateways, self._limit.step(), key, context, beginning)
        if conflict is not False:
            self._keys_read.add(key)
        return response

    def _own_entry(self, key: bytes, keys_only: bool) -> Optional[Entry]:
        value = self._writes[key]
        return None if value is None else Entry(key, b"" if keys_only else value, 0, to_seconds(self._ttls[key]))

    def _check_open(self) -> None:
        if self._closed:
            raise InvalidArgument("the transaction has ended; use it only until its function returns, or until commit or save")

    def _close(self) -> None:
        self._closed = True

    def _written_bytes(self) -> int:
        return sum(len(key) + len(value or b"") for key, value in self._writes.items()) + sum(map(len, self._increments))

    def _messages(self) -> list[wire.CommitRequest]:
        """The messages of the Commit call, each of bounded size. The first one contains the token."""
        written = self._written_bytes()
        if written > TRANSACTION_BYTES_MAX:
            limit = f"{TRANSACTION_BYTES_MAX >> 20} MiB"
            raise InvalidArgument(f"the transaction writes {written} bytes; the limit is {limit}", "writes")
        messages, size = [wire.CommitRequest(token=self._token)], 0

        def message_for(part_size: int) -> wire.CommitRequest:
            nonlocal size
            if size and size + part_size > _MESSAGE_BYTES:
                messages.append(wire.CommitRequest())
                size = 0
            size += part_size
            return messages[-1]

        for start, end in self._deleted.spans:
            deletion = wire.TransactionWrite.DeleteRange(end=end, to_last_key=not end)
            message_for(len(start) + len(end)).writes.add(key=start, delete_range=deletion)
        for key in sorted(self._keys_to_commit()):
            value = self._writes.get(key)
            write = message_for(len(key) + len(value or b"")).writes.add(key=key, put=value, ttl_ms=self._ttls.get(key))
            if key in self._increments:
                write.increment.delta, write.ttl_ms = self._increments[key]
                write.increment.check = key in self._checks or self._has_unsent_read(key)
            elif key not in self._writes:
                write.check.SetInParent()
            elif value is None:
                write.delete.SetInParent()
        if self._serializable:
            # Must be present even if nothing was read.
            messages[0].reads.SetInParent()
            for span in self._spans_read:
                message_for(len(span.start) + len(span.end)).reads.spans.add(start=span.start, end=span.end)
            for key in self._keys_read:
                message_for(len(key)).reads.keys.append(key)
        return messages


class Transaction:
    """Consistent reads, and writes that are applied atomically.

    `Client.transact` creates the transaction, commits it after the function has returned, and rolls it back if the
    function raises. Reads include the transaction's own writes, and have its timeout. Not thread-safe.

    The commit does not check a read with `conflict=False`. Use that where an outdated result does no harm.
    """

    def __init__(self, transaction: AsyncTransaction) -> None:
        self._inner = transaction

    get = blocking(AsyncTransaction.get)
    get_for_update = blocking(AsyncTransaction.get_for_update)
    get_many = blocking(AsyncTransaction.get_many)
    range = adapted(AsyncTransaction.range, lambda entries: block_on(entries._list()))
    put = delegated(AsyncTransaction.put)
    delete = delegated(AsyncTransaction.delete)
    delete_range = delegated(AsyncTransaction.delete_range)
    increment = delegated(AsyncTransaction.increment)
    check = delegated(AsyncTransaction.check)


class _OnePage(AsyncEntries):
    def __init__(self, read: Callable[[], Awaitable[EntryList]]) -> None:
        super().__init__()
        self._read = read

    async def _next_page(self) -> list[Entry]:
        entries = await self._read()
        self._version = entries.version
        self._finish()
        return entries


def _from_plain(run: Callable[[Transaction], Result]) -> Callable[[AsyncTransaction], Awaitable[Result]]:
    """Adapts the function of a blocking transaction."""

    async def call(inner: AsyncTransaction) -> Result:
        transaction = Transaction(inner)
        try:
            result = run(transaction)
        except StopIteration as stop:
            raise EscapedStop(stop) from None
        _check_finished(run, result, transaction)
        return result

    return call


def _check_finished(run: object, result: object, transaction: Transaction) -> None:
    """Refuses a coroutine or generator in the place of a result. Its writes have not happened, and never will."""
    frame = getattr(result, "cr_frame", None) or getattr(result, "gi_frame", None) or getattr(result, "ag_frame", None)
    if frame is None:
        return
    is_deferred = inspect.iscoroutinefunction(run) or inspect.isgeneratorfunction(run) or inspect.isasyncgenfunction(run)
    if is_deferred or any(value is transaction for value in frame.f_locals.values()):
        if inspect.iscoroutine(result):
            result.close()
        raise InvalidArgument("transact needs a plain function, not `async def` or a generator; nothing was written", "run")


def _overlay(entries: dict[bytes, Entry], own: dict[bytes, Optional[Entry]]) -> dict[bytes, Entry]:
    """Applies the transaction's own writes to the entries that were read."""
    for key, entry in own.items():
        if entry is None:
            entries.pop(key, None)
        else:
            entries[key] = entry
    return entries


def _read_span(span: Span, result: list[Entry], limit: Optional[int], reverse: bool) -> Span:
    """The span that a range read depends on. If the read reached its limit, the span ends at the last entry."""
    if limit is None or len(result) < limit:
        return span
    last = result[-1].key
    return Span(last, span.end) if reverse else Span(span.start, key_after(last))
