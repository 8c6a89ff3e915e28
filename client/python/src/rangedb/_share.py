"""Sends first attempts through `KeyValue.Share`: with asyncio, those that begin together in one request.

Retries and failover are those of plain calls. Invariants: an operation waits for no timer and for no other operation;
one without a result fails as an attempt that may have been applied, unless its whole request was refused.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import grpc
from grpc import aio

from rangedb import _time as time
from rangedb._asyncio import call_later
from rangedb._limit import operation_ms
from rangedb._runtime import Runtime, Timer
from rangedb.errors import InvalidArgument, classify
from rangedb.status_pb2 import Status
from rangedb.v1 import key_value_pb2 as wire
from rangedb.v1.transactions_pb2 import BeginRequest, BeginResponse

_OPERATION_BYTES_MAX = 16 << 10
_RANGE_LIMIT_MAX = 1000
_LIST_OPERATIONS_MAX = 256
# nginx takes 1 MiB by default.
_LIST_BYTES_MAX = 256 << 10
# Covers the tag, the timeout and the lengths of an operation.
_FRAME_BYTES = 32
# gRPC takes this many turns of the event loop to pass on a response that has arrived. So while requests are open, a
# list stays open as long, and the next calls of their callers join it. Otherwise lists would only ever get shorter.
_TURNS_MAX = 4
# The seconds for which a gateway without Share gets plain calls.
_PLAIN_FOR = 60.0
_METHOD = "/rangedb.v1.KeyValue/Share"
_CODES = {code.value[0]: code for code in grpc.StatusCode}
# Stands for the result of an operation that was not executed.
_ALONE = wire.PipelineResult(alone=wire.PipelineResult.Alone())


class Operation:
    """A call that may be shared. `field` is the name of its request in a `PipelineOperation`."""

    # For the first read of a transaction: its Begin, and what takes the response to that.
    begin: BeginRequest | None = None
    on_begun: Callable[[BeginResponse], None] | None = None
    # After the response to a range: it has no further page.
    is_complete = False

    def __init__(self, field: str, request: Any) -> None:
        self.field, self.request = field, request
        self.size_bytes, self.deadline = 0, 0.0

    @property
    def gains_alone(self) -> bool:
        """Whether a request of its own costs less than the plain calls: it saves the Begin, or a stream."""
        return self.begin is not None or self.field == "range"

    def add_to(self, request: wire.PipelineRequest, tag: int, now: float) -> None:
        timeout_ms = operation_ms(self.deadline - now)
        added = request.operations.add(tag=tag, timeout_ms=timeout_ms, **{self.field: self.request})
        if self.begin is not None:
            added.begin.CopyFrom(self.begin)

    def response(self, result: wire.PipelineResult) -> Any:
        """What the plain call would return or raise; `None` if the operation was not executed."""
        if self.on_begun is not None and result.HasField("begun"):
            self.on_begun(result.begun)
        kind = result.WhichOneof("result") or "begun"
        if kind == "error":
            raise _to_rpc_error(result.error)
        if kind == "range":
            self.is_complete = not result.more
        return None if kind == "alone" else getattr(result, kind)


class Sharing:
    """The Share requests to one gateway."""

    def __init__(self, runtime: Runtime, channel: Any) -> None:
        self._runtime = runtime
        self._gathers = runtime.usage.is_asyncio
        codecs = (wire.PipelineRequest.SerializeToString, wire.PipelineResponse.FromString)
        self._share = channel.unary_stream(_METHOD, *codecs, _registered_method=True)
        # One operation has one response, which is a unary call on the wire. That needs no thread or task of gRPC.
        self._share_one = channel.unary_unary(_METHOD, *codecs, _registered_method=True)
        self._plain_until = 0.0
        # The list that takes further operations, and all that have not ended.
        self._filling: _List | None = None
        self._lists: set[_List] = set()

    def takes(self, operation: Operation) -> bool:
        if not (self._gathers or operation.gains_alone):
            return False
        if self._plain_until and time.monotonic() < self._plain_until:
            return False
        # Where streams are refused, the outcome must not depend on whether the range has a second page.
        if operation.field == "range" and (
            not 0 < operation.request.limit <= _RANGE_LIMIT_MAX or self._runtime.stream_refusal()
        ):
            return False
        size_bytes: int = operation.request.ByteSize() + (0 if operation.begin is None else operation.begin.ByteSize())
        operation.size_bytes = size_bytes + _FRAME_BYTES
        return size_bytes <= _OPERATION_BYTES_MAX

    async def send(self, operation: Operation, seconds: float) -> Any:
        """Makes one attempt, and raises as a plain call. `None`: it was not executed, and needs a plain call."""
        operation.deadline = time.monotonic() + seconds
        result = None
        if self._gathers:
            shared = self._filling
            if shared is None or not shared.has_room(operation):
                shared = self._filling = _List()
                self._lists.add(shared)
                shared.loop.call_soon(self._flush, shared)
            try:
                result = await shared.add(operation)
            except asyncio.CancelledError:
                shared.cancel_if_abandoned()
                raise
        if result is None:
            result = await self._send_alone(operation) if operation.gains_alone else _ALONE
        return operation.response(result)

    def close(self) -> None:
        """A task that is cancelled before its start cannot end its operations."""
        for shared in self._lists:
            if not shared.loop.is_closed():
                shared.end(_ALONE if shared.call is None else _lost("the client is closed"))

    async def _send_alone(self, operation: Operation) -> wire.PipelineResult:
        request, now = wire.PipelineRequest(), time.monotonic()
        operation.add_to(request, 0, now)
        try:
            call = self._share_one(request, timeout=operation.deadline - now)
            response: wire.PipelineResponse | None = await self._runtime.response(call)
        except grpc.RpcError as error:
            if self._needs_plain_calls(error):
                return _ALONE
            raise
        except aio.UsageError:
            # The client was closed during this turn of the event loop.
            return _ALONE
        if response is None or not response.results:
            raise _lost("the request has ended without the result")
        return response.results[0]

    def _flush(self, shared: _List, turns_left: int = _TURNS_MAX) -> None:
        if self._filling is shared:
            if turns_left and len(self._lists) > 1:
                shared.loop.call_soon(self._flush, shared, turns_left - 1)
                return
            self._filling = None
        if shared.send(self._share):
            self._runtime.spawn(self._receive(shared), "rangedb-share")
        else:
            self._lists.discard(shared)

    async def _receive(self, shared: _List) -> None:
        outcome: wire.PipelineResult | grpc.RpcError | None = None
        has_results = False
        try:
            while isinstance(response := await shared.call.read(), wire.PipelineResponse):
                has_results = True
                shared.accept(response)
        except grpc.RpcError as error:
            if has_results:
                outcome = _lost(f"the request broke: {classify(error).error}")
            else:
                outcome = _ALONE if self._needs_plain_calls(error) else error
        finally:
            self._lists.discard(shared)
            if not shared.loop.is_closed():
                shared.end(outcome or _lost("the request has ended without the result"))

    def _needs_plain_calls(self, error: Any) -> bool:
        """Whether a request was refused for a reason that its operations would not meet on their own."""
        if error.code() is grpc.StatusCode.UNIMPLEMENTED:
            self._plain_until = time.monotonic() + _PLAIN_FOR
            return True
        refusal = classify(error).error
        return isinstance(refusal, InvalidArgument) and refusal.field == "proxy"


class _List:
    """The operations of one request, and their callers. An operation's tag is its position."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.call: Any = None
        self._entries: list[tuple[Operation, asyncio.Future[wire.PipelineResult | None]]] = []
        self._size_bytes = 0
        self._answered = 0
        # The response with the last results waits for the end of the request, which follows it at once. Its callers may
        # close the event loop, and gRPC would then log an error for the open call.
        self._last: wire.PipelineResponse | None = None
        # For a gateway that hangs. One timer serves all operations, and is set to the next deadline.
        self._timer: Timer | None = None

    def has_room(self, operation: Operation) -> bool:
        return len(self._entries) < _LIST_OPERATIONS_MAX and self._size_bytes + operation.size_bytes <= _LIST_BYTES_MAX

    def add(self, operation: Operation) -> asyncio.Future[wire.PipelineResult | None]:
        """The result is `None` if the operation has remained the only one, and was not sent."""
        result = self.loop.create_future()
        self._entries.append((operation, result))
        self._size_bytes += operation.size_bytes
        return result

    def send(self, share: Any) -> bool:
        """Begins the request, unless fewer than two callers still wait."""
        self._entries = entries = [entry for entry in self._entries if not entry[1].done()]
        if len(entries) < 2:
            self.end(None)
            return False
        request, now = wire.PipelineRequest(), time.monotonic()
        try:
            for tag, (operation, _) in enumerate(entries):
                operation.add_to(request, tag, now)
            deadlines = [operation.deadline for operation, _ in entries]
            self.call = share(request, timeout=max(deadlines) - now)
        except Exception:
            # A callback of the event loop has no caller. The plain calls raise the error to theirs.
            self.end(_ALONE)
            return False
        self._timer = call_later(min(deadlines) - now, self._expire)
        return True

    def accept(self, response: wire.PipelineResponse) -> None:
        self._answered += len(response.results)
        if self._answered < len(self._entries):
            self._deliver(response)
            self.cancel_if_abandoned()
        else:
            self._last = self._last or response

    def end(self, outcome: wire.PipelineResult | grpc.RpcError | None) -> None:
        """Gives the outcome to all callers that still wait."""
        if self._timer is not None:
            self._timer.cancel()
        self._deliver(self._last)
        for _, waiter in self._entries:
            if waiter.done():
                continue
            if isinstance(outcome, grpc.RpcError):
                waiter.set_exception(outcome)
            else:
                waiter.set_result(outcome)

    def cancel_if_abandoned(self) -> None:
        if self.call is not None and all(waiter.done() for _, waiter in self._entries):
            self.call.cancel()

    def _deliver(self, response: wire.PipelineResponse | None) -> None:
        for result in response.results if response else ():
            waiter = self._entries[result.tag][1]
            if not waiter.done():
                waiter.set_result(result)

    def _expire(self) -> None:
        self._deliver(self._last)
        now = time.monotonic()
        for operation, waiter in self._entries:
            if operation.deadline <= now and not waiter.done():
                waiter.set_exception(_rpc_error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"))
        if deadlines := [operation.deadline for operation, waiter in self._entries if not waiter.done()]:
            self._timer = call_later(min(deadlines) - now, self._expire)
        else:
            self.call.cancel()


def _to_rpc_error(error: wire.PipelineError) -> aio.AioRpcError:
    status = Status()
    if error.HasField("detail"):
        status.details.add().Pack(error.detail)
    queued = [("rangedb-queued", "true")] if error.queued else []
    code = _CODES.get(error.code, grpc.StatusCode.UNKNOWN)
    return _rpc_error(code, error.message, ("grpc-status-details-bin", status.SerializeToString()), *queued)


def _lost(message: str) -> aio.AioRpcError:
    return _rpc_error(grpc.StatusCode.CANCELLED, message)


def _rpc_error(code: grpc.StatusCode, message: str, *trailers: tuple[str, str | bytes]) -> aio.AioRpcError:
    return aio.AioRpcError(code, aio.Metadata(), aio.Metadata(*trailers), message, None)
