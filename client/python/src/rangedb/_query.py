"""Queries.

Owns: their request, and the rows of their result. Must not know: the language. Invariants: a parameter never becomes a
part of the text; no integer is rounded in either direction.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

from rangedb._gateways import Gateway, Gateways
from rangedb.errors import InvalidArgument, RangeDBError
from rangedb.v1.key_value_pb2 import RequestContext
from rangedb.v1.queries_pb2 import QueryRequest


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

    def __iter__(self) -> Iterator[dict[str, Any]]:
        return iter(self.rows)

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, position: int) -> dict[str, Any]:
        return self.rows[position]


def query_request(
    sql: str, parameters: Sequence[object], context: RequestContext | None, no_index: bool
) -> QueryRequest:
    if not isinstance(sql, str):
        raise InvalidArgument(f"the query is of type {type(sql).__name__}; it must be str", "sql")
    if not isinstance(parameters, (list, tuple)):
        raise InvalidArgument("the parameters must be a list or a tuple, also if there is only one", "parameters")
    try:
        texts = [_to_json(parameter) for parameter in parameters]
        return QueryRequest(sql=sql, parameters=texts, context=context, no_index=no_index)
    except (TypeError, ValueError) as error:
        raise InvalidArgument(f"the query or a parameter cannot be sent: {error}", "parameters") from None


async def run_query(gateways: Gateways, timeout: float, request: QueryRequest) -> QueryResult:
    async def attempt(gateway: Gateway, seconds: float, _repeated: bool) -> QueryResult:
        stream = gateways.stream(gateway.queries.Query, request, timeout=seconds)
        result, is_complete = QueryResult(), False
        try:
            while (part := await stream.read()) is not None:
                result.columns.extend(part.columns)
                result.rows.extend(dict(zip(result.columns, map(_from_json, row.cells))) for row in part.rows)
                result.version, result.rows_examined = part.version, part.statistics.rows_examined
                result.indexes, is_complete = list(part.statistics.indexes), part.HasField("statistics")
        except BaseException:
            stream.cancel()
            raise
        if not is_complete:
            raise RangeDBError("the result of the query has no end")
        return result

    # An attempt that is interrupted begins again, so all rows have one version.
    return await gateways.call(attempt, timeout, long=True)


def _to_json(value: object) -> str:
    if isinstance(value, (list, tuple, set, frozenset)):
        return f"[{','.join(map(_to_json, value))}]"
    if isinstance(value, (bytes, bytearray, memoryview)):
        value = {"base64": base64.b64encode(value).decode()}
    if isinstance(value, Decimal) and value.is_finite():
        return str(value)
    return json.dumps(value, allow_nan=False, ensure_ascii=False)


def _from_json(cell: str) -> Any:
    try:
        return json.loads(cell)
    except ValueError:
        # Python refuses to convert an integer with thousands of digits.
        return json.loads(cell, parse_int=lambda digits: int(digits) if len(digits) < 640 else Decimal(digits))
