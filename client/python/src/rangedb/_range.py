"""Range reads.

Owns: continuing a read over several streams. Must not know: the own writes of transactions. Invariant: all entries have
the same read version and are in order, without gaps or duplicates, even if several gateways served them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Optional

import grpc

from rangedb._data import Entry, Span, key_after, to_seconds
from rangedb._gateways import Gateway, Gateways
from rangedb.errors import InvalidArgument, classify
from rangedb.v1.key_value_pb2 import RangeRequest, RangeResponse, RequestContext


def read_range(
    gateways: Gateways,
    timeout: float,
    span: Span,
    limit: Optional[int] = None,
    reverse: bool = False,
    keys_only: bool = False,
    transaction: bytes = b"",
) -> Iterator[Entry]:
    """Reads the entries of a span. Pages are fetched on demand, each within `timeout` seconds."""
    if limit is not None and limit < 0:
        raise InvalidArgument(f"the limit {limit} is negative; omit it to read all entries", "limit")
    request = RangeRequest(
        start=span.start,
        end=span.end,
        limit=limit or 0,
        reverse=reverse,
        keys_only=keys_only,
        context=RequestContext(transaction=transaction),
    )
    return iter(()) if limit == 0 else _entries(gateways, timeout, request)


def count_range(gateways: Gateways, timeout: float, span: Span) -> int:
    """Counts the keys of a span at one version. Nothing but the number is transferred."""
    request = RangeRequest(start=span.start, end=span.end, count_only=True)

    def attempt(gateway: Gateway, seconds: float, _repeated: bool) -> int:
        responses: Iterator[RangeResponse] = gateway.key_value.Range(request, timeout=seconds)
        return sum(response.count for response in responses)

    # An attempt that is interrupted begins to count again.
    return gateways.call(attempt, timeout, long=True)


def _entries(gateways: Gateways, timeout: float, request: RangeRequest) -> Iterator[Entry]:
    # A stream breaks if its gateway fails or its timeout expires. The next stream continues after the last entry, at
    # the same version. If its first page is empty, there are no more entries.
    limited = request.limit > 0
    while True:
        pages = _Pages(gateways, timeout, request)
        try:
            for page in pages:
                for entry in page.entries:
                    yield Entry(entry.key, entry.value, entry.version, to_seconds(entry.ttl_ms))
                _advance(request, page)
                if limited and request.limit == 0:
                    return
        finally:
            pages.cancel()
        if not pages.broken or (request.end and request.start >= request.end):
            return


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
    if not request.context.transaction:
        request.context.at_version = page.version


class _Pages:
    """The pages of one stream. `broken` is true if the stream ended before the read was complete."""

    def __init__(self, gateways: Gateways, timeout: float, request: RangeRequest) -> None:
        self.broken = False
        # A grpc.Call that is also an iterator; gRPC has no public type for it.
        self._stream: Any = None
        self._first: RangeResponse = gateways.call(lambda *attempt: self._open(request, *attempt), timeout)

    def _open(self, request: RangeRequest, gateway: Gateway, seconds: float, _repeated: bool) -> RangeResponse:
        self._stream = gateway.key_value.Range(request, timeout=seconds)
        first: RangeResponse = next(self._stream)
        return first

    def __iter__(self) -> Iterator[RangeResponse]:
        yield self._first
        try:
            yield from self._stream
        except grpc.RpcError as error:
            failure = classify(error)
            if failure.final:
                raise failure.error from error
            self.broken = True

    def cancel(self) -> None:
        self._stream.cancel()
