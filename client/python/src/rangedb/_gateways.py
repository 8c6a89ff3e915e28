"""Connections to the gateways of a cluster, with failover and retries.

Invariant: if an attempt may have been applied, the call ends with a response or with the result of `resolve_outcome`,
and no other cluster accepts its further attempts.
"""

import copy
import math
import os
import random
import re
import threading
from collections.abc import Awaitable, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Callable, Optional, TypeVar, Union

import grpc

from rangedb import _process
from rangedb import _time as time
from rangedb._cluster import Cluster, channel_of_cluster, refusing_cluster
from rangedb._credentials import Credentials, Secrets
from rangedb._distance import Allowance, Surveys
from rangedb._limit import attempt_time, preparation_time, time_for_attempts
from rangedb._login import TokenRenewal
from rangedb._runtime import Event, Runtime, Stream, Work
from rangedb._share import Operation, Sharing
from rangedb.errors import Failure, InvalidArgument, NotAuthenticated, Overloaded, RangeDBError, Unavailable, classify
from rangedb.v1.admin_pb2_grpc import AdminStub
from rangedb.v1.auth_pb2_grpc import AuthStub
from rangedb.v1.key_value_pb2_grpc import KeyValueStub
from rangedb.v1.queries_pb2_grpc import QueriesStub
from rangedb.v1.transactions_pb2 import CommitRequest, CommitResponse
from rangedb.v1.transactions_pb2_grpc import TransactionsStub

if TYPE_CHECKING:
    from rangedb._self_conflicts import SelfConflicts

Response = TypeVar("Response")
# Its arguments are the gateway, its timeout in seconds, and whether an earlier attempt may have been applied.
type Attempt[Response] = Callable[[Gateway, float, bool], Awaitable[Response]]

# Of the transactions whose functions have called the present code.
enclosing: ContextVar[tuple[SelfConflicts, ...]] = ContextVar("rangedb_transactions", default=())

DEFAULT_ENDPOINT = "127.0.0.1:8081"
# Maximum size of a response. A page of a range read may contain an entry of the maximum size beside 4 MiB of others,
# and many keys.
_RESPONSE_BYTES_MAX = 48 << 20
_PAUSE_FIRST = 0.01
_PAUSE_LONGEST = 0.4
# Maximum pause that a server can request.
_RETRY_AFTER_LONGEST = 5.0
# Certificates are read again after this many seconds.
_REFRESH_INTERVAL = 1.0
# The seconds for which a channel with replaced credentials stays open, and the maximum number of such channels.
_RETIREMENT = 30.0
_RETIRED_MAX = 256
# The seconds after which channels are replaced if none connects. A channel that has failed to look up its name pauses
# for up to two minutes before the next lookup, and no option changes that.
_UNREACHED_AGE_MAX = 3.0
_IP_ADDRESS = re.compile(r"([0-9.]+|\[.*\]):[0-9]+")

_OPTIONS = (
    ("grpc.max_receive_message_length", _RESPONSE_BYTES_MAX),
    ("grpc.max_send_message_length", -1),
    # By default gRPC waits up to two minutes before it reconnects to a gateway that was restarted.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 2_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # By default gRPC keeps the addresses of a name for 30 seconds, although none of them accepts a connection.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # Detects a gateway that failed without closing its connections.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    # gRPC waits this long for the answer to a ping, by default a minute.
    ("grpc.http2.ping_timeout_ms", 5_000),
    # A watch sends no data, and gRPC would stop its pings after two.
    ("grpc.http2.max_pings_without_data", 0),
    # The errors of calls that do not ask for short ones contain whole keys.
    ("grpc.max_metadata_size", 256 << 10),
    # The client repeats calls itself, and gRPC's preparation for that makes every call dearer.
    ("grpc.enable_retries", 0),
    # Ignores the HTTP proxy of the environment.
    ("grpc.enable_http_proxy", 0),
)


