"""Determines the outcome of a write after a lost response, and retries transactions.

`docs/internals/life-of-a-write.md` describes how a retried write is applied only once.
"""

import contextlib
import inspect
import math
import os
import random
import threading
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any

from rangedb import _time as time
from rangedb._beginning import Beginning
from rangedb._data import Duration, Span, in_seconds
from rangedb._gateways import Gateway, Gateways, enclosing
from rangedb._limit import CLEAN_UP_SHORTEST, Limit, to_timeout
from rangedb._pessimistic import KeyLocks
from rangedb._runtime import Result
from rangedb._self_conflicts import SelfConflicts, check_outside_writes
from rangedb._share import Operation
from rangedb.errors import Conflict, InvalidArgument, OutcomeUnknown, RangeDBError
from rangedb.transaction import LEVELS, AsyncTransaction, Isolation
from rangedb.v1 import key_value_pb2 as wire
from rangedb.v1 import transactions_pb2 as transactions

WriteRequest = wire.PutRequest | wire.DeleteRequest | wire.DeleteRangeRequest | wire.IncrementRequest
Function = Callable[[AsyncTransaction], Awaitable[Result]]

# Before a write, a seen version older than this many seconds is renewed: a cache may keep versions for five only.
_SEEN_AGE_MAX = 2.0
# Minimum and maximum pause in seconds before a transaction is run again.
_RETRY_PAUSE_FIRST = 0.002
_RETRY_PAUSE_LONGEST = 0.2
_RELEASE_TIMEOUT = 1.0
# Without a timeout, no run of a transaction begins after this many seconds.
_RUNS_DEFAULT = 30.0
# Minimum and maximum lifetime of a transaction in seconds; between them it is the timeout of `transact`.
_LIFETIME = 60.0
_LIFETIME_MAX = 600.0
# Assumed minimum throughput of a Commit. The time for its data is added to the timeout.
_COMMIT_BYTES_PER_SECOND = 2 << 20
# A larger write takes long on a narrow link, so its attempts get more of the time.
_SMALL_BYTES_MAX = 64 << 10
# The writes that may be shared, and their fields in a `PipelineOperation`.
_FIELDS: dict[type, str] = {wire.PutRequest: "put", wire.DeleteRequest: "delete", wire.IncrementRequest: "increment"}


class _DeletionUnknown(OutcomeUnknown):
    """CommitStatus concerns one key, so the deletion of a range is repeated instead. `status_request` holds it."""


