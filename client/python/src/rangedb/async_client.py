"""The client for asyncio, which also does the work of `Client`."""

import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any

from grpc import aio

from rangedb import _saved
from rangedb._asyncio import AsyncioRuntime
from rangedb._batch import Bounds, Branch, Condition, ConditionalResult, write_all, write_either
from rangedb._credentials import Credentials, Folder
from rangedb._data import (
    TTL_SECONDS_MAX,
    Data,
    Duration,
    Entry,
    in_seconds,
    key_after,
    to_count,
    to_directory,
    to_key,
    to_keys,
    to_seconds,
    to_ttl_ms,
    to_value,
)
from rangedb._deleted_spans import span_to_delete
from rangedb._gateways import Gateway, Gateways
from rangedb._hold import Hold
from rangedb._increments import Increment, to_delta
from rangedb._lease import TTL_DEFAULT, Lease, Leases
from rangedb._limit import Limit, to_timeout
from rangedb._misuse import ANY_VERSION, OMITTED, refuses_lone_start, span_to_read
from rangedb._query import AsyncRows, QueryResult, query_request, run_query
from rangedb._range import AsyncEntries, count_range, read_key, read_keys, read_range
from rangedb._runtime import Result, Runtime
from rangedb._watch import AsyncWatch, ChangeKind, watch
from rangedb._writer import Writer
from rangedb.election import AsyncElection
from rangedb.errors import ConditionFailed, InvalidArgument, OutcomeUnknown
from rangedb.lock import Acquisition, AsyncLock
from rangedb.transaction import AsyncTransaction, Isolation
from rangedb.v1 import key_value_pb2 as wire
from rangedb.v1.transactions_pb2 import BeginRequest


