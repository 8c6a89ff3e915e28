"""The request of a query, and the rows of its result.

Invariants: a parameter never becomes a part of the text; no integer is rounded in either direction.
"""

import base64
import json
from collections import deque
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, NamedTuple

import grpc

from rangedb._blocking import block_on, blocking
from rangedb._gateways import Gateway, Gateways
from rangedb._misuse import OMITTED, OnePass, OneReader
from rangedb._range import fix_version
from rangedb._runtime import Stream
from rangedb.errors import InvalidArgument, RangeDBError, Unavailable, classify
from rangedb.v1.key_value_pb2 import RequestContext
from rangedb.v1.queries_pb2 import ExecuteRequest, ExecuteResponse, QueryRequest

# With options, `json.dumps` makes an encoder for each call.
_encode = json.JSONEncoder(allow_nan=False, ensure_ascii=False).encode


@dataclass
class QueryResult:
    """The whole result of a query. Iterating over it, `len` and `result[0]` refer to its rows."""

    columns: list[str] = field(default_factory=list)
    # By the names of the columns. A missing field is `None`, and bytes that are not UTF-8 are `{"base64": "…"}`.
    rows: list[dict[str, Any]] = field(default_factory=list)
    # All rows show the snapshot of this version.
    version: int = 0
    # The rows that storage nodes have read to evaluate the filter.
    rows_examined: int = 0
    # The indexes that at least one range has used.
    indexes: list[str] = field(default_factory=list)
    # Likely mistakes in the query, such as a field that no row has.
    notices: list[str] = field(default_factory=list)
    # Asks for the next page, if the query had a `cursor`. `None` after the last page.
    cursor: str | None = None

    def __iter__(self) -> Iterator[dict[str, Any]]:
        return iter(self.rows)

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, position: int) -> dict[str, Any]:
        return self.rows[position]


class _Request(NamedTuple):
    message: ExecuteRequest
    metadata: tuple[tuple[str, str], ...]


class _Reader:
    """The responses of a query. `summary` gets all but their rows.

    A result has one order at one version. So a later `open` runs the query again, and skips the rows so far.
    """

    def __init__(self, gateways: Gateways, request: _Request) -> None:
        self._gateways, self._request, self._metadata = gateways, request.message, request.metadata
        self._stream: Stream | None = None
        self.summary = QueryResult()
        self.is_complete = False
        # False while a later stream has brought no new row, and after an interruption.
        self.may_continue = True
        self._is_silent = False
        # The number of returned rows, how many of them the stream has yet to repeat, and the cells of the last one.
        self._count = self._repeated = 0
        self._last_row: list[str] = []

    async def open(self, gateway: Gateway, whole_time: float | None, part_time: float | None) -> list[dict[str, Any]]:
        """Returns the first rows."""
        self._gateway, self._is_silent, self._repeated = gateway, False, self._count
        if self.summary.columns:
            fix_version(self._request.query.context, self.summary.version)
        execute = gateway.queries.Execute
        metadata = (*execute.keywords["metadata"], *self._metadata)
        self._stream = self._gateways.stream(execute, self._request, timeout=whole_time, metadata=metadata)
        return await self.read(part_time)

    async def read(self, seconds: float | None) -> list[dict[str, Any]]:
        """Returns the rows of the next response."""
        assert self._stream is not None
        timer = None if seconds is None else self._gateways.runtime.timer(seconds, self._time_out)
        try:
            response = await self._stream.read()
            if response is None:
                raise RangeDBError("the result of the query has no end")
            if response.part.HasField("statistics"):
                # A call that is read to its end need not be cancelled.
                await self._stream.read()
            return self._accept(response)
        except BaseException as error:
            self.may_continue &= isinstance(error, grpc.RpcError)
            self.cancel()
            raise
        finally:
            if timer is not None:
                timer.cancel()

    def cancel(self) -> None:
        if self._stream is not None:
            self._stream.cancel()

    def fail(self, error: grpc.RpcError) -> RangeDBError:
        """Returns the error for a failed `read`. Later calls avoid a gateway that has failed."""
        failure = classify(error)
        self.may_continue &= not (failure.final or self._gateways.closed)
        if self._gateways.closed:
            return RangeDBError("the client is closed")
        if not failure.final:
            self._gateways.leave(self._gateway)
        if self._is_silent:
            return Unavailable(f"{self._gateway.address} sent no part of the result within the timeout")
        return failure.error

    def _time_out(self) -> None:
        self._is_silent = True
        self.cancel()

    def _accept(self, response: ExecuteResponse) -> list[dict[str, Any]]:
        summary, part = self.summary, response.part
        summary.columns, summary.version = list(part.columns) or summary.columns, part.version
        summary.rows_examined, summary.indexes = part.statistics.rows_examined, list(part.statistics.indexes)
        summary.notices, summary.cursor = list(response.notices), response.cursor or None
        skipped, is_last = min(self._repeated, len(part.rows)), part.HasField("statistics")
        self._repeated -= skipped
        if is_last if self._repeated else skipped and list(part.rows[skipped - 1].cells) != self._last_row:
            raise Unavailable("the query was interrupted, and had other rows when it was repeated")
        rows = [dict(zip(summary.columns, values)) for values in _values_of(part.rows[skipped:])]
        if rows:
            self._count, self._last_row, self.may_continue = self._count + len(rows), list(part.rows[-1].cells), True
        self.is_complete = is_last
        return rows