class Writer:
    def __init__(self, gateways: Gateways, timeout: float) -> None:
        self.gateways = gateways
        self.timeout = timeout
        # The newest version that is older than any write that starts now, and when it was seen.
        self._seen = (0, 0.0)
        self._recording = threading.Lock()

    @property
    def newest_version(self) -> int:
        """At least the version of every write that this client has completed."""
        return self._seen[0]

    def for_child(self, gateways: Gateways) -> Writer:
        """A writer for a forked process. Its stale reads include the writes of this one."""
        writer = Writer(gateways, self.timeout)
        writer._seen = self._seen
        return writer

    def seconds(self, timeout: Duration | None) -> float:
        """The timeout of a call: its own, or else that of the client."""
        return self.timeout if timeout is None else to_timeout(timeout)

    async def write(self, request: WriteRequest, method: Callable[[Gateway], Any], limit: Limit) -> int:
        """Writes one key or deletes a range, and returns the version."""
        outcome = await self._write(request, method, limit)
        return outcome if isinstance(outcome, int) else outcome.version

    async def increment(self, request: wire.IncrementRequest, limit: Limit) -> int:
        """Returns the sum."""
        value: int = (await self._write(request, lambda it: it.key_value.Increment, limit)).value
        return value

    async def begin(self, isolation: Isolation, timeout: Duration | None) -> AsyncTransaction:
        total = 0.0 if timeout is None else _to_total(timeout)
        limit = Limit(min(total, self.timeout) if total > 0 else self.timeout)
        transaction = AsyncTransaction(self.gateways, limit, isolation == "serializable")
        transaction._accept(await self._begin(isolation, _lifetime(total), limit))
        transaction._is_explicit = True
        return transaction

    def close_explicit(self, transaction: AsyncTransaction) -> None:
        if not transaction._is_explicit or transaction._closed or transaction._gateways is not self.gateways:
            raise InvalidArgument("the call needs an open transaction from begin of this client", "transaction")
        transaction._close()

    async def commit(self, transaction: AsyncTransaction, timeout: Duration | None) -> int:
        limit = Limit.of(transaction._limit.step() if timeout is None else to_timeout(timeout))
        self.close_explicit(transaction)
        transaction._limit = limit
        return await self._commit(transaction)

    async def transact(
        self,
        run: Function[Result],
        isolation: Isolation,
        timeout: Duration | None,
        for_update: Sequence[bytes] | None = None,
    ) -> tuple[Result, int]:
        """Runs a transaction until it commits. Returns its result and its version. Any `for_update` is pessimistic."""
        total = _RUNS_DEFAULT if timeout is None else _to_total(timeout)
        deadline, lifetime = time.monotonic() + total, _lifetime(total)
        # Only a timeout of the caller shortens the steps: a function may take longer than the default.
        limit = Limit(self.timeout) if timeout is None else Limit(self.timeout, total)
        pause, retry_token = _RETRY_PAUSE_FIRST, b""
        conflicts = SelfConflicts(isolation, may_repeat=total > 0)
        observed: Function[Result] = partial(conflicts.call, partial(call_function, run))
        while True:
            bearer = self.gateways.credentials.bearer
            transaction = AsyncTransaction(self.gateways, limit, isolation == "serializable")
            try:
                if for_update is not None:
                    transaction._accept(await self._begin(isolation, lifetime, limit, pessimistic=True))
                    end = min(deadline, time.monotonic() + lifetime)
                    check = partial(check_outside_writes, self.gateways, by=transaction)
                    locks = KeyLocks(self.gateways, transaction._token, end, check)
                    return await self._run_locked(observed, transaction, locks, for_update)
                return await self._run_once(observed, transaction, _begin_request(isolation, lifetime, retry_token))
            except Conflict as conflict:
                conflicts.check_loss(transaction)
                wait = pause * random.uniform(0.5, 1.0)
                if time.monotonic() + wait >= deadline:
                    raise
                has_turn, retry_token = conflict._has_queued, conflict._retry_token or retry_token
            except InvalidArgument as refused:
                # A transaction belongs to the credentials with which it began.
                if (
                    refused.field != "token"
                    or bearer == self.gateways.credentials.bearer
                    or time.monotonic() >= deadline
                ):
                    raise
                continue
            if not has_turn:
                await self.gateways.runtime.sleep(wait)
            pause = min(pause * 2, _RETRY_PAUSE_LONGEST)

    async def commit_status(self, unknown: OutcomeUnknown, timeout: float) -> int | None:
        if isinstance(unknown, _DeletionUnknown):
            deletion = wire.DeleteRangeRequest.FromString(unknown.status_request)
            response = await self._repeat(deletion, lambda it: it.key_value.DeleteRange, timeout, unknown._cluster)
            return self._record_version(response.version, is_recent=False)
        request = wire.CommitStatusRequest.FromString(unknown.status_request)
        status: wire.CommitStatusResponse
        status = await self.gateways.unary(lambda it: it.key_value.CommitStatus, request, timeout, unknown._cluster)
        return self._record_version(status.version, is_recent=False) if status.committed else None

    async def _repeat(
        self, request: WriteRequest, method: Callable[[Gateway], Any], timeout: float, cluster: str | None
    ) -> Any:
        request.context.retry = True
        try:
            return await self.gateways.unary(method, request, timeout, cluster)
        except RangeDBError as failed:
            raise _unknown_outcome(request, cluster) from failed

    async def _write(self, request: WriteRequest, method: Callable[[Gateway], Any], limit: Limit) -> Any:
        """Returns the response, or the version if all responses were lost.

        All attempts have the same request id and seen version, so that servers recognize retries.
        """
        written = Span(request.start, request.end) if isinstance(request, wire.DeleteRangeRequest) else request.key
        check_outside_writes(self.gateways, [written])
        context = request.context
        context.request_id, context.seen_version = os.urandom(16), await self._seen_version(limit)

        def attempt(gateway: Gateway, seconds: float, repeated: bool) -> Awaitable[Any]:
            context.retry = repeated
            return self.gateways.runtime.response(method(gateway)(request, timeout=seconds))

        async def resolve_outcome(error: RangeDBError, cluster: str | None) -> Any:
            version = await self._resolve_outcome(_unknown_outcome(request, cluster), error, limit)
            if isinstance(request, wire.IncrementRequest):
                # The status has only the version. A repeated request counts nothing, and returns the sum.
                return await self._repeat(request, method, limit.step(), cluster)
            return version

        long = request.ByteSize() > _SMALL_BYTES_MAX
        shared = Operation(field, request) if (field := _FIELDS.get(type(request))) else None
        outcome = await self.gateways.call(attempt, limit.step(), resolve_outcome, long=long, shared=shared)
        self._record_version(outcome if isinstance(outcome, int) else outcome.version)
        return outcome

    async def _resolve_outcome(self, unknown: OutcomeUnknown, error: RangeDBError, limit: Limit) -> int:
        """Returns the version of a write that failed with `error` but may have been applied. Raises if it was not."""
        try:
            version = await self.commit_status(unknown, limit.step())
        except RangeDBError as failed:
            raise unknown from failed
        if version is None:
            raise error
        return version

    async def _seen_version(self, limit: Limit) -> int:
        """Returns a version that is older than any write that starts later."""
        version, seen_at = self._seen
        if not version or time.monotonic() - seen_at > _SEEN_AGE_MAX:
            # The id of a new transaction is a current timestamp. An open transaction uses no resources on servers.
            version = (await self._begin("read_committed", _LIFETIME, limit)).id
        return version

    def _record_version(self, version: int, is_recent: bool = True) -> int:
        with self._recording:
            if version > self._seen[0]:
                self._seen = (version, time.monotonic() if is_recent else self._seen[1])
        return version

    async def _run_locked(
        self, run: Function[Result], transaction: AsyncTransaction, locks: KeyLocks, keys: Sequence[bytes]
    ) -> tuple[Result, int]:
        transaction._locks = locks
        try:
            if keys:
                await locks.lock_first(keys)
                # Without a snapshot, `check` would miss the writes of others while the function runs.
                await locks.read_token(transaction._limit.step())
            result = await run(transaction)
            messages = transaction._messages()
            await locks.send_writes(messages)
            if not locks.primary:
                return result, transaction._id
            return result, await self._send_commit(transaction, messages, locks.primary)
        except Exception:
            await locks.roll_back(transaction._limit)
            raise
        finally:
            # The locks of a cancelled caller expire.
            locks.ended.set()

    async def _run_once(
        self, run: Function[Result], transaction: AsyncTransaction, request: transactions.BeginRequest
    ) -> tuple[Result, int]:
        has_failed = False

        def accept(begun: transactions.BeginResponse) -> None:
            transaction._accept(begun)
            self._record_version(begun.id)
            # The function has raised during its first read, as it does if another argument of `gather` fails.
            if has_failed and begun.reserved:
                self.gateways.runtime.clean_up(self._release(transaction))

        if enclosing.get():
            await self.gateways.begin_enclosing(transaction._limit.step())
        beginning = transaction._beginning = Beginning(self.gateways, request, accept)
        try:
            result = await run(transaction)
            if transaction._beginning:
                await beginning.begin(transaction._limit.step())
            if transaction._is_reserved and not transaction._primary():
                await self._release(transaction)
            return result, await self._commit(transaction)
        except Exception:
            has_failed = True
            if transaction._is_reserved:
                await self._release(transaction)
            raise

    async def _release(self, transaction: AsyncTransaction) -> None:
        """Ends the reservation of an attempt that may have sent no Commit. After a failure it expires."""
        request = transactions.RollbackRequest(token=transaction._token)
        timeout = min(transaction._limit.step(CLEAN_UP_SHORTEST), _RELEASE_TIMEOUT + self.gateways.allowance.seconds)
        with contextlib.suppress(RangeDBError):
            await self.gateways.unary(lambda it: it.transactions.Rollback, request, timeout)

    async def _begin(
        self, isolation: Isolation, lifetime: float, limit: Limit, pessimistic: bool = False
    ) -> transactions.BeginResponse:
        request = _begin_request(isolation, lifetime)
        request.pessimistic = pessimistic
        attempt = self.gateways.attempt(lambda it: it.transactions.Begin, request)
        shared = None if pessimistic else Operation("begin", request)
        begun: transactions.BeginResponse = await self.gateways.call(attempt, limit.step(), shared=shared)
        self._record_version(begun.id)
        return begun

    async def _commit(self, transaction: AsyncTransaction) -> int:
        if not (primary := transaction._primary()):
            # All reads used one version, so a transaction without writes needs no commit.
            return transaction._id
        check_outside_writes(
            self.gateways, chain(transaction._writes, transaction._increments, transaction._deleted.spans)
        )
        return await self._send_commit(transaction, transaction._messages(), primary)

    async def _send_commit(
        self, transaction: AsyncTransaction, messages: list[transactions.CommitRequest], primary: bytes
    ) -> int:
        # All attempts have the same token and writes, so a repeated Commit is idempotent.
        timeout = transaction._limit.step() + transaction._written_bytes() / _COMMIT_BYTES_PER_SECOND

        def attempt(gateway: Gateway, seconds: float, _repeated: bool) -> Awaitable[Any]:
            if len(messages) == 1:
                call = gateway.commit_unary(messages[0], timeout=seconds)
            else:
                call = gateway.transactions.Commit(iter(messages), timeout=seconds)
            return self.gateways.runtime.response(call)

        def resolve_outcome(error: RangeDBError, cluster: str | None) -> Awaitable[int]:
            # If it was not committed, the transaction has ended and must run again.
            status_request = wire.CommitStatusRequest(key=primary, transaction_id=transaction._id)
            unknown = OutcomeUnknown(status_request.SerializeToString())._in_cluster(cluster)
            if error.retryable and not isinstance(error, Conflict):
                error = Conflict(str(error))
            return self._resolve_outcome(unknown, error, transaction._limit)

        long = len(messages) > 1 or messages[0].ByteSize() > _SMALL_BYTES_MAX
        shared = None if long or transaction._locks else Operation("commit", messages[0])
        outcome = await self.gateways.call(attempt, timeout, resolve_outcome, long=long, shared=shared)
        return self._record_version(outcome if isinstance(outcome, int) else outcome.version)


