"""The client.

Owns: the requests of all operations, the outcome of writes after a lost response, retries of transactions. Must not
know: connections. `docs/life-of-a-write.md` describes how a retried write is applied only once.
"""

from __future__ import annotations

import inspect
import random
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, Callable, Optional, TypeVar, Union

from rangedb._credentials import Folder, channel_credentials
from rangedb._data import Data, Entry, to_key, to_seconds, to_span, to_ttl_ms, to_value
from rangedb._gateways import Gateway, Gateways
from rangedb._range import count_range, read_range
from rangedb._watch import Watch, watch
from rangedb.errors import ConditionFailed, Conflict, InvalidArgument, OutcomeUnknown, RangeDBError
from rangedb.transaction import LEVELS, Isolation, Transaction
from rangedb.v1 import key_value_pb2 as wire
from rangedb.v1 import transactions_pb2 as transactions

Result = TypeVar("Result")
WriteRequest = Union[wire.PutRequest, wire.DeleteRequest]

# Before a write, a seen version older than this many seconds is renewed: a cache may keep versions for five only.
_SEEN_AGE_MAX = 2.0
# Minimum and maximum pause in seconds before a transaction is run again.
_RETRY_PAUSE_FIRST = 0.002
_RETRY_PAUSE_LONGEST = 0.2
# Minimum and maximum lifetime of a transaction in seconds; between them it is the timeout of `transact`.
_LIFETIME = 60.0
_LIFETIME_MAX = 600.0
# Assumed minimum throughput of a Commit. The time for its data is added to the timeout.
_COMMIT_BYTES_PER_SECOND = 2 << 20