class AsyncRows(AsyncIterator[dict[str, Any]]):
    """`Rows` for `async with` and `async for`. After the cancellation of a task that waits for a row, it raises."""

    def __init__(self, gateways: Gateways, timeout: float, request: _Request) -> None:
        self._gateways, self._timeout = gateways, timeout
        self._reader = _Reader(gateways, request)
        self._ready: deque[dict[str, Any]] = deque()
        self._is_closed = False
        self._fetching = OneReader()
        self._pass = OnePass()

    @property
    def summary(self) -> QueryResult:
        """The result without its rows: `columns` and `version` from the beginning on, the rest after the last row."""
        return self._reader.summary

    async def _begin(self) -> None:
        if not (self.summary.columns or self._is_closed):
            await self._open()

    async def _open(self) -> None:
        async def attempt(gateway: Gateway, seconds: float, _repeated: bool) -> list[dict[str, Any]]:
            return await self._reader.open(gateway, None, seconds)

        with self._fetching:
            self._add(await self._gateways.call(attempt, self._timeout, long=True))
        if self._is_closed:
            self._close()

    def _add(self, rows: list[dict[str, Any]]) -> None:
        self._ready.extend(rows)
        self._pass.has_items |= bool(rows)

    async def _fetch(self) -> bool:
        """Waits for rows. False at the end."""
        await self._begin()
        while not (self._ready or self._reader.is_complete or self._is_closed):
            try:
                with self._fetching:
                    self._add(await self._reader.read(self._timeout))
            except grpc.RpcError as error:
                if self._is_closed:
                    break
                failure = self._reader.fail(error)
                if not self._reader.may_continue:
                    raise failure from error
                self._reader.may_continue = False
                await self._open()
        self._pass.is_over = not self._ready
        return bool(self._ready)

    def _close(self) -> None:
        self._is_closed = self._pass.is_over = True
        self._ready.clear()
        self._reader.cancel()

    def __bool__(self) -> bool:
        if not (self._pass.has_items or self._reader.is_complete):
            raise RangeDBError("the rows are not read yet; iterate over them, or write `if await db.query(…)`")
        return self._pass.has_items

    def __aiter__(self) -> AsyncRows:
        self._pass.begin()
        return self

    async def __anext__(self) -> dict[str, Any]:
        if not self._ready and not await self._fetch():
            raise StopAsyncIteration
        return self._ready.popleft()

    async def aclose(self) -> None:
        """Ends the query before its last row."""
        self._close()

    async def __aenter__(self) -> AsyncRows:
        if self._is_closed:
            raise RangeDBError("this query is closed; call query_stream again for each `with`")
        await self._begin()
        return self

    async def __aexit__(self, *_exception: object) -> None:
        self._close()


