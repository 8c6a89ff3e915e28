"""Reads of ranges and of lists of keys. A read may continue over several streams.

Invariant: all entries have the same read version and are in order, without gaps or duplicates, even if several gateways
served them.
"""

from abc import abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Generator, Iterator
from typing import Any, Optional

import grpc

from rangedb._beginning import Beginning
from rangedb._blocking import block_on
from rangedb._data import CommonPrefix, Data, Directory, Entry, Span, key_after, to_count
from rangedb._gateways import Attempt, Gateway, Gateways
from rangedb._limit import Limit
from rangedb._misuse import OnePass, OneReader
from rangedb._runtime import Stream, Work
from rangedb._share import Operation
from rangedb.errors import InvalidArgument, NotSupported, RangeDBError, classify
from rangedb.v1.key_value_pb2 import (
    BatchGetRequest,
    BatchGetResponse,
    GetRequest,
    GetResponse,
    RangeRequest,
    RangeResponse,
    RequestContext,
)

# Makes an `Entry` of a tuple with all its fields, in half the time of the constructor.
_new = tuple.__new__


class EntryList(list[Entry]):
    """All entries of a read."""

    # The version of the read, also if there is no entry.
    version = 0


class Entries(Iterator[Entry]):
    """The entries of a span, fetched on demand. After an error or an interruption the iteration can go on.

    It is true if the read has any entry. A second pass after the last one raises.
    """

    def __init__(self, entries: AsyncEntries) -> None:
        self._entries = entries

    def __del__(self) -> None:
        self.close()

    @property
    def version(self) -> int:
        """The version of the read, also if it has no entry. A watch with it as `after_version` has all later changes.

        Before the iteration, this fetches the first page.
        """
        if not (self._entries._version or self._entries._finished):
            block_on(self._entries._fetch())
        return self._entries.version

    def __bool__(self) -> bool:
        entries = self._entries
        while not (entries._pass.has_items or entries._finished):
            block_on(entries._fetch())
        return entries._pass.has_items

    def __iter__(self) -> Iterator[Entry]:
        self._entries._pass.begin()
        # A plain iterator, which `islice` and the like may ask again after its end.
        return iter(self.__next__, None)

    def __next__(self) -> Entry:
        entries = self._entries
        while not entries._ready:
            if entries._finished:
                entries._pass.is_over = True
                raise StopIteration
            block_on(entries._fetch())
        return entries._ready.popleft()

    def close(self) -> None:
        """Ends the read before its last entry."""
        self._entries._ready.clear()
        self._entries._finish()


class AsyncEntries(AsyncIterator[Entry], Coroutine[Any, Any, list[Entry]]):
    """The entries of a span. `await` returns them as a list, and `async for` fetches them on demand. After a
    cancellation the iteration can go on. It is a coroutine, so that it can become a task."""

    def __init__(self) -> None:
        self._finished = False
        self._version = 0
        self._ready: deque[Entry] = deque()
        self._reader = OneReader()
        self._pass = OnePass()
        self._listing: Optional[Work[EntryList]] = None

    @property
    def version(self) -> int:
        """The version of the read, also if it has no entry. It is known after `await`, or once the loop has begun."""
        if not self._version:
            raise RangeDBError("the range has no version yet; read its entries first")
        return self._version

    def __bool__(self) -> bool:
        if self._pass.has_items or self._finished:
            return self._pass.has_items
        # asyncio tests the coroutine of a task when it describes the task.
        if self._listing is None:
            raise RangeDBError("the range is not read yet; write `if await db.range(…)`")
        return True

    def __aiter__(self) -> AsyncEntries:
        self._pass.begin()
        return self

    def __await__(self) -> Generator[Any, None, EntryList]:
        return self._coroutine().__await__()

    def send(self, value: Any) -> Any:
        return self._coroutine().send(value)

    def throw(self, *exception: Any) -> Any:
        return self._coroutine().throw(*exception)

    def close(self) -> None:
        self._coroutine().close()

    async def __anext__(self) -> Entry:
        while not self._ready:
            if self._finished:
                self._pass.is_over = True
                raise StopAsyncIteration
            await self._fetch()
        return self._ready.popleft()

    async def aclose(self) -> None:
        """Ends the read before its last entry."""
        self._ready.clear()
        self._finish()

    def _coroutine(self) -> Work[EntryList]:
        # Created on demand, because Python warns of a coroutine that is never awaited.
        self._listing = self._listing or self._list()
        return self._listing

    async def _list(self) -> EntryList:
        self._pass.begin()
        try:
            while not self._finished:
                await self._fetch()
        except BaseException:
            # The next `await` goes on after the entries so far.
            self._listing = None
            raise
        entries, self._ready = EntryList(self._ready), deque()
        entries.version, self._pass.is_over = self._version, True
        return entries

    async def _fetch(self) -> None:
        with self._reader:
            self._ready.extend(await self._next_page())
            self._pass.has_items |= bool(self._ready)

    @abstractmethod
    async def _next_page(self) -> list[Entry]:
        """Also sets the version."""

    def _finish(self) -> None:
        self._finished = True


