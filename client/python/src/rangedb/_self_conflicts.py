"""Warns of a transaction that would lose every run.

Either its function writes its keys through the client, or it reads the key that a lock renews.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextvars import ContextVar

from rangedb._data import Span
from rangedb._gateways import Gateways
from rangedb._misuse import warn
from rangedb._runtime import Result
from rangedb.transaction import AsyncTransaction, Isolation

# Further writes of a run are compared only with the keys that the transaction has used before them.
_OUTSIDE_WRITES_MAX = 1_000
_OWN_WRITE = (
    "a transaction conflicts with itself: its function writes one of its keys through the client, and every run "
    "repeats that write; write through `txn`, and pass `txn` to helpers"
)
_RENEWAL = (
    "a transaction has read the key NAME/.lock/lease of a lock, and conflicts with each renewal; name the lock outside "
    "the prefix that is read, for example below `locks/`"
)

# Of the transactions whose functions have called the present code.
_enclosing: ContextVar[tuple[SelfConflicts, ...]] = ContextVar("rangedb_transactions", default=())


def check_outside_writes(
    gateways: Gateways, writes: Iterable[bytes | Span], by: AsyncTransaction | None = None
) -> None:
    """Call it before keys are written or locked. Another client may belong to another cluster, and is ignored."""
    for conflicts in _enclosing.get():
        if (transaction := conflicts.running) and transaction is not by and transaction._gateways is gateways:
            writes = list(writes)
            conflicts.outside_writes += writes[: _OUTSIDE_WRITES_MAX - len(conflicts.outside_writes)]
            conflicts.check(transaction, writes)


class SelfConflicts:
    """Observes all runs of one `transact`, and warns at most once."""

    def __init__(self, isolation: Isolation, may_repeat: bool) -> None:
        self._isolation = isolation
        # A single run repeats nothing, and its caller expects the `Conflict`, also where warnings are exceptions.
        self._may_warn = may_repeat
        self.running: AsyncTransaction | None = None
        # What the function has written outside the transaction, which may use these keys later.
        self.outside_writes: list[bytes | Span] = []

    async def call(self, run: Callable[[AsyncTransaction], Awaitable[Result]], transaction: AsyncTransaction) -> Result:
        """Calls the function once, and closes its transaction."""
        self.running, self.outside_writes = transaction, []
        # A task inherits the transactions of its creator, and may outlive them.
        token = _enclosing.set((*(it for it in _enclosing.get() if it.running), self))
        try:
            result = await run(transaction)
        finally:
            transaction._close()
            self.running = None
            # The garbage collector closes an abandoned coroutine in another context.
            with contextlib.suppress(ValueError):
                _enclosing.reset(token)
        self.check(transaction, self.outside_writes)
        return result

    def check(self, transaction: AsyncTransaction, writes: Iterable[bytes | Span]) -> None:
        if any(self._conflicts(transaction, write) for write in writes):
            self._warn(_OWN_WRITE)

    def check_loss(self, transaction: AsyncTransaction | None) -> None:
        if transaction and transaction._has_read_lease and transaction._serializable:
            self._warn(_RENEWAL)

    def _conflicts(self, transaction: AsyncTransaction, write: bytes | Span) -> bool:
        used: list[Collection[bytes]] = [transaction._locks.locked] if transaction._locks else []
        spans: list[Span] = []
        if self._isolation != "read_committed":
            used += [transaction._writes, transaction._checks]
        if transaction._serializable:
            used, spans = [*used, transaction._keys_read], transaction._spans_read
        if isinstance(write, Span):
            return any(key in write for keys in used for key in list(keys)) or any(map(write.overlaps, spans))
        return any(write in keys for keys in (*used, *spans))

    def _warn(self, message: str) -> None:
        if self._may_warn:
            self._may_warn = False
            warn(message)