class Gateway:
    """A gateway. The channel connects on first use and reconnects after failures."""

    def __init__(
        self, runtime: Runtime, address: str, credentials: Optional[grpc.ChannelCredentials], cluster: Cluster
    ) -> None:
        self.address = address
        self.channel = runtime.channel(address, credentials, _OPTIONS + _process.channel_options())
        _process.register(self.channel, runtime.usage)
        self._create_stubs(naming := cluster.channel(self.channel))
        self.sharing = Sharing(runtime, naming)
        # The application has the channel, too.
        self.is_lent = False

    def only_for(self, cluster: str) -> Gateway:
        """The same connection, with calls that every other cluster refuses."""
        gateway = copy.copy(self)
        gateway._create_stubs(channel_of_cluster(self.channel, cluster))
        return gateway

    def _create_stubs(self, channel: Any) -> None:
        self.admin = AdminStub(channel)
        self.auth = AuthStub(channel)
        self.key_value = KeyValueStub(channel)
        self.queries = QueriesStub(channel)
        self.transactions = TransactionsStub(channel)
        # A Commit with only one message is identical to a unary call on the wire. Unary calls are faster, because gRPC
        # starts a thread for each request stream.
        self.commit_unary = channel.unary_unary(
            "/rangedb.v1.Transactions/Commit",
            request_serializer=CommitRequest.SerializeToString,
            response_deserializer=CommitResponse.FromString,
        )


