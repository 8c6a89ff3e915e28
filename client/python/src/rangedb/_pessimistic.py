"""The locks of pessimistic transactions (`docs/internals/transactions.md`).

Invariant: calls that change the token never overlap, and only a rollback follows a failed Acquire.
"""

import contextlib
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable

import grpc

from rangedb import _time as time
from rangedb._data import TRANSACTION_BYTES_MAX
from rangedb._gateways import Gateway, Gateways
from rangedb._limit import CLEAN_UP_SHORTEST, Limit
from rangedb._runtime import Event
from rangedb.errors import Conflict, RangeDBError, Unavailable, classify, is_too_large
from rangedb.v1 import transactions_pb2 as wire

# In seconds. Others may take the locks four seconds after the last renewal.
_RENEWAL_PAUSE = 1.3
_RENEWAL_TIMEOUT = 2.6
_WAIT_MIN = 1.0
# The number of writes that a Commit may carry. Their size is that of the keys in one Acquire.
_COMMIT_WRITES_MAX = 256
_CALL_BYTES_MAX = 1 << 20


class _ValuesTooLarge(Unavailable):
    """An Acquire may have locked keys, but its response exceeds a limit. A repetition would too."""


class KeyLocks:
    """The locks of one run, and the token that covers them."""

    def __init__(
        self,
        gateways: Gateways,
        token: bytes,
        deadline: float,
        before_locking: Callable[[Iterable[bytes]], None],
    ) -> None:
        self.locked: set[bytes] = set()
        # Committed values of locked keys, which can neither change nor expire. At most `TRANSACTION_BYTES_MAX`.
        self.values: dict[bytes, bytes | None] = {}
        self._values_bytes = 0
        self._before_locking = before_locking
        self._gateways = gateways
        self._token = token
        self._deadline = deadline
        self._has_snapshot = False
        # A key of an Acquire without a response: the token does not cover it.
        self._unfinished = b""
        self._failure: RangeDBError | None = None
        # An event for each call that needs the token, in the order of arrival. Only the first one is set.
        self._turns: deque[Event] = deque()
        self._queueing = threading.Lock()
        # The first locked key.
        self.primary = b""
        self.ended: Event = gateways.runtime.event()

    async def lock(self, key: bytes, read: bool = False) -> bytes | None:
        """With `read`, returns the committed value. The first such call chooses the snapshot."""
        async with self._turn():
            if key in self.values:
                return self.values[key]
            [value] = (await self._acquire([_check(key)], read)).values
        return value.value if value.found else None

    async def lock_first(self, keys: Iterable[bytes]) -> None:
        """Locks keys before any other call. The same order in all transactions avoids deadlocks."""
        ordered = sorted(set(keys))
        if sum(map(len, ordered)) <= _CALL_BYTES_MAX:
            try:
                await self._acquire([_check(key) for key in ordered], read=True)
                return
            except _ValuesTooLarge:
                # The lost call has written nothing, and the first single call names the same primary.
                self._unfinished, self._failure = b"", None
        for key in ordered:
            await self.lock(key)

    async def read_token(self, timeout: float) -> bytes:
        """Takes the snapshot if there is none. It includes the writes of earlier holders of the locks."""
        async with self._turn():
            if not self._has_snapshot:
                request = wire.TakeSnapshotRequest(token=self._token)
                taken = await self._gateways.unary(lambda it: it.transactions.TakeSnapshot, request, timeout)
                self._token, self._has_snapshot = taken.token, True
        return self._token

    async def send_writes(self, messages: list[wire.CommitRequest]) -> None:
        """Takes the writes out of the messages of the Commit, unless it can carry them all."""
        if messages[0].writes and not self.primary:
            await self.lock(messages[0].writes[0].key)
        async with self._turn():
            is_carried = self._can_carry([write for message in messages for write in message.writes])
            for message in messages:
                if message.writes and not is_carried:
                    await self._acquire(list(message.writes), read=False)
                    message.ClearField("writes")
        messages[0].token = self._token

    async def roll_back(self, limit: Limit) -> None:
        """After a failure the locks expire."""
        self.ended.set()
        request = wire.RollbackRequest(token=self._token, key=self._unfinished)
        timeout = min(limit.step(CLEAN_UP_SHORTEST), _RENEWAL_TIMEOUT)
        with contextlib.suppress(RangeDBError):
            await self._gateways.unary(lambda it: it.transactions.Rollback, request, timeout)

    def _can_carry(self, writes: list[wire.TransactionWrite]) -> bool:
        return (
            len(writes) <= _COMMIT_WRITES_MAX
            and all(write.key in self.locked for write in writes)
            and sum(len(write.key) + len(write.put) for write in writes) <= _CALL_BYTES_MAX
        )

    def _keep_value(self, key: bytes, read: wire.AcquiredValue) -> None:
        # A lock does not stop expiry. So a value may disappear, and an earlier snapshot may show one that has.
        is_stable = not read.ttl_ms if read.found else not self._has_snapshot
        if is_stable and self._values_bytes + len(read.value) <= TRANSACTION_BYTES_MAX:
            self._values_bytes += len(read.value)
            self.values[key] = read.value if read.found else None

    @contextlib.asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        own = self._gateways.runtime.event()
        with self._queueing:
            self._turns.append(own)
            self._turns[0].set()
        try:
            await own.wait(None)
            if self._unfinished or self.ended.is_set():
                raise self._failure or Conflict("the transaction has ended, or its wait for a lock was cancelled")
            yield
        finally:
            with self._queueing:
                self._turns.remove(own)
                if self._turns:
                    self._turns[0].set()

    async def _acquire(self, writes: list[wire.TransactionWrite], read: bool) -> wire.AcquireResponse:
        self._before_locking(write.key for write in writes)
        request = wire.AcquireRequest(token=self._token, writes=writes, read=read)
        self._unfinished = writes[0].key
        wait = max(self._deadline - time.monotonic(), _WAIT_MIN)

        async def attempt(gateway: Gateway, seconds: float, _repeated: bool) -> wire.AcquireResponse:
            try:
                call = gateway.transactions.Acquire(request, timeout=seconds)
                response: wire.AcquireResponse = await self._gateways.runtime.response(call)
            except grpc.RpcError as error:
                if is_too_large(error):
                    raise _ValuesTooLarge(str(classify(error).error)) from error
                raise
            return response

        try:
            acquired = await self._gateways.call(attempt, wait)
        except RangeDBError as failure:
            self._failure = failure
            raise
        self._token, self._unfinished = acquired.token, b""
        for write, value in zip(writes, acquired.values):
            self.locked.add(write.key)
            if read:
                self._keep_value(write.key, value)
        self._has_snapshot |= read
        if not self.primary:
            self.primary = writes[0].key
            self._gateways.runtime.spawn(self._keep_renewed(), "rangedb-transaction-renewal")
        return acquired

    async def _keep_renewed(self) -> None:
        while not await self.ended.wait(_RENEWAL_PAUSE) and not self._gateways.closed:
            request = wire.RenewRequest(token=self._token)
            # If the locks are lost, the Commit fails.
            with contextlib.suppress(RangeDBError):
                await self._gateways.unary(lambda it: it.transactions.Renew, request, _RENEWAL_TIMEOUT)


def _check(key: bytes) -> wire.TransactionWrite:
    return wire.TransactionWrite(key=key, check=wire.TransactionWrite.Check())
