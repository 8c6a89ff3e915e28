"""Ends a transaction whose function writes its keys through the client: it would lose every run, and repeat that write.

Warns of one that reads the key that a lock renews, which only delays it.
"""

import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterable

from rangedb._data import Span
from rangedb._gateways import Gateways, enclosing
from rangedb._misuse import warn
from rangedb._runtime import Result
from rangedb.errors import Conflict, InvalidArgument
from rangedb.transaction import AsyncTransaction, Isolation

# A run with more writes through the client is not repeated, because one of them may have caused its conflict.
_OUTSIDE_WRITES_MAX = 10_000
_REMEDY = "write through `txn`, and pass `txn` to helpers"
_RENEWAL = (
    "a transaction has read the key NAME/.lock/lease of a lock, and conflicts with each renewal; name the lock outside "
    "the prefix that is read, for example below `locks/`"
)


def check_outside_writes(
    gateways: Gateways, writes: Iterable[bytes | Span], by: AsyncTransaction | None = None
) -> None:
    """Call it before keys are written or locked. Another client is a concurrent writer like any other."""
    if not enclosing.get():
        return
    runs = [(it, it.running) for it in enclosing.get() if it.running]
    runs = [(it, running) for it, running in runs if running is not by and running._gateways is gateways]
    writes = list(writes) if runs else []
    for conflicts, transaction in runs:
        conflicts.refuse(transaction, writes)
    for conflicts, _ in runs:
        conflicts.outside_writes += writes[: _OUTSIDE_WRITES_MAX + 1 - len(conflicts.outside_writes)]


def _self_conflict(write: bytes | Span, what: str) -> InvalidArgument:
    key = (write.start if isinstance(write, Span) else write)[:100].decode(errors="backslashreplace")
    message = f"the transaction conflicts with itself, and is not committed: its function {what.format(key)}; {_REMEDY}"
    return InvalidArgument(message, "transaction")


class SelfConflicts:
    """Observes all runs of one `transact`."""

    def __init__(self, isolation: Isolation, may_repeat: bool) -> None:
        self._isolation = isolation
        # The caller of a single run expects the `Conflict`, also where warnings are exceptions.
        self._may_warn = may_repeat
        self.running: AsyncTransaction | None = None
        # What the function has written outside the transaction, which may use these keys later.
        self.outside_writes: list[bytes | Span] = []
        # The error of the first write that was refused. The function may have caught it.
        self._refusal: InvalidArgument | None = None

    async def call(self, run: Callable[[AsyncTransaction], Awaitable[Result]], transaction: AsyncTransaction) -> Result:
        """Calls the function once, and closes its transaction."""
        self.running, self.outside_writes = transaction, []
        # A task inherits the transactions of its creator, and may outlive them.
        token = enclosing.set((*(it for it in enclosing.get() if it.running), self))
        try:
            result = await run(transaction)
        except Conflict:
            self._check_run(transaction)
            raise
        finally:
            transaction._close()
            self.running = None
            # The garbage collector closes an abandoned coroutine in another context.
            with contextlib.suppress(ValueError):
                enclosing.reset(token)
        self._check_run(transaction)
        return result

    def refuse(self, transaction: AsyncTransaction, writes: Iterable[bytes | Span]) -> None:
        """Raises if one of the writes would make the transaction conflict."""
        if write := self._first_conflict(transaction, writes):
            error = _self_conflict(write, "writes its key `{}` through the client; that write was not sent")
            self._refusal = self._refusal or error
            raise error

    def check_loss(self, transaction: AsyncTransaction) -> None:
        """Call it after a conflict. Raises if the function must not run again."""
        if len(self.outside_writes) > _OUTSIDE_WRITES_MAX:
            raise InvalidArgument(
                "the transaction has a conflict, and does not run again, because its function has written more than "
                f"{_OUTSIDE_WRITES_MAX} keys through the client; those writes are not undone: {_REMEDY}",
                "transaction",
            )
        if self._may_warn and transaction._has_read_lease and transaction._serializable:
            self._may_warn = False
            warn(_RENEWAL)

    def _check_run(self, transaction: AsyncTransaction) -> None:
        if self._refusal:
            raise self._refusal
        if self.outside_writes and (write := self._first_conflict(transaction, self.outside_writes)):
            raise _self_conflict(
                write, "uses `{}` after it has written that key through the client; that write is not undone"
            )

    def _first_conflict(self, transaction: AsyncTransaction, writes: Iterable[bytes | Span]) -> bytes | Span | None:
        return next((write for write in writes if self._conflicts(transaction, write)), None)

    def _conflicts(self, transaction: AsyncTransaction, write: bytes | Span) -> bool:
        used: list[Collection[bytes]] = [transaction._locks.locked] if transaction._locks else []
        spans: list[Span] = []
        if self._isolation != "read_committed":
            used += [transaction._writes, transaction._checks]
            spans += transaction._deleted.spans
        if transaction._serializable:
            used, spans = [*used, transaction._keys_read], [*spans, *transaction._spans_read]
        if isinstance(write, Span):
            return any(key in write for keys in used for key in list(keys)) or any(map(write.overlaps, spans))
        return any(write in keys for keys in (*used, *spans))
