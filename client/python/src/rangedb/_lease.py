"""The protocol of locks, which all clients share (`docs/develop/locks.md`).

Invariant: the token key is written only by an acquisition, so its version is the fencing token; a lease that has ended
stays so.
"""

import contextlib
import math
import random
import secrets
from collections.abc import Awaitable, Sequence
from typing import Any, NamedTuple

from rangedb import _time as time
from rangedb._data import KEY_BYTES_MAX, Data, Duration, in_seconds, to_bytes, to_ttl_ms, to_value
from rangedb._gateways import Gateway
from rangedb._limit import CLEAN_UP_SHORTEST, Limit, to_wait
from rangedb._line import Line, deletions
from rangedb._misuse import warn
from rangedb._process import ThreadLife
from rangedb._writer import Writer
from rangedb.errors import ConditionFailed, InvalidArgument, LockLost, LockTimeout, RangeDBError, Unavailable
from rangedb.v1 import key_value_pb2 as wire
from rangedb.v1.transactions_pb2 import TransactionWrite

# In seconds.
TTL_DEFAULT = 10.0
_TTL_MIN = 1.0
_RENEWAL_PAUSE = 0.1
# With less time, every renewal at a slow gateway would be cut off.
_RENEWAL_TIMEOUT_MIN = 3.0
# A lock counts as lost this share of its time to live early, because the cluster's clocks may be off.
_CLOCK_MARGIN = 0.1
# Bounds of random pauses in seconds: after an attempt that failed, and after a wait in the line that failed.
_ERROR_PAUSE = (0.1, 0.3)
_LINE_ERROR_PAUSE = (0.5, 1.0)
# The number of acquisitions in a row that may each take longer than the lease lives.
_LATE_ACQUISITIONS_MAX = 3


class LockKeys(NamedTuple):
    name: bytes
    prefix: bytes
    # Has the holder's value, and expires unless it is renewed.
    lease: bytes
    # Has the random id of the acquisition.
    token: bytes


def lock_keys(name: Data) -> LockKeys:
    encoded = to_bytes(name, "name")
    prefix = encoded + b"/.lock/"
    keys = LockKeys(encoded, prefix, prefix + b"lease", prefix + b"token")
    longest = KEY_BYTES_MAX - (len(keys.lease) - len(encoded))
    if not 0 < len(encoded) <= longest:
        raise InvalidArgument(f"the name has {len(encoded)} bytes; a name has 1 to {longest} bytes", "name")
    return keys


class Leases:
    """The leases that a client renews."""

    def __init__(self, writer: Writer) -> None:
        self.writer = writer
        self.renewed: set[Lease] = set()

    def end_all(self) -> None:
        for lease in self.renewed.copy():
            lease.ended.set()

    async def read(self, keys: LockKeys, timeout: float) -> tuple[wire.GetResponse, wire.GetResponse]:
        """Returns the lease key and the token key at one version."""
        request = wire.BatchGetRequest(keys=[keys.lease, keys.token])
        lease, token = (await self.writer.gateways.unary(lambda it: it.key_value.BatchGet, request, timeout)).values
        return lease, token