class _StoredEntries(AsyncEntries):
    def __init__(
        self, gateways: Gateways, timeout: float, request: RangeRequest, wants_entries: bool, beginning: Optional[Beginning]
    ) -> None:
        super().__init__()
        self._gateways = gateways
        self._beginning = beginning
        self._timeout = timeout
        # Asks for the entries that have not arrived yet.
        self._request = request
        self._wants_entries = wants_entries
        self._stream: Optional[Stream] = None
        # The last page was the result of a shared operation, and no other one follows it.
        self._is_complete = False

    async def _next_page(self) -> list[Entry]:
        try:
            page = await self._receive()
            if page is not None and self._stream is not None and self._version not in (0, page.version):
                # A transaction at read committed has no snapshot, so a later stream reads outside it.
                self._stream.cancel()
                self._stream = None
                self._request.context.CopyFrom(RequestContext(at_version=self._version))
                page = await self._receive()
            found = () if page is None else page.entries
            entries = [_new(Entry, (it.key, it.value, it.version, it.ttl_ms / 1000 or None)) for it in found]
            if page is not None and self._request.delimiter:
                if not page.delimited:
                    raise NotSupported("the gateway ignores the delimiter; it runs an older release")
                entries = [CommonPrefix(*entry) if it.is_prefix else entry for entry, it in zip(entries, found)]
        except BaseException:
            # After an interruption the page may be lost. The next stream repeats it.
            if self._stream is not None:
                self._stream.cancel()
            self._stream, self._is_complete = None, False
            raise
        if page is None:
            self._finish()
            return []
        self._version = self._version or page.version
        request = self._request
        limited = request.limit > 0
        _advance(request, page)
        is_at_end = (limited and request.limit == 0) or (request.end and request.start >= request.end)
        if is_at_end or self._is_complete or not self._wants_entries:
            self._finish()
        return entries if self._wants_entries else []

    async def _receive(self) -> Optional[RangeResponse]:
        limit = Limit.of(self._timeout)
        # A stream breaks if its gateway fails or its timeout expires. The next stream continues after the last entry,
        # at the same version. If its first page is empty, there are no more entries.
        if self._stream is not None:
            try:
                later: Optional[RangeResponse] = await self._stream.read()
                return later
            except grpc.RpcError as error:
                failure = classify(error)
                if failure.final and not self._gateways.may_renew(failure):
                    raise failure.error from error
        if self._finished:
            return None
        if self._version:
            return await self._gateways.call(self._open, limit.step())
        first = Operation("range", self._request)
        page: Optional[RangeResponse] = await _read(self._gateways, self._open, limit.step(), first, self._beginning)
        self._is_complete = first.is_complete
        return page

    async def _open(self, gateway: Gateway, seconds: float, _repeated: bool) -> Optional[RangeResponse]:
        stream = self._gateways.stream(gateway.key_value.Range, self._request, timeout=seconds)
        first: Optional[RangeResponse] = await stream.read()
        self._stream = stream
        return first

    def _finish(self) -> None:
        super()._finish()
        if self._stream is not None:
            self._stream.cancel()