class AsyncClient:
    """A `Client` for asyncio, with the same arguments and methods.

    It can be created anywhere, and belongs to the event loop of its first call until that loop is closed. Any number
    of tasks may share it. Every call can be cancelled. A cancelled write may still be applied, as a whole.

    Small calls that begin together share one request. `pipeline` has no effect.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        timeout: Duration = 10.0,
        api_key: str | None = None,
        certs_dir: Folder | None = None,
        login: tuple[str, str] | None = None,
        pipeline: bool = False,
    ) -> None:
        seconds = to_timeout(timeout)
        gateways = Gateways(self._create_runtime(), endpoints, Credentials(api_key, certs_dir, login))
        self._state = Leases(Writer(gateways, seconds))

    @property
    def _leases(self) -> Leases:
        """The state of this process. Watches, locks and transactions of a parent keep the old one, and fail."""
        writer = self._state.writer
        if writer.gateways.is_inherited:
            self._state = Leases(writer.for_child(writer.gateways.for_child(self._create_runtime())))
        return self._state

    @property
    def _writer(self) -> Writer:
        return self._leases.writer

    @property
    def _gateways(self) -> Gateways:
        return self._leases.writer.gateways

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections. Calls in progress in other threads or tasks fail, and locks are no longer renewed."""
        self._leases.end_all()
        try:
            await self._gateways.runtime.drain()
        finally:
            await self._gateways.close()

    async def get(
        self,
        key: Data,
        *,
        at: int | None = None,
        max_age: Duration | None = None,
        follower: bool = False,
        timeout: Duration | None = None,
    ) -> bytes | None:
        """Returns the value of a key, or `None`. Linearizable: includes all writes acknowledged before the call.

        With `at` it returns the value at this version. With `max_age` any replica may answer, with a state that is at
        most this many seconds old and includes the writes of this client. With `follower` the read is
        linearizable, but a follower serves it. All reads take one of these three.
        """
        name, context = to_key(key), self._read_context(at, max_age, follower)
        response = await read_key(self._gateways, self._seconds(timeout), name, context)
        return response.value if response.found else None

    async def get_entry(
        self,
        key: Data,
        *,
        at: int | None = None,
        max_age: Duration | None = None,
        follower: bool = False,
        timeout: Duration | None = None,
    ) -> Entry | None:
        """Like `get`, but also returns the version, which conditional writes need, and the remaining time to live."""
        name, context = to_key(key), self._read_context(at, max_age, follower)
        response = await read_key(self._gateways, self._seconds(timeout), name, context)
        return Entry(name, response.value, response.version, to_seconds(response.ttl_ms)) if response.found else None

    async def get_many(
        self,
        keys: Iterable[Data],
        *,
        at: int | None = None,
        max_age: Duration | None = None,
        follower: bool = False,
        timeout: Duration | None = None,
    ) -> list[bytes | None]:
        """Returns the values of up to 10,000 keys at one version, in their order, with `None` for an absent one."""
        entries = await self.get_entries(keys, at=at, max_age=max_age, follower=follower, timeout=timeout)
        return [entry and entry.value for entry in entries]

    async def get_entries(
        self,
        keys: Iterable[Data],
        *,
        at: int | None = None,
        max_age: Duration | None = None,
        follower: bool = False,
        timeout: Duration | None = None,
    ) -> list[Entry | None]:
        """Like `get_many`, with the versions and the remaining times to live."""
        context = self._read_context(at, max_age, follower)
        return await read_keys(self._gateways, self._seconds(timeout), to_keys(keys), context)

    @refuses_lone_start
    def range(
        self,
        start: Data = b"",
        end: Data = b"",
        *,
        prefix: Data | None = OMITTED,
        delimiter: Data | None = None,
        after: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        at: int | None = None,
        max_age: Duration | None = None,
        follower: bool = False,
        timeout: Duration | None = None,
    ) -> AsyncEntries:
        """Returns the entries from `start` to `end` (exclusive), or of all keys with `prefix`, at one version.

        The iterator fetches them page by page, each within `timeout`, and has the `version` of the read. With `after`,
        such as the last key of a page, only those of the keys are read that follow it in the order of the read. A
        `start` without an `end` must be named. With `delimiter`, all keys that are equal up to the first one after the
        `prefix` become one entry, whose `is_prefix` is true.

        With asyncio, the result is for `await` or `async for`.
        """
        context = self._read_context(at, max_age, follower)
        span = span_to_read(start, end, prefix)
        directory, seconds = to_directory(start, end, span, delimiter), self._seconds(timeout)
        return read_range(self._gateways, seconds, span, limit, reverse, keys_only, context, after, directory=directory)

    @refuses_lone_start
    async def count(
        self,
        start: Data = b"",
        end: Data = b"",
        *,
        prefix: Data | None = OMITTED,
        at: int | None = None,
        max_age: Duration | None = None,
        follower: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Returns the number of keys from `start` to `end` (exclusive), or with `prefix`."""
        context = self._read_context(at, max_age, follower)
        return await count_range(self._gateways, self._seconds(timeout), span_to_read(start, end, prefix), context)

    async def query(
        self,
        sql: str,
        parameters: Sequence[object] = (),
        *,
        at: int | None = None,
        max_age: Duration | None = None,
        follower: bool = False,
        no_index: bool = False,
        cursor: str | None = OMITTED,
        latest: bool = False,
        timeout: Duration | None = None,
    ) -> QueryResult:
        """Runs a SELECT, EXPLAIN or DESCRIBE over the JSON values of a prefix, at one version, and returns all rows.

        Text of users belongs into `parameters`, which are `$1`, `$2` and so on: strings, bytes, numbers, booleans,
        `None`, and for `IN ($1)` lists. `at` and `max_age` work as in `get`. `no_index` scans every range. `timeout`
        replaces that of the client, and applies to the whole result. `cursor` asks for one page of LIMIT rows: it is
        `None` or `""` for the first page, and then the `cursor` of the previous result. With `latest` it continues in
        the latest data and never expires, but rows may be missed or repeated.
        """
        request = query_request(sql, parameters, self._read_context(at, max_age, follower), no_index, cursor, latest)
        return await run_query(self._gateways, self._seconds(timeout), request)

    def query_stream(
        self,
        sql: str,
        parameters: Sequence[object] = (),
        *,
        at: int | None = None,
        max_age: Duration | None = None,
        follower: bool = False,
        no_index: bool = False,
        cursor: str | None = OMITTED,
        latest: bool = False,
        timeout: Duration | None = None,
    ) -> AsyncRows:
        """Like `query`, for results of any size: the iterator fetches the rows as they are consumed.

        `timeout` applies to each part of the result. After a long pause or the failure of a gateway, the query runs
        again at its version, and continues after the rows so far.

        With asyncio, the result is for `async with` and `async for`.
        """
        request = query_request(sql, parameters, self._read_context(at, max_age, follower), no_index, cursor, latest)
        return AsyncRows(self._gateways, self._seconds(timeout), request)

    def watch(
        self,
        prefix: Data | None = OMITTED,
        *,
        start: Data = b"",
        end: Data = b"",
        after_version: int = 0,
        previous: bool = False,
        keys_only: bool = False,
        key: Data | None = OMITTED,
        kinds: Iterable[ChangeKind] = (),
        timeout: Duration | None = None,
    ) -> AsyncWatch:
        """Returns an iterator over the changes of all keys with `prefix`, or from `start` to `end` (exclusive).

        It has every change that is committed after this call, or above `after_version`. If those changes are no longer
        kept, the call raises `VersionTooOld`. With `previous` each change also has the entry that it replaced.
        `key` selects one key instead of a range, and `kinds` some kinds of changes. `timeout` limits the beginning of
        the watch; `Watch.poll` limits the wait for a change.

        With asyncio, the result is for `async with` and `async for`, and the watch begins there.
        """
        has_bounds = start or end or (prefix is not None and prefix is not OMITTED)
        if key is None and not has_bounds:
            raise InvalidArgument("the key is None; for all keys, omit it", "key")
        if key is not None and key is not OMITTED:
            if has_bounds:
                raise InvalidArgument("use either key, prefix, or start and end", "key")
            start, end = key, key_after(to_key(key))
        span = span_to_read(start, end, prefix)
        return watch(self._gateways, self._seconds(timeout), span, after_version, previous, keys_only, kinds)

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        if_absent: bool = False,
        if_version: int | None = ANY_VERSION,
        timeout: Duration | None = None,
    ) -> int:
        """Writes a key and returns the version of the write.

        The key expires after `ttl` seconds. Without `ttl` it does not expire, even if it had a time to live before,
        unless its key space has a default. With `if_absent` the key must not exist; with `if_version` it must have this
        version. Otherwise the call raises `ConditionFailed`. `if_version=None` is refused unless `if_absent` is set;
        `ANY_VERSION` is no condition.
        """
        condition = _condition(if_absent, if_version)
        request = wire.PutRequest(key=to_key(key), value=to_value(value), condition=condition, ttl_ms=to_ttl_ms(ttl))
        return await self._write(request, lambda it: it.key_value.Put, timeout)

    async def set_ttl(
        self, key: Data, ttl: Duration | None, *, if_version: int | None = ANY_VERSION, timeout: Duration | None = None
    ) -> int:
        """Lets an existing key expire `ttl` seconds from now, or never if `ttl` is `None`, and returns the version of
        this write. The value stays as it is. Raises `ConditionFailed` if the key does not exist."""
        condition = _condition(False, if_version)
        request = wire.PutRequest(key=to_key(key), keep_value=True, condition=condition, ttl_ms=to_ttl_ms(ttl))
        return await self._write(request, lambda it: it.key_value.Put, timeout)

    async def delete(self, key: Data, *, if_version: int | None = ANY_VERSION, timeout: Duration | None = None) -> int:
        """Deletes a key, if it exists, and returns the version of the write. `if_version` works as in `put`."""
        request = wire.DeleteRequest(key=to_key(key), condition=_condition(False, if_version))
        return await self._write(request, lambda it: it.key_value.Delete, timeout)

    async def delete_range(
        self, start: Data = b"", end: Data = b"", *, prefix: Data | None = None, timeout: Duration | None = None
    ) -> int:
        """Deletes all keys from `start` to `end` (exclusive), or with `prefix`, at one version, and returns it.

        No bound may be empty, so that a variable without a value does not delete everything.
        """
        span = span_to_delete(start, end, prefix)
        request = wire.DeleteRangeRequest(start=span.start, end=span.end)
        return await self._writer.write(request, lambda it: it.key_value.DeleteRange, Limit.of(self._seconds(timeout)))

    async def increment(
        self, key: Data, by: int = 1, *, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> int:
        """Adds to the decimal number in a key, atomically, and returns the sum. An absent key counts as 0.

        `ttl` applies if this call creates the key; a key that exists keeps its time to live. Raises `NotANumber` for
        another value, and `Overflow` if the sum does not fit into a signed 64-bit integer.
        """
        request = wire.IncrementRequest(key=to_key(key), delta=to_delta(by), ttl_ms=to_ttl_ms(ttl))
        return await self._writer.increment(request, Limit.of(self._seconds(timeout)))

    async def batch(
        self,
        writes: Mapping[Data, Data | Increment | None],
        *,
        conditions: Sequence[Condition] = (),
        delete_ranges: Sequence[Bounds] = (),
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Writes several keys atomically at one version, and returns the version. `None` deletes a key, and an
        `Increment` adds to it. `ttl` applies to all keys that are put or created. Unless all `conditions` hold, the
        call raises `ConditionFailed` and writes nothing.

        `delete_ranges`, such as `[{"prefix": "a/"}, {"start": "b", "end": "c"}]`, are deleted before the writes.
        """
        isolation: Isolation = "serializable" if conditions else "read_committed"
        return (await self._writer.transact(write_all(writes, ttl, conditions, delete_ranges), isolation, timeout))[1]

    async def conditional(
        self,
        conditions: Sequence[Condition],
        then: Mapping[Data, Data | Increment | None],
        *,
        otherwise: Mapping[Data, Data | Increment | None] | None = None,
        reads: Iterable[Data] = (),
        otherwise_reads: Iterable[Data] = (),
        delete_ranges: Sequence[Bounds] = (),
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> ConditionalResult:
        """Applies the batch `then` if all conditions hold, or else the batch `otherwise`. Both may be empty.

        The `entries` of the result are those of the keys `reads`, or else `otherwise_reads`, before the writes.
        `delete_ranges` belong to the batch `then`.
        """
        run = write_either(
            conditions, Branch(then, ttl, reads, delete_ranges), Branch(otherwise or {}, ttl, otherwise_reads)
        )
        (succeeded, entries), version = await self._writer.transact(run, "serializable", timeout)
        result = ConditionalResult(succeeded, version)
        result.entries = entries
        return result

    async def transact(
        self,
        run: Callable[[AsyncTransaction], Awaitable[Result]],
        *,
        isolation: Isolation = "serializable",
        timeout: Duration | None = None,
        for_update: Iterable[Data] = (),
        pessimistic: bool = False,
    ) -> Result:
        """Runs an `async def` function in a transaction, commits, and returns the result of the function.

        After a conflict the function runs again, until `timeout` seconds have passed. Any other exception, and a
        cancellation before the function has returned, roll the transaction back.
        """
        result, _ = await self.transact_versioned(
            run, isolation=isolation, timeout=timeout, for_update=for_update, pessimistic=pessimistic
        )
        return result

    async def transact_versioned(
        self,
        run: Callable[[AsyncTransaction], Awaitable[Result]],
        *,
        isolation: Isolation = "serializable",
        timeout: Duration | None = None,
        for_update: Iterable[Data] = (),
        pessimistic: bool = False,
    ) -> tuple[Result, int]:
        """As `transact`, but returns the result and the version of the commit. See `Client.transact_versioned`."""
        keys = to_keys(for_update)
        return await self._writer.transact(run, isolation, timeout, keys if keys or pessimistic else None)

    async def begin(
        self, *, isolation: Isolation = "serializable", timeout: Duration | None = None
    ) -> AsyncTransaction:
        """Begins a transaction for `commit`. It lives for `timeout` seconds, at least 60 and at most 600.

        None of its calls takes longer than a given `timeout`. To roll it back, drop it: servers keep nothing before
        the commit.
        """
        return await self._writer.begin(isolation, timeout)

    async def commit(self, transaction: AsyncTransaction, *, timeout: Duration | None = None) -> int:
        """Ends a transaction from `begin`, and returns its version. May raise `Conflict`."""
        return await self._writer.commit(transaction, timeout)

    def save(self, transaction: AsyncTransaction) -> bytes:
        """Ends a transaction from `begin` in this process, and returns its state for `resume`."""
        self._writer.close_explicit(transaction)
        return _saved.save(transaction)

    def resume(self, saved: bytes, *, timeout: Duration | None = None) -> AsyncTransaction:
        """Continues a saved transaction, within its lifetime. Resume it once: copies can commit separately."""
        return _saved.resume(self._gateways, self._seconds(timeout), saved)

    async def channel(self, *, timeout: Duration | None = None) -> aio.Channel:
        """Returns a channel for the stubs of `rangedb.v1`. See `Client.channel`."""

        async def attempt(gateway: Gateway, seconds: float, _repeated: bool) -> Gateway:
            await self._gateways.runtime.response(gateway.transactions.Begin(BeginRequest(), timeout=seconds))
            gateway.is_lent = True
            return gateway

        gateway = await self._gateways.call(attempt, self._seconds(timeout))
        channel: aio.Channel = self._gateways.cluster.lend(gateway.channel)
        return channel

    def hold(
        self, purpose: str, *, at: int | None = None, timeout: Duration | None = None
    ) -> AbstractAsyncContextManager[int]:
        """For `async with`: a version that stays readable. See `Client.hold`."""
        return Hold(self._gateways, self._seconds(timeout), purpose, to_count(at or 0, "at"))

    def lock(
        self, name: Data, *, ttl: Duration = TTL_DEFAULT, timeout: Duration | None = None, value: Data = b""
    ) -> Acquisition[AsyncLock]:
        """Waits until it holds the lock with this name, and returns it. Use the result in a `with` statement.

        The client renews the lock until it is released. If this process dies or hangs, or if the result is dropped and
        the calling thread has ended, the lock expires after `ttl` seconds.

        After `timeout` seconds the call raises `LockTimeout`. `value` describes the holder
        to others. A lock is not re-entrant, and waiting callers get it in any order. Its keys begin with
        `NAME/.lock/`: queries and counts skip them, while ranges and watches show them.

        With asyncio, the result is for `async with` or `await`. A task renews the lock, so code that blocks the event
        loop for most of `ttl` loses it.
        """
        return Acquisition(AsyncLock._acquire(Lease(self._leases, name, ttl, value), timeout))

    async def try_lock(
        self, name: Data, *, ttl: Duration = TTL_DEFAULT, value: Data = b"", timeout: Duration | None = None
    ) -> AsyncLock | None:
        """Like `lock`, but returns `None` at once if another holder has the lock."""
        lock = AsyncLock(Lease(self._leases, name, ttl, value))
        return lock if await lock._lease.try_acquire(self._seconds(timeout)) else None

    def elect(self, name: Data) -> AsyncElection:
        """Returns the election with this name, to campaign in it or to observe its leader."""
        return AsyncElection(self._leases, name)

    async def commit_status(self, unknown: OutcomeUnknown, *, timeout: Duration | None = None) -> int | None:
        """Returns the final outcome of a write after `OutcomeUnknown`: its version, or `None` if it was not applied and
        never will be. A `delete_range` that was not applied is applied by this call."""
        return await self._writer.commit_status(unknown, self._seconds(timeout))

    def _create_runtime(self) -> Runtime:
        return AsyncioRuntime()

    def _seconds(self, timeout: Duration | None) -> float:
        return self._state.writer.seconds(timeout)

    def _read_context(self, at: int | None, max_age: Duration | None, follower: bool) -> wire.RequestContext | None:
        if follower:
            if at is not None or max_age is not None:
                raise InvalidArgument("use follower without at and max_age", "follower")
            return wire.RequestContext(consistency=wire.Consistency(follower=wire.Consistency.Follower()))
        if at is not None and max_age is not None:
            raise InvalidArgument("use either at or max_age", "at")
        if at is not None:
            if not to_count(at, "at"):
                raise InvalidArgument(f"{at} is not a version", "at")
            return wire.RequestContext(at_version=at)
        if max_age is None:
            return None
        max_age = in_seconds(max_age, "max_age")
        if not 0 < max_age <= TTL_SECONDS_MAX:
            raise InvalidArgument(f"the age is {max_age} s; it must be positive and at most ten years", "max_age")
        stale = wire.Consistency(stale=wire.Consistency.Stale(max_age_ms=math.ceil(max_age * 1000)))
        return wire.RequestContext(consistency=stale, session_version=self._writer.newest_version)

    async def _write(
        self, request: wire.PutRequest | wire.DeleteRequest, method: Callable[[Gateway], Any], timeout: Duration | None
    ) -> int:
        limit = Limit.of(self._seconds(timeout))
        try:
            return await self._writer.write(request, method, limit)
        except ConditionFailed as failed:
            if failed.value != b"":
                raise
        # Error responses do not contain large values.
        entry = await self.get_entry(request.key, timeout=limit.step())
        raise ConditionFailed(entry.value, entry.version) if entry else ConditionFailed(None, 0)


def _condition(if_absent: bool, if_version: int | None) -> wire.Condition | None:
    if if_version is None and not if_absent:
        raise InvalidArgument(
            "if_version is None; for a key that must not exist use if_absent=True, "
            "and for no condition omit if_version or pass rangedb.ANY_VERSION",
            "if_version",
        )
    if_version = None if if_version is ANY_VERSION else if_version
    if if_absent and if_version is not None:
        raise InvalidArgument("use either if_absent or if_version", "condition")
    if if_absent:
        return wire.Condition(absent=wire.Condition.Absent())
    return None if if_version is None else wire.Condition(version_is=to_count(if_version, "if_version"))
