"""Watches, which continue on a new stream when theirs breaks.

Invariant: every change is returned once, in the order of versions, even if several gateways served the watch; a change
is returned only after all changes of its transaction have arrived.
"""

import random
from collections import deque
from collections.abc import AsyncIterator, Generator, Iterable, Iterator
from typing import Any, Literal, NamedTuple, Optional

import grpc

from rangedb import _time as time
from rangedb._blocking import block_on
from rangedb._data import Duration, Entry, Span, to_count, to_seconds
from rangedb._gateways import Gateway, Gateways
from rangedb._limit import to_wait
from rangedb._misuse import OneReader
from rangedb._runtime import Stream
from rangedb.errors import InvalidArgument, Overloaded, RangeDBError, classify
from rangedb.v1 import key_value_pb2 as wire

ChangeKind = Literal["put", "delete", "expire", "delete_range"]

_KINDS: dict[int, ChangeKind] = {
    wire.CHANGE_KIND_PUT: "put",
    wire.CHANGE_KIND_DELETE: "delete",
    wire.CHANGE_KIND_EXPIRE: "expire",
    wire.CHANGE_KIND_DELETE_RANGE: "delete_range",
}
# Minimum and maximum pause in seconds before a broken watch goes on.
_PAUSE_SHORTEST = 0.02
_PAUSE_LONGEST = 0.2
# Names the cluster of a watch in its response, and in the requests that continue it.
_CLUSTER_ID_METADATA = "rangedb-cluster-id"
# Asks a gateway to end the stream when it is cut off from the cluster.
_REQUIRE_PLACEMENT = ("rangedb-require-placement", "true")


class Change(NamedTuple):
    """A change of a key. Changes that were committed together have the same version.

    `expire` means that the database removed the key: its time to live was over, or its key space was full.
    `delete_range` means that all keys from `key` to `end` (exclusive; unbounded if empty) were deleted.
    """

    kind: ChangeKind
    key: bytes
    # Only for a put; empty for keys-only watches.
    value: Optional[bytes]
    version: int
    end: Optional[bytes] = None
    # If requested: the entry before the change; `None` if the key did not exist.
    previous: Optional[Entry] = None
    # For a put: its time to live in seconds, if it has one.
    ttl: Optional[float] = None