class Gateways:
    """All gateways that the client was given."""

    def __init__(self, runtime: Runtime, endpoints: Union[str, Sequence[str], None], credentials: Credentials) -> None:
        self.runtime = runtime
        self._addresses = addresses(endpoints)
        self.credentials = credentials
        self.cluster = Cluster(runtime)
        self._renewal = None if credentials.login is None else TokenRenewal(runtime, credentials.login)
        # Empty until the first call: a channel of asyncio belongs to the event loop in which it is created.
        self._gateways: list[Gateway] = []
        self._secrets: Optional[Secrets] = None
        self._refresh_at = self._created_at = 0.0
        # The latest attempts in a row that have found no connection.
        self._refusals = 0
        # Earlier gateways, and when their channels are closed.
        self._retired: dict[Gateway, float] = {}
        self._creating = threading.Lock()
        # Random, which distributes clients over all gateways.
        self._current = random.randrange(len(self._addresses))
        self._surveys = Surveys(runtime, len(self._addresses))
        self.allowance = Allowance()
        self._reached = False
        self.closed = False

    @property
    def is_inherited(self) -> bool:
        """Whether the channels belong to a parent of this process. Gateways that were never used belong to nobody."""
        usage = self.runtime.usage
        if not self._gateways and usage.is_inherited and not self._creating.locked():
            usage.process, self._current = os.getpid(), random.randrange(len(self._addresses))
        return usage.is_inherited

    def for_child(self, runtime: Runtime) -> Gateways:
        """The same gateways, with channels of this process."""
        _process.keep_inherited()
        gateways = Gateways(runtime, self._addresses, self.credentials)
        gateways.closed, gateways.cluster.used = self.closed, self.cluster.used
        return gateways

    async def close(self) -> None:
        with self._creating:
            self.closed = True
        gateways = [*self._retired, *self._gateways]
        for gateway in gateways:
            gateway.sharing.close()
        await self.runtime.close([gateway.channel for gateway in gateways])
        self.runtime.usage.is_open = False

    def unary(
        self, method: Callable[[Gateway], Any], request: object, timeout: float, cluster: Optional[str] = None
    ) -> Work[Any]:
        """Runs a plain call that has one response, and that may be repeated even if an attempt was applied."""
        return self.call(self.attempt(method, request), timeout, cluster=cluster)

    def attempt(self, method: Callable[[Gateway], Any], request: object) -> Attempt[Any]:
        """A plain call that has one response."""
        return lambda gateway, seconds, _: self.runtime.response(method(gateway)(request, timeout=seconds))

    async def call(
        self,
        attempt: Attempt[Response],
        timeout: float,
        resolve_outcome: Optional[Callable[[RangeDBError, Optional[str]], Awaitable[Response]]] = None,
        long: bool = False,
        cluster: Optional[str] = None,
        shared: Optional[Operation] = None,
    ) -> Response:
        """Runs a call with retries and failover until it succeeds or `timeout` seconds have passed.

        If an attempt may have been applied and the call fails, `resolve_outcome` determines the result or raises; it
        also gets the cluster of that attempt. With `cluster`, the call fails at any other one. `shared` is another way
        to send the first attempt.
        """
        began = time.monotonic()
        if enclosing.get() and not (shared and shared.on_begun):
            await self.begin_enclosing(timeout)
        last_attempt = began + time_for_attempts(timeout)
        pause, maybe_applied, refused_token = _PAUSE_FIRST, False, ""
        while True:
            gateway = (await self.in_use())[(position := self._current)]
            token, is_sent, started = "", False, time.monotonic()
            try:
                if self._renewal:
                    seconds = self._attempt_time(began + timeout, long)
                    token = await self._renewal.token(gateway.auth.Login, seconds, refused_token)
                is_sent, first, shared = True, shared, None
                seconds = self._attempt_time(began + timeout, long)
                if first is None or not gateway.sharing.takes(first):
                    response = await attempt(gateway.only_for(cluster) if cluster else gateway, seconds, maybe_applied)
                elif (response := await gateway.sharing.send(first, seconds)) is None:
                    continue
                self._record_success(started)
                return response
            except grpc.RpcError as error:
                # Its traceback would form a cycle with this frame; see `_wait_for_call`.
                failure, cause = classify(error), error.with_traceback(None)
            except ValueError:
                # The error of gRPC if another thread has just closed the channel.
                self._check_usable()
                raise
            if (found := refusing_cluster(cause)) and cluster not in (None, found):
                failure = _at_other_cluster(cluster, gateway.address, found)
            elif found and (left := last_attempt - time.monotonic()) > 0:
                conflict = await self._settle(gateway, found, started, preparation_time(left))
                if conflict is None:
                    continue
                failure = Failure(conflict, final=True)
            if token and not refused_token and self.may_renew(failure):
                refused_token = token
                continue
            if self.may_renew(failure) and not self.closed and self._is_replaced(gateway):
                failure = Failure(failure.error)
            maybe_applied |= is_sent and failure.maybe_applied
            wait = _wait_after(failure, pause)
            if not failure.final:
                # Also after the last attempt, or calls with a short timeout would never leave a gateway that hangs.
                self._switch_from(position, failure.refused)
            if failure.final or time.monotonic() + wait >= last_attempt:
                break
            await self.runtime.sleep(wait)
            # A busy process wakes late. An attempt without time would hide the cause, and make a known outcome unknown.
            if time.monotonic() >= last_attempt:
                break
            pause = min(pause * 2, _PAUSE_LONGEST)
        if maybe_applied and resolve_outcome is not None:
            return await resolve_outcome(failure.error, cluster or self.cluster.used)
        raise self._with_advice(failure) from cause

    async def begin_enclosing(self, timeout: float) -> None:
        """Begins the transactions whose functions make this call. They may write what they have learned from it, so
        their commits must notice every later change."""
        for conflicts in enclosing.get():
            if (running := conflicts.running) and running._beginning and running._gateways is self:
                await running._beginning.begin(timeout)

    def stream(self, method: Any, request: object, **options: Any) -> Stream:
        """Begins a call that has several responses."""
        if refusal := self.runtime.stream_refusal():
            raise RangeDBError(refusal)
        return self.runtime.stream(method(request, **options))

    def may_renew(self, failure: Failure) -> bool:
        """True if the credentials have expired or were revoked, and `call` looks for new ones."""
        return self.credentials.folder is not None and isinstance(failure.error, NotAuthenticated)

    async def in_use(self) -> list[Gateway]:
        """The gateways, with channels of this event loop that have the present certificates."""
        self._check_usable()
        if (now := time.monotonic()) >= self._refresh_at or not self._gateways:
            self._refresh_at = now + _REFRESH_INTERVAL
            self.credentials.reload_certificates()
            # In this order: gRPC keeps all closed event loops in memory until it has no channel of asyncio.
            await self._close_retired(now)
            self._create_gateways()
        return self._gateways

    def leave(self, gateway: Gateway) -> None:
        """Switches to another gateway after a stream of this one has ended."""
        if gateway in (gateways := self._gateways):
            self._switch_from(gateways.index(gateway))

    def _with_advice(self, failure: Failure) -> RangeDBError:
        advice = failure.disconnected and self.credentials.advice(self._reached)
        return Unavailable(f"{failure.error}; {advice}") if advice else failure.error

    def _record_success(self, started: float) -> None:
        self._reached, self._refusals, now = True, 0, time.monotonic()
        self.allowance.record(started, now)
        if now >= self._surveys.due and not self.closed:
            self._survey()

    async def _settle(self, gateway: Gateway, found: str, started: float, seconds: float) -> Optional[InvalidArgument]:
        """Compares the clusters of the gateways, and meanwhile their distances."""
        now, surveyed = time.monotonic(), self._survey()
        channels = {it.address: it.channel for it in self._gateways}
        conflict = await self.cluster.settle(channels, gateway.address, found, now - started, seconds)
        if surveyed:
            await surveyed.wait(max(now + seconds - time.monotonic(), 0))
        return conflict

    def _survey(self) -> Optional[Event]:
        return self._surveys.start([it.channel for it in self._gateways], self._current, self._move)

    def _create_gateways(self) -> list[Gateway]:
        """Makes channels with the present credentials, unless they exist. Calls on the old ones may still end."""
        with self._creating:
            self._check_usable()
            if (secrets := self.credentials.secrets) != self._secrets:
                _process.check_after_fork(self.runtime.usage.is_asyncio)
                self.cluster.forget_channels()
                credentials = self.credentials.for_channel(secrets)
                gateways = [Gateway(self.runtime, it, credentials, self.cluster) for it in self._addresses]
                end = time.monotonic() + _RETIREMENT
                self._retired.update({it: math.inf if it.is_lent else end for it in self._gateways})
                self._gateways, self._secrets, self._created_at = gateways, secrets, time.monotonic()
            return self._gateways

    async def _close_retired(self, now: float) -> None:
        for gateway, end in self._retired.copy().items():
            # Another thread may close it first.
            if (end <= now or len(self._retired) > _RETIRED_MAX) and self._retired.pop(gateway, None) is not None:
                await self.runtime.close_channel(gateway.channel)

    def _leave_closed_loop(self) -> None:
        """Drops all that belongs to an event loop that has been closed, as Flask's is after each request."""
        self._retired = dict.fromkeys([*self._retired, *self._gateways], 0.0)
        self._gateways, self._secrets, self._refresh_at = [], None, 0.0
        self.cluster.forget_channels()
        self.cluster.forget_comparison()
        self._surveys = Surveys(self.runtime, len(self._addresses))
        if self.credentials.login:
            self._renewal = TokenRenewal(self.runtime, self.credentials.login)

    def _is_replaced(self, gateway: Gateway) -> bool:
        """After a refusal of the credentials: whether their files have others than the gateway's channel."""
        self.credentials.reload_key()
        self.credentials.reload_certificates()
        return gateway not in self._create_gateways()

    def _switch_from(self, position: int, refused: bool = False) -> None:
        self._refusals = self._refusals + 1 if refused else 0
        is_stuck = self._refusals >= len(self._addresses) and time.monotonic() - self._created_at > _UNREACHED_AGE_MAX
        if is_stuck and not all(map(_IP_ADDRESS.fullmatch, self._addresses)):
            # The next refresh makes new channels.
            self._secrets, self._refusals = None, 0
        self._surveys.record_failure(position)
        self._move(position, (position + 1) % len(self._gateways))

    def _move(self, position: int, to: int) -> None:
        # Another thread may already have switched.
        if self._current == position:
            self._current = to

    def _attempt_time(self, deadline: float, long: bool) -> float:
        left = deadline - time.monotonic()
        return left if len(self._gateways) == 1 else attempt_time(left, long, self.allowance.seconds)

    def _check_usable(self) -> None:
        if self.closed:
            raise RangeDBError("the client is closed")
        if self.is_inherited:
            self.runtime.usage.check_own()
        if self.runtime.bind():
            self._leave_closed_loop()


