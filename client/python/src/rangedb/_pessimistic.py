"""Transactions that lock keys before their function runs (`docs/internals/pessimistic.md`).

The token changes only before and after the function, so its reads may run concurrently.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable

from rangedb._runtime import Event
from rangedb.errors import RangeDBError
from rangedb.transaction import AsyncTransaction
from rangedb.v1 import transactions_pb2 as wire

# In seconds. Others may take the locks four seconds after the last renewal.
_RENEWAL_PAUSE = 1.3
_RENEWAL_TIMEOUT = 2.6
_WAIT_MIN = 1.0


class KeyLocks:
    """The locks of one run. They are taken in the order of the keys, which avoids deadlocks."""

    def __init__(self, transaction: AsyncTransaction, keys: Iterable[bytes], deadline: float) -> None:
        self.keys = sorted(set(keys))
        self._transaction = transaction
        self._gateways = transaction._gateways
        self._deadline = deadline
        # A key of an Acquire without a response: the token does not cover it.
        self._unfinished = b""
        self.ended: Event = self._gateways.runtime.event()

    async def take(self) -> None:
        """The snapshot comes last, so that it includes the writes of all earlier holders."""
        transaction = self._transaction
        for key in self.keys:
            await self._acquire([wire.TransactionWrite(key=key, check=wire.TransactionWrite.Check())])
            if key == self.keys[0]:
                self._gateways.runtime.spawn(self._keep_renewed(), "rangedb-transaction-renewal")
        request = wire.TakeSnapshotRequest(token=transaction._token)
        taken = await self._gateways.unary(lambda it: it.transactions.TakeSnapshot, request, transaction._timeout)
        transaction._token = transaction._context.transaction = taken.token

    async def send_writes(self) -> list[wire.CommitRequest]:
        """Returns the messages of the Commit, which has only the reads."""
        messages = list(self._transaction._messages())
        for message in messages:
            if message.writes:
                await self._acquire(list(message.writes))
                message.ClearField("writes")
        messages[0].token = self._transaction._token
        return messages

    async def roll_back(self) -> None:
        """After a failure the locks expire."""
        request = wire.RollbackRequest(token=self._transaction._token, key=self._unfinished)
        with contextlib.suppress(RangeDBError):
            await self._gateways.unary(lambda it: it.transactions.Rollback, request, _RENEWAL_TIMEOUT)

    async def _acquire(self, writes: list[wire.TransactionWrite]) -> None:
        request = wire.AcquireRequest(token=self._transaction._token, writes=writes)
        self._unfinished = writes[0].key
        wait = max(self._deadline - time.monotonic(), _WAIT_MIN)
        acquired = await self._gateways.unary(lambda it: it.transactions.Acquire, request, wait)
        self._transaction._token, self._unfinished = acquired.token, b""

    async def _keep_renewed(self) -> None:
        while not await self.ended.wait(_RENEWAL_PAUSE) and not self._gateways.closed:
            request = wire.RenewRequest(token=self._transaction._token)
            # If the locks are lost, the Commit fails.
            with contextlib.suppress(RangeDBError):
                await self._gateways.unary(lambda it: it.transactions.Renew, request, _RENEWAL_TIMEOUT)
