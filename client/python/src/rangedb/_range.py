"""Reads of ranges and of lists of keys.

Owns: continuing a read over several streams. Must not know: the own writes of transactions. Invariant: all entries have
the same read version and are in order, without gaps or duplicates, even if several gateways served them.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Generator, Iterator
from typing import Any, Optional

import grpc

from rangedb._blocking import block_on
from rangedb._data import Entry, Span, key_after, to_count, to_seconds
from rangedb._gateways import Gateway, Gateways
from rangedb._runtime import Stream, Work
from rangedb.errors import InvalidArgument, classify
from rangedb.v1.key_value_pb2 import BatchGetRequest, BatchGetResponse, RangeRequest, RangeResponse, RequestContext


class AsyncEntries(AsyncIterator[Entry], Coroutine[Any, Any, list[Entry]]):
    """The entries of a span. `await` returns them as a list, and `async for` fetches them on demand. After a
    cancellation the iteration can go on. It is a coroutine, so that it can become a task."""

    def __init__(self, finished: bool) -> None:
        self._finished = finished
        self._ready: deque[Entry] = deque()
        self._listing: Optional[Work[list[Entry]]] = None

    def __await__(self) -> Generator[Any, None, list[Entry]]:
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
                raise StopAsyncIteration
            self._ready.extend(await self._next_page())
        return self._ready.popleft()

    async def aclose(self) -> None:
        """Ends the read before its last entry."""
        self._ready.clear()
        self._finish()

    def _blocking(self) -> Iterator[Entry]:
        try:
            while not self._finished:
                yield from block_on(self._next_page())
        finally:
            self._finish()

    def _coroutine(self) -> Work[list[Entry]]:
        # Created on demand, because Python warns of a coroutine that is never awaited.
        self._listing = self._listing or self._list()
        return self._listing

    async def _list(self) -> list[Entry]:
        try:
            while not self._finished:
                self._ready.extend(await self._next_page())
        except BaseException:
            # The next `await` goes on after the entries so far.
            self._listing = None
            raise
        entries, self._ready = list(self._ready), deque()
        return entries

    @abstractmethod
    async def _next_page(self) -> list[Entry]: ...

    def _finish(self) -> None:
        self._finished = True


class _StoredEntries(AsyncEntries):
    def __init__(self, gateways: Gateways, timeout: float, request: RangeRequest, finished: bool) -> None:
        super().__init__(finished)
        self._gateways = gateways
        self._timeout = timeout
        # Asks for the entries that have not arrived yet.
        self._request = request
        self._stream: Optional[Stream] = None

    async def _next_page(self) -> list[Entry]:
        page = await self._receive()
        if page is None:
            self._finish()
            return []
        request = self._request
        limited = request.limit > 0
        _advance(request, page)
        if (limited and request.limit == 0) or (request.end and request.start >= request.end):
            self._finish()
        return [Entry(entry.key, entry.value, entry.version, to_seconds(entry.ttl_ms)) for entry in page.entries]

    async def _receive(self) -> Optional[RangeResponse]:
        # A stream breaks if its gateway fails or its timeout expires. The next stream continues after the last entry,
        # at the same version. If its first page is empty, there are no more entries.
        if self._stream is not None:
            try:
                page: Optional[RangeResponse] = await self._stream.read()
                return page
            except grpc.RpcError as error:
                failure = classify(error)
                if failure.final and not self._gateways.needs_login(failure):
                    raise failure.error from error
        return None if self._finished else await self._gateways.call(self._open, self._timeout)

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
) -> AsyncEntries:
    """Reads the entries of a span. Pages are fetched on demand, each within `timeout` seconds."""
    if isinstance(limit, int) and limit < 0:
        raise InvalidArgument(f"the limit {limit} is negative; omit it to read all entries", "limit")
    request = RangeRequest(
        start=span.start,
        end=span.end,
        limit=to_count(limit or 0, "limit"),
        reverse=reverse,
        keys_only=keys_only,
        context=context,
    )
    return _StoredEntries(gateways, timeout, request, finished=limit == 0)


async def read_keys(
    gateways: Gateways, timeout: float, keys: list[bytes], context: Optional[RequestContext]
) -> list[Optional[Entry]]:
    """Reads keys at one version."""
    if not keys:
        return []
    request = BatchGetRequest(keys=keys, context=context)
    response: BatchGetResponse = await gateways.unary(lambda it: it.key_value.BatchGet, request, timeout)
    found = zip(keys, response.values)
    return [Entry(key, it.value, it.version, to_seconds(it.ttl_ms)) if it.found else None for key, it in found]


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
    if request.context.consistency.HasField("stale"):
        # A stale read cannot name its version.
        request.context.Clear()
    if not request.context.transaction:
        request.context.at_version = page.version