def _at_other_cluster(cluster: Optional[str], address: str, found: str) -> Failure:
    error = RangeDBError(f"the write was sent to cluster {cluster}, but {address} belongs to {found}")
    return Failure(error, final=True)


def _wait_after(failure: Failure, pause: float) -> float:
    wait = pause * random.uniform(0.5, 1.0)
    if isinstance(failure.error, Overloaded):
        return max(wait, min(failure.error.retry_after, _RETRY_AFTER_LONGEST) * random.uniform(1.0, 1.5))
    return wait


def addresses(endpoints: Union[str, Sequence[str], None]) -> list[str]:
    """Parses the addresses in a string such as "a:8081,b:8081", in a list, or in `RANGEDB_ENDPOINTS`."""
    if endpoints is None:
        endpoints = os.environ.get("RANGEDB_ENDPOINTS") or DEFAULT_ENDPOINT
    texts = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
    found = [text.strip() for text in texts if text.strip()]
    for address in found:
        port = re.fullmatch(r"(?:[^\s:/\[\]]+|\[[0-9A-Fa-f:.]+\]):([0-9]{1,5})", address)
        if port is None or not 0 < int(port[1]) < 1 << 16:
            raise InvalidArgument(
                f"`{address}` is not an address; write HOST:PORT, for example {DEFAULT_ENDPOINT}", "endpoints"
            )
    if not found:
        raise InvalidArgument(f"no gateway address given; write HOST:PORT, for example {DEFAULT_ENDPOINT}", "endpoints")
    return found