class Client:
    """A client of a RangeDB cluster. Thread-safe. After a fork, each process needs a client of its own.

    `endpoints` are the gateways, as "a:8081,b:8081" or a list. The default is `RANGEDB_ENDPOINTS`, or 127.0.0.1:8081
    if that is not set. `timeout` is the timeout of one call in seconds, including retries. Keys and values are bytes,
    or strings that are encoded as UTF-8.

    For a cluster with TLS, `certs_dir` is a folder with `ca.crt`, and with `client.crt` and `client.key` if the client
    authenticates with a certificate. Otherwise `api_key` is an API key or a token; it is only sent over TLS. The
    defaults are `RANGEDB_CERTS_DIR`, and `RANGEDB_API_KEY` or the content of the file `RANGEDB_API_KEY_FILE`.
    """

    def __init__(
        self,
        endpoints: Union[str, Sequence[str], None] = None,
        *,
        timeout: float = 10.0,
        api_key: Optional[str] = None,
        certs_dir: Optional[Folder] = None,
    ) -> None:
        if timeout <= 0:
            raise InvalidArgument("the timeout must be positive", "timeout")
        self._gateways = Gateways(endpoints, channel_credentials(api_key, certs_dir))
        self._timeout = timeout
        # The newest version that is older than any write that starts now, and when it was seen.
        self._seen = (0, 0.0)

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: Optional[type[BaseException]], error: Optional[BaseException], trace: Optional[TracebackType]
    ) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections. Calls in progress in other threads fail."""
        self._gateways.close()

    def get(self, key: Data) -> Optional[bytes]:
        """Returns the value of a key, or `None`. Linearizable: includes all writes acknowledged before the call."""
        entry = self.get_entry(key)
        return entry and entry.value

    def get_entry(self, key: Data) -> Optional[Entry]:
        """Like `get`, but also returns the version, which conditional writes need, and the remaining time to live."""
        request = wire.GetRequest(key=to_key(key))
        response: wire.GetResponse = self._gateways.call(
            lambda gateway, seconds, _: gateway.key_value.Get(request, timeout=seconds), self._timeout
        )
        if not response.found:
            return None
        return Entry(request.key, response.value, response.version, to_seconds(response.ttl_ms))

    def range(
        self,
        start: Data = b"",
        end: Data = b"",
        *,
        prefix: Optional[Data] = None,
        limit: Optional[int] = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> Iterator[Entry]:
        """Returns the entries from `start` to `end` (exclusive), or of all keys with `prefix`, at one version.

        The iterator fetches them page by page.
        """
        span = to_span(start, end, prefix)
        return read_range(self._gateways, self._timeout, span, limit, reverse, keys_only)

    def count(self, start: Data = b"", end: Data = b"", *, prefix: Optional[Data] = None) -> int:
        """Returns the number of keys from `start` to `end` (exclusive), or with `prefix`."""
        return count_range(self._gateways, self._timeout, to_span(start, end, prefix))

    def watch(
        self,
        prefix: Optional[Data] = None,
        *,
        start: Data = b"",
        end: Data = b"",
        after_version: int = 0,
        previous: bool = False,
        keys_only: bool = False,
    ) -> Watch:
        """Returns an iterator over the changes of all keys with `prefix`, or from `start` to `end` (exclusive).

        It has every change that is committed after this call, or above `after_version`. If those changes are no longer
        kept, the call raises `VersionTooOld`. With `previous` each change also has the entry that it replaced.
        """
        return watch(self._gateways, self._timeout, to_span(start, end, prefix), after_version, previous, keys_only)

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Optional[float] = None,
        if_absent: bool = False,
        if_version: Optional[int] = None,
    ) -> int:
        """Writes a key and returns the version of the write.

        The key expires after `ttl` seconds. Without `ttl` it does not expire, even if it had a time to live before,
        unless its key space has a default. With `if_absent` the key must not exist; with `if_version` it must have this
        version. Otherwise the call raises `ConditionFailed`.
        """
        condition = _condition(if_absent, if_version)
        request = wire.PutRequest(key=to_key(key), value=to_value(value), condition=condition, ttl_ms=to_ttl_ms(ttl))
        return self._write(request, lambda gateway: gateway.key_value.Put)

    def set_ttl(self, key: Data, ttl: Optional[float], *, if_version: Optional[int] = None) -> int:
        """Lets an existing key expire `ttl` seconds from now, or never if `ttl` is `None`, and returns the version of
        this write. The value stays as it is. Raises `ConditionFailed` if the key does not exist."""
        condition = _condition(False, if_version)
        request = wire.PutRequest(key=to_key(key), keep_value=True, condition=condition, ttl_ms=to_ttl_ms(ttl))
        return self._write(request, lambda gateway: gateway.key_value.Put)

    def delete(self, key: Data, *, if_version: Optional[int] = None) -> int:
        """Deletes a key, if it exists, and returns the version of the write. `if_version` works as in `put`."""
        request = wire.DeleteRequest(key=to_key(key), condition=_condition(False, if_version))
        return self._write(request, lambda gateway: gateway.key_value.Delete)

    def batch(
        self, writes: Mapping[Data, Optional[Data]], *, ttl: Optional[float] = None, timeout: float = 30.0
    ) -> int:
        """Writes several keys atomically at one version, and returns the version. `None` deletes a key. `ttl` applies
        to all written keys."""
        if not writes:
            raise InvalidArgument("the batch is empty", "writes")

        def write_all(transaction: Transaction) -> None:
            for key, value in writes.items():
                if value is None:
                    transaction.delete(key)
                else:
                    transaction.put(key, value, ttl=ttl)

        return self._run(write_all, "read_committed", timeout)[1]

    def transact(
        self,
        run: Callable[[Transaction], Result],
        *,
        isolation: Isolation = "serializable",
        timeout: float = 30.0,
    ) -> Result:
        """Runs a function in a transaction, commits, and returns the result of the function.

        After a conflict with another transaction the function runs again, until `timeout` seconds have passed, so its
        side effects may happen more than once. Any exception except `Conflict` rolls the transaction back and is
        propagated. The function must do its work before it returns: `async def` and generators are refused.
        """
        return self._run(run, isolation, timeout)[0]

    def commit_status(self, unknown: OutcomeUnknown) -> Optional[int]:
        """Returns the final outcome of a write after `OutcomeUnknown`: its version, or `None` if it was not applied and
        never will be."""
        request = wire.CommitStatusRequest.FromString(unknown.status_request)
        status: wire.CommitStatusResponse = self._gateways.call(
            lambda gateway, seconds, _: gateway.key_value.CommitStatus(request, timeout=seconds), self._timeout
        )
        return status.version if status.committed else None

    def _write(self, request: WriteRequest, method: Callable[[Gateway], Any]) -> int:
        """Writes one key. All attempts have the same request id and seen version, so that servers recognize retries."""
        request.context.request_id = secrets.token_bytes(16)
        request.context.seen_version = self._seen_version()

        def attempt(gateway: Gateway, seconds: float, repeated: bool) -> int:
            request.context.retry = repeated
            version: int = method(gateway)(request, timeout=seconds).version
            return version

        status_request = wire.CommitStatusRequest(
            key=request.key, request_id=request.context.request_id, seen_version=request.context.seen_version
        )

        def resolve_outcome(error: RangeDBError) -> int:
            return self._resolve_outcome(status_request, error)

        try:
            return self._record_version(self._gateways.call(attempt, self._timeout, resolve_outcome))
        except ConditionFailed as failed:
            if failed.value != b"":
                raise
        # Error responses do not contain large values.
        entry = self.get_entry(request.key)
        raise ConditionFailed(entry.value, entry.version) if entry else ConditionFailed(None, 0)

    def _resolve_outcome(self, status_request: wire.CommitStatusRequest, error: RangeDBError) -> int:
        """Returns the version of a write that failed with `error` but may have been applied. Raises if it was not."""
        unknown = OutcomeUnknown(status_request.SerializeToString())
        try:
            version = self.commit_status(unknown)
        except RangeDBError as failed:
            raise unknown from failed
        if version is None:
            raise error
        return version

    def _seen_version(self) -> int:
        """Returns a version that is older than any write that starts later."""
        version, seen_at = self._seen
        if not version or time.monotonic() - seen_at > _SEEN_AGE_MAX:
            # The id of a new transaction is a current timestamp. An open transaction uses no resources on servers.
            version = self._begin("read_committed", _LIFETIME).id
        return version

    def _record_version(self, version: int) -> int:
        if version > self._seen[0]:
            self._seen = (version, time.monotonic())
        return version

    def _begin(self, isolation: Isolation, lifetime: float) -> transactions.BeginResponse:
        request = transactions.BeginRequest(isolation=LEVELS[isolation], timeout_ms=int(lifetime * 1000))
        begun: transactions.BeginResponse = self._gateways.call(
            lambda gateway, seconds, _: gateway.transactions.Begin(request, timeout=seconds), self._timeout
        )
        self._record_version(begun.id)
        return begun

    def _run(self, run: Callable[[Transaction], Result], isolation: Isolation, timeout: float) -> tuple[Result, int]:
        """Runs a transaction until it commits. Returns its result and its version."""
        if isolation not in LEVELS:
            raise InvalidArgument(f"unknown isolation level `{isolation}`; use one of {', '.join(LEVELS)}", "isolation")
        deadline = time.monotonic() + timeout
        lifetime = min(max(timeout, _LIFETIME), _LIFETIME_MAX)
        pause = _RETRY_PAUSE_FIRST
        while True:
            try:
                begun = self._begin(isolation, lifetime)
                transaction = Transaction(self._gateways, self._timeout, begun, isolation == "serializable")
                try:
                    result = run(transaction)
                finally:
                    transaction._close()
                _check_finished(run, result, transaction)
                return result, self._commit(transaction)
            except Conflict:
                wait = pause * random.uniform(0.5, 1.0)
                if time.monotonic() + wait >= deadline:
                    raise
            time.sleep(wait)
            pause = min(pause * 2, _RETRY_PAUSE_LONGEST)

    def _commit(self, transaction: Transaction) -> int:
        if not transaction._writes:
            # All reads used one version, so a transaction without writes needs no commit.
            return transaction._id
        messages = list(transaction._messages())
        # All attempts have the same token and writes, so a repeated Commit is idempotent.
        status_request = wire.CommitStatusRequest(key=min(transaction._writes), transaction_id=transaction._id)
        timeout = self._timeout + transaction._written_bytes() / _COMMIT_BYTES_PER_SECOND

        def attempt(gateway: Gateway, seconds: float, _repeated: bool) -> int:
            response: transactions.CommitResponse
            if len(messages) == 1:
                response = gateway.commit_unary(messages[0], timeout=seconds)
            else:
                response = gateway.transactions.Commit(iter(messages), timeout=seconds)
            return response.version

        def resolve_outcome(error: RangeDBError) -> int:
            # If it was not committed, the transaction has ended and must run again.
            return self._resolve_outcome(status_request, Conflict(str(error)) if error.retryable else error)

        return self._record_version(self._gateways.call(attempt, timeout, resolve_outcome, long=len(messages) > 1))


def _check_finished(run: object, result: object, transaction: Transaction) -> None:
    """Refuses a coroutine or generator in the place of a result. Its writes have not happened, and never will."""
    frame = getattr(result, "cr_frame", None) or getattr(result, "gi_frame", None) or getattr(result, "ag_frame", None)
    if frame is None:
        return
    is_deferred = inspect.iscoroutinefunction(run) or inspect.isgeneratorfunction(run) or inspect.isasyncgenfunction(run)
    if is_deferred or any(value is transaction for value in frame.f_locals.values()):
        if inspect.iscoroutine(result):
            result.close()
        raise InvalidArgument("transact needs a plain function, not `async def` or a generator; nothing was written", "run")


def _condition(if_absent: bool, if_version: Optional[int]) -> Optional[wire.Condition]:
    if if_absent and if_version is not None:
        raise InvalidArgument("use either if_absent or if_version", "condition")
    if if_absent:
        return wire.Condition(absent=wire.Condition.Absent())
    return None if if_version is None else wire.Condition(version_is=if_version)