class Lease:
    """One acquisition of a lock."""

    def __init__(self, leases: Leases, name: Data, ttl: Duration, value: Data) -> None:
        ttl = in_seconds(ttl, "ttl")
        if not ttl >= _TTL_MIN:
            raise InvalidArgument(f"the time to live is {ttl} s; that of a lock is at least {_TTL_MIN:g} s", "ttl")
        self.keys = lock_keys(name)
        self.writer = leases.writer
        self.token = 0
        self._leases = leases
        self._gateways = leases.writer.gateways
        self._runtime = self._gateways.runtime
        self._ttl, self._ttl_ms, self._value = ttl, to_ttl_ms(ttl), to_value(value)
        self._id = secrets.token_hex(16).encode()
        self._lease_version = 0
        # On the monotonic clock, counted from before a request was sent: the lease key lives at least this long.
        self._valid_until = 0.0
        self._released = False
        # The release has found the keys of another holder, or none.
        self._was_broken = False
        # The application has asked for the release, or has dropped the lock.
        self._is_given_up = False
        # The thread that has acquired the lock. It may rely on the lock without keeping the object.
        self._taker: ThreadLife | None = None
        self.ended = self._runtime.event()

    @property
    def held(self) -> bool:
        # After a fork the lock stays with the parent.
        if self._gateways.is_inherited:
            return False
        if time.monotonic() >= self._valid_until:
            self.ended.set()
        return not self.ended.is_set()

    @property
    def _label(self) -> str:
        return repr(self.keys.name.decode(errors="replace"))

    async def try_acquire(self, timeout: float) -> bool:
        return await self._attempt(Limit.of(timeout)) is None

    async def acquire(self, timeout: Duration | None) -> None:
        total = math.inf if timeout is None else to_wait(timeout)
        deadline, limit = time.monotonic() + total, Limit(self.writer.timeout, total)
        line = Line(self._gateways, self.keys.lease, limit)
        try:
            await self._contend(line, limit, deadline)
        except LockTimeout:
            await line.leave().wait(CLEAN_UP_SHORTEST)
            raise
        except BaseException as error:
            if not self._gateways.closed and not isinstance(error, GeneratorExit):
                line.leave()
            raise

    async def _contend(self, line: Line, limit: Limit, deadline: float) -> None:
        yields_to = [line.next] if line.is_usable and time.monotonic() < deadline else []
        while True:
            try:
                failed_at = await self._attempt(limit, yields_to, line.removals())
            except RangeDBError as error:
                if not error.retryable or time.monotonic() >= deadline:
                    raise
                await self._pause(_ERROR_PAUSE, deadline)
            else:
                if failed_at is None:
                    return
                if time.monotonic() < deadline:
                    await self._wait(line, failed_at, deadline)
                # The last attempt yields to no waiter, which may be dead.
                elif not yields_to:
                    raise LockTimeout(self.keys.name)
            yields_to = []

    async def _wait(self, line: Line, failed_at: int, deadline: float) -> None:
        """Without a line, the caller polls. An error that concerns the lock itself is raised by the next attempt."""
        try:
            await (line.wait(failed_at, deadline) if line.is_usable else self._pause(_ERROR_PAUSE, deadline))
        except RangeDBError:
            if not self._gateways.closed:
                await self._pause(_LINE_ERROR_PAUSE, deadline)

    async def _pause(self, bounds: tuple[float, float], deadline: float) -> None:
        await self._runtime.sleep(max(min(random.uniform(*bounds), deadline - time.monotonic()), 0))

    async def release(self, timeout: float) -> None:
        if self._gateways.is_inherited:
            return
        is_first, self._is_given_up = not self._is_given_up, True
        has_ended = not self.held and not self._gateways.closed
        self.ended.set()
        try:
            if not self._released:
                await self._runtime.complete(self._release(timeout))
        except RangeDBError:
            if not (is_first and has_ended):
                raise
        if is_first and (has_ended or self._was_broken):
            raise LockLost(self.keys.name)

    def drop(self) -> None:
        """Lets the renewals end with the taker. The garbage collector calls it anywhere, so it must set no event."""
        is_first, self._is_given_up = not self._is_given_up, True
        if is_first and self in self._leases.renewed and not self.ended.is_set() and not self._gateways.is_inherited:
            warn(
                f"the lock {self._label} was dropped without a release, and is held until the thread that took it "
                "ends or the client closes; use `with`, or keep the object"
            )

    async def _release(self, timeout: float) -> None:
        request = self._deletion(wire.KeyCondition(key=self.keys.token, version_is=self.token))
        # After an attempt whose response was lost, the keys may be missing because that one has deleted them.
        is_repeated = False

        def attempt(gateway: Gateway, seconds: float, repeated: bool) -> Awaitable[Any]:
            nonlocal is_repeated
            is_repeated = repeated
            return self._runtime.response(gateway.key_value.Conditional(request, timeout=seconds))

        response = await self._gateways.call(attempt, timeout)
        self._released, self._was_broken = True, not (response.succeeded or is_repeated)

    async def _attempt(
        self, limit: Limit, yields_to: Sequence[bytes] = (), removals: Sequence[TransactionWrite] = ()
    ) -> int | None:
        """Returns `None` if the lock is held now, or else the version at which it was not to be had."""
        for _ in range(_LATE_ACQUISITIONS_MAX):
            # Also the attempt at the timeout needs its round trips.
            timeout = max(limit.step(), limit.step(self._gateways.allowance.seconds / 2))
            if (failed_at := await self._write_keys(timeout, yields_to, removals)) is not None:
                return failed_at
            if time.monotonic() < self._valid_until:
                self._leases.renewed.add(self)
                self._runtime.spawn(self._keep_renewed(), "rangedb-lock-renewal")
                self._taker = ThreadLife()
                return None
        raise Unavailable("acquiring the lock takes longer than its time to live")

    async def _write_keys(
        self, timeout: float, yields_to: Sequence[bytes], removals: Sequence[TransactionWrite]
    ) -> int | None:
        """Returns the version of the attempt if the lock has another holder, or a key of `yields_to` exists."""
        lease = TransactionWrite(key=self.keys.lease, put=self._value, ttl_ms=self._ttl_ms)
        token = TransactionWrite(key=self.keys.token, put=self._id)
        request = wire.ConditionalRequest(
            conditions=[
                wire.KeyCondition(key=key, absent=wire.KeyCondition.Absent()) for key in (self.keys.lease, *yields_to)
            ],
            then=[wire.ConditionalOperation(write=write) for write in (lease, token, *removals)],
            otherwise=[wire.ConditionalOperation(get=self.keys.token)],
        )
        sent = time.monotonic()
        try:
            response = await self._conditional(request, timeout)
        except RangeDBError, GeneratorExit:
            raise
        except BaseException:
            # The caller was cancelled or interrupted. Others need not wait for a lease that it may have written.
            self._runtime.clean_up(self._abandon())
            raise
        if response.succeeded:
            self.token = self._lease_version = response.version
            self._valid_until = sent + self._ttl * (1 - _CLOCK_MARGIN)
        else:
            current, holder = response.current[0], response.values[0]
            expires_in = current.ttl_ms / 1000 or self._ttl
            if not current.found or holder.value != self._id:
                return response.version
            # An earlier attempt was applied, and its response was lost.
            self.token, self._lease_version = holder.version, current.version
            self._valid_until = sent + expires_in - self._ttl * _CLOCK_MARGIN
        return None

    async def _keep_renewed(self) -> None:
        try:
            while self.held:
                due = self._valid_until - self._ttl * (2 / 3 - _CLOCK_MARGIN)
                if await self.ended.wait(max(due - time.monotonic(), 0)):
                    return
                if self._is_given_up and not (self._taker and self._taker.is_running):
                    return
                try:
                    await self._renew()
                except RangeDBError:
                    await self.ended.wait(_RENEWAL_PAUSE)
        finally:
            self.ended.set()
            self._leases.renewed.discard(self)

    async def _renew(self) -> None:
        condition = wire.Condition(version_is=self._lease_version)
        request = wire.PutRequest(key=self.keys.lease, keep_value=True, condition=condition, ttl_ms=self._ttl_ms)
        sent = time.monotonic()
        if not self.held:
            return
        try:
            response = await self._gateways.unary(lambda it: it.key_value.Put, request, self._renewal_timeout())
        except ConditionFailed:
            # An earlier renewal whose response was lost may have changed the version.
            lease, token = await self._leases.read(self.keys, self._renewal_timeout())
            if lease.found and token.version == self.token:
                self._lease_version = lease.version
            else:
                self.ended.set()
            return
        if self.held:
            self._lease_version, self._valid_until = response.version, sent + self._ttl * (1 - _CLOCK_MARGIN)

    def _renewal_timeout(self) -> float:
        return min(max(self._ttl / 3, _RENEWAL_TIMEOUT_MIN), self._valid_until - time.monotonic(), self.writer.timeout)

    async def _abandon(self) -> None:
        request = self._deletion(wire.KeyCondition(key=self.keys.token, value_is=self._id))
        with contextlib.suppress(RangeDBError):
            await self._conditional(request, self.writer.timeout)

    def _deletion(self, is_own: wire.KeyCondition) -> wire.ConditionalRequest:
        deletes = [wire.ConditionalOperation(write=it) for it in deletions([self.keys.lease, self.keys.token])]
        return wire.ConditionalRequest(conditions=[is_own], then=deletes)

    async def _conditional(self, request: wire.ConditionalRequest, timeout: float) -> wire.ConditionalResponse:
        response: wire.ConditionalResponse = await self._gateways.unary(
            lambda it: it.key_value.Conditional, request, timeout
        )
        return response