def read_range(
    gateways: Gateways,
    timeout: float,
    span: Span,
    limit: Optional[int] = None,
    reverse: bool = False,
    keys_only: bool = False,
    context: Optional[RequestContext] = None,
    after: Optional[Data] = None,
    beginning: Optional[Beginning] = None,
    directory: Optional[Directory] = None,
) -> AsyncEntries:
    """Reads the entries of a span. Pages are fetched on demand, each within `timeout` seconds."""
    if isinstance(limit, int) and limit < 0:
        raise InvalidArgument(f"the limit {limit} is negative; omit it to read all entries", "limit")
    rest = span.after(after, reverse)
    # Servers refuse empty bounds.
    span, limit = (rest, limit) if rest else (span, 0)
    request = RangeRequest(
        start=span.start,
        end=span.end,
        # A read without entries still has a version.
        limit=1 if limit == 0 else to_count(limit or 0, "limit"),
        reverse=reverse,
        keys_only=keys_only or limit == 0,
        context=context,
    )
    if directory:
        request.prefix, request.delimiter = directory
    return _StoredEntries(gateways, timeout, request, limit != 0, beginning)


def read_key(
    gateways: Gateways, timeout: float, key: bytes, context: Optional[RequestContext], beginning: Optional[Beginning] = None
) -> Work[GetResponse]:
    request = GetRequest(key=key, context=context)
    attempt = gateways.attempt(lambda it: it.key_value.Get, request)
    return _read(gateways, attempt, timeout, Operation("get", request), beginning)


async def read_keys(
    gateways: Gateways,
    timeout: float,
    keys: list[bytes],
    context: Optional[RequestContext],
    beginning: Optional[Beginning] = None,
) -> list[Optional[Entry]]:
    """Reads keys at one version."""
    if not keys:
        return []
    request = BatchGetRequest(keys=keys, context=context)
    attempt = gateways.attempt(lambda it: it.key_value.BatchGet, request)
    response: BatchGetResponse = await _read(gateways, attempt, timeout, Operation("batch_get", request), beginning)
    found = zip(keys, response.values)
    return [_new(Entry, (key, it.value, it.version, it.ttl_ms / 1000 or None)) if it.found else None for key, it in found]


async def count_range(gateways: Gateways, timeout: float, span: Span, context: Optional[RequestContext]) -> int:
    """Counts the keys of a span at one version. Nothing but the number is transferred."""
    request = RangeRequest(start=span.start, end=span.end, count_only=True, context=context)

    async def attempt(gateway: Gateway, seconds: float, _repeated: bool) -> int:
        stream = gateways.stream(gateway.key_value.Range, request, timeout=seconds)
        count = 0
        while (response := await stream.read()) is not None:
            count += response.count
        return count

    # An attempt that is interrupted begins to count again.
    return await gateways.call(attempt, timeout, long=True)


def _read(
    gateways: Gateways, attempt: Attempt[Any], timeout: float, operation: Operation, beginning: Optional[Beginning]
) -> Work[Any]:
    """With `beginning`, the read belongs to that transaction, and its request has no token yet."""
    return beginning.read(attempt, timeout, operation) if beginning else gateways.call(attempt, timeout, shared=operation)


def _advance(request: RangeRequest, page: RangeResponse) -> None:
    """Changes the request so that it continues after the page."""
    if not page.entries:
        return
    last = page.entries[-1].key
    if request.reverse:
        request.end = last
    else:
        request.start = key_after(last)
    request.limit = max(request.limit - len(page.entries), 0)
    fix_version(request.context, page.version)


def fix_version(context: RequestContext, version: int) -> None:
    """Makes the context of a read name the version that the read has got."""
    if context.consistency.HasField("stale"):
        # A stale read cannot name its version.
        context.Clear()
    if not context.transaction:
        context.at_version = version
