"""The blocking client.

Each method runs the one of `AsyncClient` in the calling thread (`_runtime.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import TracebackType
from typing import Callable, Optional, Union, cast

import grpc

from rangedb._batch import Condition, ConditionalResult
from rangedb._blocking import BlockingRuntime, block_on
from rangedb._credentials import Folder
from rangedb._data import Data, Duration, Entry
from rangedb._gateways import Gateways
from rangedb._increments import Increment
from rangedb._lease import TTL_DEFAULT
from rangedb._misuse import ANY_VERSION, OMITTED, refuses_lone_start
from rangedb._query import QueryResult, Rows, query_request
from rangedb._range import Entries
from rangedb._runtime import Result, Runtime
from rangedb._watch import ChangeKind, Watch
from rangedb.async_client import AsyncClient
from rangedb.election import Election
from rangedb.errors import OutcomeUnknown
from rangedb.lock import Lock
from rangedb.transaction import Isolation, Transaction, _from_plain


class _BlockingClient(AsyncClient):
    def _create_runtime(self) -> Runtime:
        return BlockingRuntime()


class Client:
    """A client of a RangeDB cluster. Thread-safe. After a fork it connects anew.

    It stays with the cluster that it reaches first. While another one answers at its endpoints, calls raise
    `InvalidArgument`.

    `endpoints` are the gateways, as "a:8081,b:8081" or a list. The default is `RANGEDB_ENDPOINTS`, or 127.0.0.1:8081
    if that is not set. `timeout` is the timeout of one call in seconds, including retries; each call can have its own.
    Keys and values are bytes, or strings that are encoded as UTF-8. Wherever a time is given in seconds, a `timedelta`
    works, too.

    For a cluster with TLS, `certs_dir` is a folder with `ca.crt`, and with `client.crt` and `client.key` if the client
    authenticates with a certificate. Otherwise `api_key` is an API key or a token; it is only sent over TLS. The
    defaults are `RANGEDB_CERTS_DIR`, and `RANGEDB_API_KEY` or the content of the file `RANGEDB_API_KEY_FILE`. With
    `login=(user, password)` the client logs in at its first call, and again whenever its token has expired.
    """

    def __init__(
        self,
        endpoints: Union[str, Sequence[str], None] = None,
        *,
        timeout: Duration = 10.0,
        api_key: Optional[str] = None,
        certs_dir: Optional[Folder] = None,
        login: Optional[tuple[str, str]] = None,
    ) -> None:
        self._client = _BlockingClient(endpoints, timeout=timeout, api_key=api_key, certs_dir=certs_dir, login=login)

    @property
    def _gateways(self) -> Gateways:
        return self._client._gateways

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: Optional[type[BaseException]], error: Optional[BaseException], trace: Optional[TracebackType]
    ) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections. Calls in progress in other threads fail, and locks are no longer renewed."""
        block_on(self._client.close())

    def get(
        self,
        key: Data,
        *,
        at: Optional[int] = None,
        max_age: Optional[Duration] = None,
        follower: bool = False,
        timeout: Optional[Duration] = None,
    ) -> Optional[bytes]:
        """Returns the value of a key, or `None`. Linearizable: includes all writes acknowledged before the call.

        With `at` it returns the value at this version. With `max_age` any replica may answer, with a state that is at
        most this many seconds old and includes the writes of this client. With `follower` the read is
        linearizable, but a follower serves it. All reads take one of these three.
        """
        return block_on(self._client.get(key, at=at, max_age=max_age, follower=follower, timeout=timeout))

    def get_entry(
        self,
        key: Data,
        *,
        at: Optional[int] = None,
        max_age: Optional[Duration] = None,
        follower: bool = False,
        timeout: Optional[Duration] = None,
    ) -> Optional[Entry]:
        """Like `get`, but also returns the version, which conditional writes need, and the remaining time to live."""
        return block_on(self._client.get_entry(key, at=at, max_age=max_age, follower=follower, timeout=timeout))

    def get_many(
        self,
        keys: Iterable[Data],
        *,
        at: Optional[int] = None,
        max_age: Optional[Duration] = None,
        follower: bool = False,
        timeout: Optional[Duration] = None,
    ) -> list[Optional[bytes]]:
        """Returns the values of up to 10,000 keys at one version, in their order, with `None` for an absent one."""
        return block_on(self._client.get_many(keys, at=at, max_age=max_age, follower=follower, timeout=timeout))

    def get_entries(
        self,
        keys: Iterable[Data],
        *,
        at: Optional[int] = None,
        max_age: Optional[Duration] = None,
        follower: bool = False,
        timeout: Optional[Duration] = None,
    ) -> list[Optional[Entry]]:
        """Like `get_many`, with the versions and the remaining times to live."""
        return block_on(self._client.get_entries(keys, at=at, max_age=max_age, follower=follower, timeout=timeout))

    @refuses_lone_start
    def range(
        self,
        start: Data = b"",
        end: Data = b"",
        *,
        prefix: Optional[Data] = OMITTED,
        after: Optional[Data] = None,
        limit: Optional[int] = None,
        reverse: bool = False,
        keys_only: bool = False,
        at: Optional[int] = None,
        max_age: Optional[Duration] = None,
        follower: bool = False,
        timeout: Optional[Duration] = None,
    ) -> Entries:
        """Returns the entries from `start` to `end` (exclusive), or of all keys with `prefix`, at one version.

        The iterator fetches them page by page, each within `timeout`, and has the `version` of the read. With `after`,
        such as the last key of a page, only those of the keys are read that follow it in the order of the read. A `start`
        without an `end` must be named.
        """
        entries = self._client.range(
            start,
            end,
            prefix=prefix,
            after=after,
            limit=limit,
            reverse=reverse,
            keys_only=keys_only,
            at=at,
            max_age=max_age,
            follower=follower,
            timeout=timeout,
        )
        return Entries(entries)

    @refuses_lone_start
    def count(
        self,
        start: Data = b"",
        end: Data = b"",
        *,
        prefix: Optional[Data] = OMITTED,
        at: Optional[int] = None,
        max_age: Optional[Duration] = None,
        follower: bool = False,
        timeout: Optional[Duration] = None,
    ) -> int:
        """Returns the number of keys from `start` to `end` (exclusive), or with `prefix`."""
        work = self._client.count(start, end, prefix=prefix, at=at, max_age=max_age, follower=follower, timeout=timeout)
        return block_on(work)

    def query(
        self,
        sql: str,
        parameters: Sequence[object] = (),
        *,
        at: Optional[int] = None,
        max_age: Optional[Duration] = None,
        follower: bool = False,
        no_index: bool = False,
        cursor: Optional[str] = OMITTED,
        latest: bool = False,
        timeout: Optional[Duration] = None,
    ) -> QueryResult:
        """Runs a SELECT, EXPLAIN or DESCRIBE over the JSON values of a prefix, at one version, and returns all rows.

        Text of users belongs into `parameters`, which are `$1`, `$2` and so on: strings, bytes, numbers, booleans,
        `None`, and for `IN ($1)` lists. `at` and `max_age` work as in `get`. `no_index` scans every range. `timeout`
        replaces that of the client, and applies to the whole result. `cursor` asks for one page of LIMIT rows: it is
        `None` or `""` for the first page, and then the `cursor` of the previous result. With `latest` it continues in the
        latest data and never expires, but rows may be missed or repeated.
        """
        work = self._client.query(
            sql,
            parameters,
            at=at,
            max_age=max_age,
            follower=follower,
            no_index=no_index,
            cursor=cursor,
            latest=latest,
            timeout=timeout,
        )
        return block_on(work)

    def query_stream(
        self,
        sql: str,
        parameters: Sequence[object] = (),
        *,
        at: Optional[int] = None,
        max_age: Optional[Duration] = None,
        follower: bool = False,
        no_index: bool = False,
        cursor: Optional[str] = OMITTED,
        latest: bool = False,
        timeout: Optional[Duration] = None,
    ) -> Rows:
        """Like `query`, for results of any size: the iterator fetches the rows as they are consumed.

        `timeout` applies to each part of the result. After a long pause or the failure of a gateway, the query runs
        again at its version, and continues after the rows so far.
        """
        client = self._client
        request = query_request(sql, parameters, client._read_context(at, max_age, follower), no_index, cursor, latest)
        return Rows(client._gateways, client._seconds(timeout), request)

    def watch(
        self,
        prefix: Optional[Data] = OMITTED,
        *,
        start: Data = b"",
        end: Data = b"",
        after_version: int = 0,
        previous: bool = False,
        keys_only: bool = False,
        key: Optional[Data] = OMITTED,
        kinds: Iterable[ChangeKind] = (),
        timeout: Optional[Duration] = None,
    ) -> Watch:
        """Returns an iterator over the changes of all keys with `prefix`, or from `start` to `end` (exclusive).

        It has every change that is committed after this call, or above `after_version`. If those changes are no longer
        kept, the call raises `VersionTooOld`. With `previous` each change also has the entry that it replaced.
        `key` selects one key instead of a range, and `kinds` some kinds of changes. `timeout` limits the beginning of
        the watch; `Watch.poll` limits the wait for a change.
        """
        return Watch(
            self._client.watch(
                prefix,
                start=start,
                end=end,
                after_version=after_version,
                previous=previous,
                keys_only=keys_only,
                key=key,
                kinds=kinds,
                timeout=timeout,
            )
        )

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Optional[Duration] = None,
        if_absent: bool = False,
        if_version: Optional[int] = ANY_VERSION,
        timeout: Optional[Duration] = None,
    ) -> int:
        """Writes a key and returns the version of the write.

        The key expires after `ttl` seconds. Without `ttl` it does not expire, even if it had a time to live before,
        unless its key space has a default. With `if_absent` the key must not exist; with `if_version` it must have this
        version. Otherwise the call raises `ConditionFailed`. `if_version=None` is refused unless `if_absent` is set;
        `ANY_VERSION` is no condition.
        """
        return block_on(
            self._client.put(key, value, ttl=ttl, if_absent=if_absent, if_version=if_version, timeout=timeout)
        )

    def set_ttl(
        self,
        key: Data,
        ttl: Optional[Duration],
        *,
        if_version: Optional[int] = ANY_VERSION,
        timeout: Optional[Duration] = None,
    ) -> int:
        """Lets an existing key expire `ttl` seconds from now, or never if `ttl` is `None`, and returns the version of
        this write. The value stays as it is. Raises `ConditionFailed` if the key does not exist."""
        return block_on(self._client.set_ttl(key, ttl, if_version=if_version, timeout=timeout))

    def delete(self, key: Data, *, if_version: Optional[int] = ANY_VERSION, timeout: Optional[Duration] = None) -> int:
        """Deletes a key, if it exists, and returns the version of the write. `if_version` works as in `put`."""
        return block_on(self._client.delete(key, if_version=if_version, timeout=timeout))

    def delete_range(
        self, start: Data = b"", end: Data = b"", *, prefix: Optional[Data] = None, timeout: Optional[Duration] = None
    ) -> int:
        """Deletes all keys from `start` to `end` (exclusive), or with `prefix`, at one version, and returns it.

        No bound may be empty, so that a variable without a value does not delete everything.
        """
        return block_on(self._client.delete_range(start, end, prefix=prefix, timeout=timeout))

    def increment(
        self, key: Data, by: int = 1, *, ttl: Optional[Duration] = None, timeout: Optional[Duration] = None
    ) -> int:
        """Adds to the decimal number in a key, atomically, and returns the sum. An absent key counts as 0.

        `ttl` applies if this call creates the key; a key that exists keeps its time to live. Raises `NotANumber` for
        another value, and `Overflow` if the sum does not fit into a signed 64-bit integer.
        """
        return block_on(self._client.increment(key, by, ttl=ttl, timeout=timeout))

    def batch(
        self,
        writes: Mapping[Data, Union[Data, Increment, None]],
        *,
        conditions: Sequence[Condition] = (),
        ttl: Optional[Duration] = None,
        timeout: Optional[Duration] = None,
    ) -> int:
        """Writes several keys atomically at one version, and returns the version. `None` deletes a key, and an
        `Increment` adds to it. `ttl` applies to all keys that are put or created. Unless all `conditions` hold, the
        call raises `ConditionFailed` and writes nothing."""
        return block_on(self._client.batch(writes, conditions=conditions, ttl=ttl, timeout=timeout))

    def conditional(
        self,
        conditions: Sequence[Condition],
        then: Mapping[Data, Union[Data, Increment, None]],
        *,
        otherwise: Optional[Mapping[Data, Union[Data, Increment, None]]] = None,
        reads: Iterable[Data] = (),
        otherwise_reads: Iterable[Data] = (),
        ttl: Optional[Duration] = None,
        timeout: Optional[Duration] = None,
    ) -> ConditionalResult:
        """Applies the batch `then` if all conditions hold, or else the batch `otherwise`. Both may be empty.

        The `entries` of the result are those of the keys `reads`, or else `otherwise_reads`, before the writes.
        """
        work = self._client.conditional(
            conditions,
            then,
            otherwise=otherwise,
            reads=reads,
            otherwise_reads=otherwise_reads,
            ttl=ttl,
            timeout=timeout,
        )
        return block_on(work)

    def transact(
        self,
        run: Callable[[Transaction], Result],
        *,
        isolation: Isolation = "serializable",
        timeout: Optional[Duration] = None,
        for_update: Iterable[Data] = (),
        pessimistic: bool = False,
    ) -> Result:
        """Runs a function in a transaction, commits, and returns the result of the function.

        After a conflict with another transaction the function runs again, until `timeout` seconds have passed, so its
        side effects may happen more than once. Any exception except `Conflict` rolls the transaction back and is
        propagated. The function must do its work before it returns: `async def` and generators are refused.
        If it writes a key of the transaction through this client, that write and `transact` raise `InvalidArgument`.

        Without `timeout`, no run begins after 30 seconds, and each read and the commit has the timeout of the client.

        With keys in `for_update` the transaction is pessimistic: it waits until it has locked them, and then runs.
        Then, or with `pessimistic`, the function can lock keys with `get_for_update`.
        """
        work = self._client.transact(
            _from_plain(run), isolation=isolation, timeout=timeout, for_update=for_update, pessimistic=pessimistic
        )
        return block_on(work)

    def begin(self, *, isolation: Isolation = "serializable", timeout: Optional[Duration] = None) -> Transaction:
        """Begins a transaction for `commit`. It lives for `timeout` seconds, at least 60 and at most 600.

        None of its calls takes longer than a given `timeout`. To roll it back, drop it: servers keep nothing before
        the commit.
        """
        return Transaction(block_on(self._client.begin(isolation=isolation, timeout=timeout)))

    def commit(self, transaction: Transaction, *, timeout: Optional[Duration] = None) -> int:
        """Ends a transaction from `begin`, and returns its version. After `Conflict`, begin another one."""
        return block_on(self._client.commit(transaction._transaction, timeout=timeout))

    def save(self, transaction: Transaction) -> bytes:
        """Ends a transaction from `begin` in this process, and returns its state for `resume`."""
        return self._client.save(transaction._transaction)

    def resume(self, saved: bytes, *, timeout: Optional[Duration] = None) -> Transaction:
        """Continues a saved transaction, within its lifetime. Resume it once: copies can commit separately."""
        return Transaction(self._client.resume(saved, timeout=timeout))

    def channel(self, *, timeout: Optional[Duration] = None) -> grpc.Channel:
        """Returns the channel of a gateway that answers, with valid credentials, for the stubs of `rangedb.v1`.

        Calls on it are not retried; after a failure, call this again. The client closes the channel.
        """
        return cast(grpc.Channel, block_on(self._client.channel(timeout=timeout)))

    @contextmanager
    def hold(self, purpose: str, *, at: Optional[int] = None, timeout: Optional[Duration] = None) -> Iterator[int]:
        """For `with`: the current version, or `at`, which stays readable until the block ends. For administrators."""
        hold = self._client.hold(purpose, at=at, timeout=timeout)
        version = block_on(hold.__aenter__())
        try:
            yield version
        finally:
            block_on(hold.__aexit__(None, None, None))

    def lock(
        self, name: Data, *, ttl: Duration = TTL_DEFAULT, timeout: Optional[Duration] = None, value: Data = b""
    ) -> Lock:
        """Waits until it holds the lock with this name, and returns it. Use the result in a `with` statement.

        A thread renews the lock until it is released. If this process dies or hangs, or if the result is dropped and
        the calling thread has ended, the lock expires after `ttl` seconds.

        After `timeout` seconds the call raises `LockTimeout`. `value` describes the holder
        to others. A lock is not re-entrant, and waiting callers get it in any order. Its keys begin with
        `NAME/.lock/`: queries and counts skip them, while ranges and watches show them.
        """
        return Lock(block_on(self._client.lock(name, ttl=ttl, timeout=timeout, value=value)))

    def try_lock(
        self, name: Data, *, ttl: Duration = TTL_DEFAULT, value: Data = b"", timeout: Optional[Duration] = None
    ) -> Optional[Lock]:
        """Like `lock`, but returns `None` at once if another holder has the lock."""
        lock = block_on(self._client.try_lock(name, ttl=ttl, value=value, timeout=timeout))
        return None if lock is None else Lock(lock)

    def elect(self, name: Data) -> Election:
        """Returns the election with this name, to campaign in it or to observe its leader."""
        return Election(self._client.elect(name))

    def commit_status(self, unknown: OutcomeUnknown, *, timeout: Optional[Duration] = None) -> Optional[int]:
        """Returns the final outcome of a write after `OutcomeUnknown`: its version, or `None` if it was not applied and
        never will be. A `delete_range` that was not applied is applied by this call."""
        return block_on(self._client.commit_status(unknown, timeout=timeout))
