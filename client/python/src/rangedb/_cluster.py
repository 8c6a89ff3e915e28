"""Keeps a client within one cluster.

Every call names the cluster that the client expects. A gateway of another one refuses it and names its own, which is
also how a new client learns it. Only then are the other gateways asked. Invariants: a client uses only the first
cluster that it has accepted; while gateways of two clusters answer, it expects none, so both refuse all its calls.
"""

import threading
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, cast

import grpc

from rangedb import _time as time
from rangedb._runtime import Event, Runtime
from rangedb.errors import InvalidArgument
from rangedb.v1.key_value_pb2 import BatchGetRequest
from rangedb.v1.key_value_pb2_grpc import KeyValueStub

_EXPECTED_METADATA = "rangedb-expected-cluster"
_ID_METADATA = "rangedb-cluster-id"
_LEADS_METADATA = "rangedb-leads"
_UNKNOWN = "unknown"
_KINDS_OF_CALLS = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")
# How much longer than for the first gateway a new client waits for the others. One that answers later is checked when
# it gets a call.
_FIRST_WAIT = 0.5
# The same after the client has met another cluster.
_LATER_WAIT = 2.0


def _metadata(cluster: str) -> tuple[tuple[str, str], ...]:
    """The metadata of every call. A proxy would replace a long error by its own 502."""
    return (_EXPECTED_METADATA, cluster), ("rangedb-short-errors", "true")


def refusing_cluster(failed: grpc.RpcError) -> str | None:
    """The cluster of a gateway that has refused a call for another one."""
    call = cast(grpc.Call, failed)
    if call.code() is not grpc.StatusCode.UNAVAILABLE:
        return None
    return next((str(value) for name, value in call.trailing_metadata() or () if name == _ID_METADATA), None)


async def probe(runtime: Runtime, channel: Any, seconds: float) -> tuple[str | None, bool]:
    """The cluster of a gateway, and whether the storage node in its process leads most ranges.

    Sends a read of no keys for no cluster, which a gateway refuses before it asks for credentials.
    """
    read, metadata = KeyValueStub(channel).BatchGet, ((_EXPECTED_METADATA, _UNKNOWN),)
    try:
        await runtime.response(read(BatchGetRequest(), timeout=time.CallTimeout(seconds), metadata=metadata))
    except grpc.RpcError as error:
        trailers = cast(grpc.Call, error).trailing_metadata() or ()
        return refusing_cluster(error), any(name == _LEADS_METADATA and value == "true" for name, value in trailers)
    return None, False


class _Method(partial[Any]):
    """A method of a channel, with its metadata. Its timeout counts in real time."""

    def __call__(self, /, *request: Any, timeout: float | None = None, **options: Any) -> Any:
        return super().__call__(*request, timeout=None if timeout is None else time.CallTimeout(timeout), **options)


class _LentMethod:
    """A method of a channel that the application has. It adds the cluster to the caller's metadata."""

    def __init__(self, method: Any, cluster: str) -> None:
        self._method, self._cluster = method, cluster

    def __call__(self, *arguments: Any, metadata: Iterable[Any] | None = None, **options: Any) -> Any:
        return self._method(*arguments, metadata=(*(metadata or ()), (_EXPECTED_METADATA, self._cluster)), **options)

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._method, name)
        return _LentMethod(member, self._cluster) if name in ("future", "with_call") else member


class _NamingChannel:
    """Gives generated stubs methods that send the expected cluster."""

    def __init__(self, channel: Any, wrap: Callable[[Any], Any]) -> None:
        self._channel, self._wrap = channel, wrap

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._channel, name)
        if name not in _KINDS_OF_CALLS:
            return member
        return lambda *arguments, **options: self._wrap(member(*arguments, **options))


def channel_of_cluster(channel: Any, cluster: str) -> Any:
    """The channel for stubs whose calls only this cluster accepts, whichever the client expects."""
    return _NamingChannel(channel, lambda method: _Method(method, metadata=_metadata(cluster)))


class Cluster:
    """The cluster that the calls of a client name."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.metadata = _metadata(_UNKNOWN)
        self._methods: list[partial[Any]] = []
        # The cluster that the client has accepted.
        self.used: str | None = None
        # The result of the last comparison of the gateways, and the end of the one that is in progress.
        self._conflict: str | None = None
        self._running: Event | None = None
        self._electing = threading.Lock()

    def channel(self, channel: Any) -> Any:
        """The channel for stubs whose calls only the expected cluster accepts."""
        return _NamingChannel(channel, self._wrap)

    def lend(self, channel: Any) -> Any:
        """The channel for stubs of the application, which only the accepted cluster answers."""
        used = self.used
        return _NamingChannel(channel, lambda method: _LentMethod(method, used)) if used else channel

    def forget_channels(self) -> None:
        self._methods = []

    def forget_comparison(self) -> None:
        """For one that can never end, because its event loop is closed."""
        self._running = None

    async def settle(
        self, channels: Mapping[str, Any], address: str, found: str, took: float, seconds: float
    ) -> InvalidArgument | None:
        """Decides after a refusal of `address`, which `took` so long. Without an error the call may be repeated."""
        own = self._runtime.event()
        with self._electing:
            if self.metadata[0][1] == found:
                return None
            running = self._running = self._running or own
        if running is not own:
            await running.wait(seconds)
        else:
            try:
                wait = _LATER_WAIT if self.used or self._conflict else _FIRST_WAIT
                await self._compare(channels, address, found, min(took + wait, seconds))
            finally:
                self._running = None
                own.set()
        conflict = self._conflict
        return InvalidArgument(conflict, "endpoints") if conflict else None

    async def _compare(self, channels: Mapping[str, Any], address: str, found: str, seconds: float) -> None:
        deadline, others = time.monotonic() + seconds, list[str]()

        async def ask(other: str, done: Event) -> None:
            try:
                cluster, _ = await probe(self._runtime, channels[other], seconds)
                if cluster not in (None, found):
                    others.append(f"{other} to {cluster}")
            except ValueError:
                pass  # The client has been closed.
            finally:
                done.set()

        asked = {other: self._runtime.event() for other in channels if other != address}
        for other, done in asked.items():
            self._runtime.spawn(ask(other, done), "rangedb-cluster")
        for done in asked.values():
            await done.wait(max(deadline - time.monotonic(), 0))
        if others:
            self._conflict = (
                f"the endpoints belong to different clusters: {address} to {found}, {', '.join(others)}; "
                "correct them, or stop the server that does not belong"
            )
            self._expect(_UNKNOWN)
        elif self.used not in (None, found):
            self._conflict = (
                f"cluster {self.used} has been replaced: {address} belongs to {found}; bring the former data folder "
                "back, or, to use the new cluster, restart this program or create a new client"
            )
        else:
            self._conflict, self.used = None, found
            self._expect(found)

    def _wrap(self, method: Any) -> Any:
        with self._electing:
            self._methods.append(naming := _Method(method, metadata=self.metadata))
        return naming

    def _expect(self, cluster: str) -> None:
        metadata = _metadata(cluster)
        with self._electing:
            for method in self._methods:
                method.keywords["metadata"] = metadata
            self.metadata = metadata
