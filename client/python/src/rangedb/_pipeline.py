"""Sends the small calls of one turn of the event loop in one Pipeline.

It replaces methods of the generated stub, so retries and failover are those of separate calls. Invariant: a write
without a result of its own fails as one that may have been applied, unless the stream was refused.
"""

import asyncio
import math
from functools import partial
from typing import Any

import grpc
from grpc import aio

from rangedb._cluster import refusing_cluster
from rangedb._limit import MARGIN_MS_MAX, operation_ms
from rangedb._runtime import Runtime
from rangedb.errors import InvalidArgument, NotAuthenticated, classify
from rangedb.status_pb2 import Status
from rangedb.v1 import key_value_pb2 as wire

# The methods of the stub, and their fields in a `PipelineOperation`.
_FIELDS = {"Get": "get", "BatchGet": "batch_get", "Put": "put", "Delete": "delete", "Increment": "increment"}
_OPERATIONS_MAX = 256
_REQUEST_BYTES_MAX = 16 << 10
_TIMEOUT_MS_MAX = 60_000
_CODES = {code.value[0]: code for code in grpc.StatusCode}

_Calls = list[tuple[wire.PipelineOperation, "asyncio.Future[Any]"]]


class Pipeline:
    def __init__(self, runtime: Runtime, stub: Any) -> None:
        self._runtime, self._stub = runtime, stub
        self._unsent: _Calls = []
        # The calls without a result, and their time limits.
        self._open: dict[asyncio.Future[Any], asyncio.TimerHandle] = {}
        for method, field in _FIELDS.items():
            setattr(stub, method, partial(self.call, getattr(stub, method), field))

    def close(self) -> None:
        """A task that is cancelled before its start cannot fail its calls."""
        for result in self._open:
            _fail(result, _lost("the client is closed"))

    def call(self, separate: Any, field: str, request: Any, timeout: float) -> Any:
        context = request.context
        is_plain = not (context.retry or context.transaction or context.at_version or context.HasField("consistency"))
        if not is_plain or request.ByteSize() > _REQUEST_BYTES_MAX:
            return separate(request, timeout=timeout)
        if len(self._unsent) in (0, _OPERATIONS_MAX):
            self._unsent = []
            self._runtime.spawn(self._send(self._unsent), "rangedb-pipeline")
        timeout_ms = math.ceil(min(max(timeout * 1000, 1), _TIMEOUT_MS_MAX))
        loop = asyncio.get_running_loop()
        result = loop.create_future()
        self._open[result] = loop.call_later(timeout_ms / 1000, lambda: _fail(result, _lost("no result in time")))
        result.add_done_callback(lambda _: self._open.pop(result).cancel())
        timeout_ms = operation_ms(timeout_ms)
        operation = wire.PipelineOperation(tag=len(self._unsent), timeout_ms=timeout_ms, **{field: request})
        self._unsent.append((operation, result))
        return result

    async def _send(self, calls: _Calls) -> None:
        if self._unsent is calls:
            self._unsent = []
        request = wire.PipelineRequest(operations=[operation for operation, _ in calls])
        seconds = (max(operation.timeout_ms for operation, _ in calls) + MARGIN_MS_MAX) / 1000
        try:
            stream = self._runtime.stream(self._stub.Pipeline(iter([request]), timeout=seconds))
            while (response := await stream.read()) is not None:
                for outcome in response.results:
                    _complete(calls[outcome.tag][1], outcome)
        except grpc.RpcError as error:
            failure = classify(error)
            if isinstance(failure.error, InvalidArgument) and failure.error.field == "proxy":
                # The calls are too large only together, so they are repeated.
                return
            # A gateway sends the results of all operations that it has started before it refuses the credentials.
            is_denied = isinstance(failure.error, NotAuthenticated)
            is_unsent = failure.refused or is_denied or refusing_cluster(error) is not None
            for operation, result in calls:
                if is_unsent or operation.WhichOneof("operation") in ("get", "batch_get"):
                    _fail(result, error)
        finally:
            ended = _lost("the pipeline has ended without the result")
            for _, result in calls:
                _fail(result, ended)


def _complete(result: asyncio.Future[Any], outcome: wire.PipelineResult) -> None:
    field = outcome.WhichOneof("result")
    if field == "error":
        error, status = outcome.error, Status()
        if error.HasField("detail"):
            status.details.add().Pack(error.detail)
        trailers = aio.Metadata(("grpc-status-details-bin", status.SerializeToString()))
        _fail(result, aio.AioRpcError(_CODES[error.code], aio.Metadata(), trailers, error.message, None))
    elif field and not result.done():
        result.set_result(getattr(outcome, field))


def _fail(result: asyncio.Future[Any], error: Exception) -> None:
    if not result.done():
        result.set_exception(error)


def _lost(message: str) -> aio.AioRpcError:
    return aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, aio.Metadata(), aio.Metadata(), message, None)