class Rows(Iterator[dict[str, Any]]):
    """The rows of a query, fetched on demand. Leaving its `with` block closes it.

    It is true if the result has any row. A second pass after the last one raises.
    """

    def __init__(self, rows: AsyncRows) -> None:
        self._inner = rows

    close = blocking(AsyncRows.aclose)

    @property
    def summary(self) -> QueryResult:
        """The result without its rows: `columns` and `version` from the beginning on, the rest after the last row."""
        return self._inner.summary

    def __bool__(self) -> bool:
        return self._inner._pass.has_items or block_on(self._inner._fetch())

    def __iter__(self) -> Iterator[dict[str, Any]]:
        self._inner._pass.begin()
        # A plain iterator, which `islice` and the like may ask again after its end.
        return iter(self.__next__, None)

    def __next__(self) -> dict[str, Any]:
        if not self._inner._ready and not block_on(self._inner._fetch()):
            raise StopIteration
        return self._inner._ready.popleft()

    def __enter__(self) -> Rows:
        block_on(self._inner.__aenter__())
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()


def query_request(
    sql: str,
    parameters: Sequence[object],
    context: RequestContext | None,
    no_index: bool,
    cursor: str | None,
    latest: bool,
) -> _Request:
    if not isinstance(sql, str):
        raise InvalidArgument(f"the query is of type {type(sql).__name__}; it must be str", "sql")
    if not isinstance(parameters, (list, tuple)):
        raise InvalidArgument("the parameters must be a list or a tuple, also if there is only one", "parameters")
    cursor = None if cursor is OMITTED else "" if cursor is None else cursor
    if not (cursor is None or (isinstance(cursor, str) and cursor.isascii())):
        raise InvalidArgument('the cursor must be None, "" or that of the previous page', "cursor")
    try:
        texts = [_to_json(parameter) for parameter in parameters]
        query = QueryRequest(sql=sql, parameters=texts, context=context, no_index=no_index)
        return _Request(ExecuteRequest(query=query, cursor=cursor), (("rangedb-latest", "true"),) if latest else ())
    except (TypeError, ValueError) as error:
        raise InvalidArgument(f"the query or a parameter cannot be sent: {error}", "parameters") from None


async def run_query(gateways: Gateways, timeout: float, request: _Request) -> QueryResult:
    async def attempt(gateway: Gateway, seconds: float, _repeated: bool) -> QueryResult:
        reader = _Reader(gateways, request)
        rows = await reader.open(gateway, seconds, None)
        while not reader.is_complete:
            rows.extend(await reader.read(None))
        reader.summary.rows = rows
        return reader.summary

    # An attempt that is interrupted begins again, so all rows have one version.
    return await gateways.call(attempt, timeout, long=True)


def _to_json(value: object) -> str:
    if isinstance(value, (list, tuple, set, frozenset)):
        return f"[{','.join(map(_to_json, value))}]"
    if isinstance(value, (bytes, bytearray, memoryview)):
        value = {"base64": base64.b64encode(value).decode()}
    if isinstance(value, Decimal) and value.is_finite():
        return str(value)
    return _encode(value)


def _values_of(rows: Sequence[Any]) -> Any:
    """Each cell is a JSON text. One call of the parser for all of them is several times faster than one for each."""
    text = f"[{','.join([f'[{",".join(row.cells)}]' for row in rows])}]"
    try:
        return json.loads(text)
    except ValueError:
        # Python refuses to convert an integer with thousands of digits.
        return json.loads(text, parse_int=lambda digits: int(digits) if len(digits) < 640 else Decimal(digits))