class Watch(Iterator[Change]):
    """The changes of some keys, as an iterator without an end.

    After a failure it goes on at any gateway, without a lost or repeated change. `version` is the version up to which
    all changes were returned: with it as `after_version`, another watch goes on after this one. The iteration can go on
    after an exception of a signal handler. One thread at a time may read from it, and any may call `close`.
    """

    def __init__(self, watch: AsyncWatch) -> None:
        self._watch = watch
        self._reader = OneReader()
        block_on(watch._begin())

    @property
    def version(self) -> int:
        return self._watch.version

    def __enter__(self) -> Watch:
        self._watch._check_open()
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends the watch. An iteration in another thread ends, too."""
        self._watch._close()

    def poll(self, timeout: Duration) -> Optional[Change]:
        """Returns the next change, or `None` if none arrives within `timeout` seconds. No change is lost by that.

        Raises `RangeDBError` if the watch is closed.
        """
        with self._reader:
            return block_on(self._watch.poll(timeout))

    def __next__(self) -> Change:
        with self._reader:
            change = block_on(self._watch._next())
        if change is None:
            raise StopIteration
        return change


class AsyncWatch(AsyncIterator[Change]):
    """A `Watch` for asyncio. It begins when it is entered with `async with`, awaited, or first iterated.

    A task that is cancelled while it waits for a change loses none: the next iteration returns it.
    """

    def __init__(self, gateways: Gateways, timeout: float, request: wire.WatchRequest) -> None:
        self._gateways = gateways
        self._timeout = timeout
        # `after_version` is the version up to which all changes have arrived.
        self._request = request
        # Changes that `next` returns, all of complete versions.
        self._ready: deque[Change] = deque()
        # Changes of a transaction whose other changes have not arrived yet.
        self._incomplete: deque[Change] = deque()
        self._closed = gateways.runtime.event()
        # A caller that waits with short timeouts must not restart a reconnection each time.
        self._receiving = gateways.runtime.resumable()
        # `None` until the watch has begun.
        self._stream: Optional[Stream] = None
        # Another cluster refuses to continue the watch, whatever its versions are.
        self._cluster_id: list[tuple[str, str]] = []
        self._version = request.after_version

    @property
    def version(self) -> int:
        return self._version

    def __await__(self) -> Generator[Any, None, AsyncWatch]:
        return self._begin().__await__()

    async def __aenter__(self) -> AsyncWatch:
        self._check_open()
        return await self._begin()

    async def __aexit__(self, *_exception: object) -> None:
        self._close()

    async def close(self) -> None:
        """Ends the watch. An iteration in another task ends, too."""
        self._close()

    async def poll(self, timeout: Duration) -> Optional[Change]:
        """See `Watch.poll`."""
        change = await self._next(time.monotonic() + to_wait(timeout))
        if change is None and self._closed.is_set():
            raise RangeDBError("the watch is closed")
        return change

    async def __anext__(self) -> Change:
        change = await self._next()
        if change is None:
            raise StopAsyncIteration
        return change

    async def _begin(self) -> AsyncWatch:
        try:
            await self._wait_until_begun()
        except BaseException:
            self._close()
            raise
        return self

    async def _wait_until_begun(self) -> None:
        if self._stream is None and not self._closed.is_set():
            await self._receiving.run(self._receive)

    def _check_open(self) -> None:
        if self._closed.is_set():
            raise RangeDBError("this watch is closed; call watch again for each `with`")

    def _close(self) -> None:
        self._closed.set()
        if self._stream is not None:
            self._stream.cancel()

    async def _next(self, deadline: Optional[float] = None) -> Optional[Change]:
        """Returns `None` if the watch is closed, or at the deadline."""
        # After a timeout another thread may be adding changes. Taking one before it ends could skip `version` ahead.
        while self._receiving.is_pending or not self._ready:
            seconds = None if deadline is None else max(deadline - time.monotonic(), 0)
            if self._closed.is_set() or not await self._receiving.run(self._receive, seconds):
                return None
        change = self._ready.popleft()
        if not self._ready:
            self._version = self._request.after_version
        elif self._ready[0].version > change.version:
            self._version = change.version
        return change

    async def _receive(self) -> None:
        """Waits for a response. If the stream breaks, opens another one."""
        if self._stream is None:
            await self._open()
            return
        try:
            if (response := await self._stream.read()) is not None:
                self._accept(response)
                if not self._gateways.closed and self._gateway not in await self._gateways.in_use():
                    # The next stream has the new credentials.
                    self._stream.cancel()
                return
        except grpc.RpcError as error:
            failure = classify(error)
            if failure.final and not self._gateways.may_renew(failure) and not self._closed.is_set():
                raise failure.error from error
        except BaseException:
            # After an interruption the response may be lost. The next stream repeats it.
            self._stream.cancel()
            raise
        if not self._closed.is_set():
            self._gateways.leave(self._gateway)
            await self._reopen()

    async def _reopen(self) -> None:
        """Waits for a gateway without a limit, as the watch does for changes. `close` ends the wait."""
        pause = random.uniform(_PAUSE_SHORTEST, _PAUSE_LONGEST)
        while not await self._closed.wait(pause):
            try:
                await self._open()
                return
            except RangeDBError as error:
                if not error.retryable:
                    raise
                pause = max(_PAUSE_LONGEST, error.retry_after if isinstance(error, Overloaded) else 0)

    async def _open(self) -> None:
        """Opens a stream that begins after the last complete version."""
        self._incomplete.clear()
        self._accept(await self._gateways.call(self._first_response, self._timeout))

    async def _first_response(self, gateway: Gateway, seconds: float, _repeated: bool) -> wire.WatchResponse:
        runtime = self._gateways.runtime
        metadata = (_REQUIRE_PLACEMENT, *self._cluster_id, *self._gateways.cluster.metadata)
        # Without a timeout of gRPC, which would end the watch. The first response comes at once.
        stream = self._gateways.stream(gateway.key_value.Watch, self._request, metadata=metadata)
        timer = runtime.timer(seconds, stream.cancel)
        try:
            first: Optional[wire.WatchResponse] = await stream.read()
        finally:
            timer.cancel()
        if first is None:
            raise RangeDBError("the gateway ended the watch without a response")
        named = [(name, value) for name, value in await stream.metadata() if name == _CLUSTER_ID_METADATA]
        self._cluster_id = named or self._cluster_id
        self._gateway, self._stream = gateway, stream
        if self._closed.is_set():
            stream.cancel()
        return first

    def _accept(self, response: wire.WatchResponse) -> None:
        self._incomplete.extend(map(_to_change, response.changes))
        reached = response.version
        if not reached and self._incomplete:
            # The next response continues the last transaction. Earlier ones are complete.
            reached = self._incomplete[-1].version - 1
        while self._incomplete and self._incomplete[0].version <= reached:
            self._ready.append(self._incomplete.popleft())
        self._request.after_version = max(self._request.after_version, reached)
        if not self._ready:
            self._version = self._request.after_version


def _to_change(change: wire.Change) -> Change:
    kind = _KINDS[change.kind]
    return Change(
        kind,
        change.key,
        change.value if kind == "put" else None,
        change.version,
        change.end if kind == "delete_range" else None,
        Entry(change.key, change.previous.value, change.previous.version) if change.HasField("previous") else None,
        to_seconds(change.ttl_ms),
    )


def _to_kinds(kinds: Iterable[ChangeKind]) -> list[str]:
    names = set(kinds)
    if not names <= set(_KINDS.values()):
        raise InvalidArgument(f"kinds must be a list with some of {', '.join(_KINDS.values())}", "kinds")
    return [f"CHANGE_KIND_{name.upper()}" for name in names]


def watch(
    gateways: Gateways,
    timeout: float,
    span: Span,
    after_version: int,
    previous: bool,
    keys_only: bool,
    kinds: Iterable[ChangeKind] = (),
) -> AsyncWatch:
    """Returns a watch that has not begun yet. Its begin takes at most `timeout` seconds."""
    request = wire.WatchRequest(
        start=span.start,
        end=span.end,
        after_version=to_count(after_version, "after_version"),
        previous_values=previous,
        keys_only=keys_only,
        kinds=_to_kinds(kinds),
    )
    return AsyncWatch(gateways, timeout, request)