def call_function(run: Function[Result], transaction: AsyncTransaction) -> Awaitable[Result]:
    """Refuses a plain function: it cannot await its reads, so its writes would depend on nothing."""
    work = run(transaction)
    if not inspect.isawaitable(work):
        raise InvalidArgument("transact needs an `async def` function; nothing was written", "run")
    return work


def _begin_request(isolation: Isolation, lifetime: float, retry_token: bytes = b"") -> transactions.BeginRequest:
    if isolation not in LEVELS:
        raise InvalidArgument(f"unknown isolation level `{isolation}`; use one of {', '.join(LEVELS)}", "isolation")
    timeout_ms = int(lifetime * 1000)
    return transactions.BeginRequest(isolation=LEVELS[isolation], timeout_ms=timeout_ms, retry_token=retry_token)


def _to_total(timeout: Duration) -> float:
    """The time for all runs of a transaction. Without any, there is one run."""
    total = in_seconds(timeout, "timeout")
    if math.isnan(total):
        raise InvalidArgument("the timeout is not a number", "timeout")
    return total


def _lifetime(total: float) -> float:
    return min(max(total, _LIFETIME), _LIFETIME_MAX)


def _unknown_outcome(request: WriteRequest, cluster: str | None) -> OutcomeUnknown:
    if isinstance(request, wire.DeleteRangeRequest):
        return _DeletionUnknown(request.SerializeToString())._in_cluster(cluster)
    context = request.context
    status = wire.CommitStatusRequest(key=request.key, request_id=context.request_id, seen_version=context.seen_version)
    return OutcomeUnknown(status.SerializeToString())._in_cluster(cluster)
