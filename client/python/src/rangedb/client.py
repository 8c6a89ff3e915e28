"""The blocking client.

Each method runs the one of `AsyncClient` in the calling thread (`_runtime.py`).
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Callable, Optional, Union, cast

import grpc

from rangedb._blocking import BlockingRuntime, adapted, block_on, blocking
from rangedb._credentials import Folder
from rangedb._data import Data, Duration
from rangedb._gateways import Gateways
from rangedb._query import Rows
from rangedb._range import Entries
from rangedb._runtime import Result, Runtime, Work
from rangedb._watch import Watch
from rangedb.async_client import AsyncClient
from rangedb.election import Election
from rangedb.lock import AsyncLock, Lock
from rangedb.transaction import Isolation, Transaction, _from_plain


class _BlockingClient(AsyncClient):
    def _create_runtime(self) -> Runtime:
        return BlockingRuntime()


def _try_lock(work: Work[AsyncLock | None]) -> Lock | None:
    lock = block_on(work)
    return None if lock is None else Lock(lock)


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
        self._inner = _BlockingClient(endpoints, timeout=timeout, api_key=api_key, certs_dir=certs_dir, login=login)

    close = blocking(AsyncClient.close)
    get = blocking(AsyncClient.get)
    get_entry = blocking(AsyncClient.get_entry)
    get_many = blocking(AsyncClient.get_many)
    get_entries = blocking(AsyncClient.get_entries)
    range = adapted(AsyncClient.range, Entries)
    count = blocking(AsyncClient.count)
    query = blocking(AsyncClient.query)
    query_stream = adapted(AsyncClient.query_stream, Rows)
    watch = adapted(AsyncClient.watch, Watch)
    put = blocking(AsyncClient.put)
    set_ttl = blocking(AsyncClient.set_ttl)
    delete = blocking(AsyncClient.delete)
    delete_range = blocking(AsyncClient.delete_range)
    increment = blocking(AsyncClient.increment)
    batch = blocking(AsyncClient.batch)
    conditional = blocking(AsyncClient.conditional)
    begin = adapted(AsyncClient.begin, lambda work: Transaction(block_on(work)))
    resume = adapted(AsyncClient.resume, Transaction)
    lock = adapted(AsyncClient.lock, lambda work: Lock(block_on(work)))
    try_lock = adapted(AsyncClient.try_lock, _try_lock)
    elect = adapted(AsyncClient.elect, Election)
    commit_status = blocking(AsyncClient.commit_status)

    @property
    def _gateways(self) -> Gateways:
        return self._inner._gateways

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()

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
        work = self._inner.transact(
            _from_plain(run), isolation=isolation, timeout=timeout, for_update=for_update, pessimistic=pessimistic
        )
        return block_on(work)

    def transact_versioned(
        self,
        run: Callable[[Transaction], Result],
        *,
        isolation: Isolation = "serializable",
        timeout: Optional[Duration] = None,
        for_update: Iterable[Data] = (),
        pessimistic: bool = False,
    ) -> tuple[Result, int]:
        """As `transact`, but returns the result and the version of the commit.

        The writes have that version in reads and watches. A transaction without writes or locks has the version at
        which it began.
        """
        work = self._inner.transact_versioned(
            _from_plain(run), isolation=isolation, timeout=timeout, for_update=for_update, pessimistic=pessimistic
        )
        return block_on(work)

    def commit(self, transaction: Transaction, *, timeout: Optional[Duration] = None) -> int:
        """Ends a transaction from `begin`, and returns its version. After `Conflict`, begin another one."""
        return block_on(self._inner.commit(transaction._inner, timeout=timeout))

    def save(self, transaction: Transaction) -> bytes:
        """Ends a transaction from `begin` in this process, and returns its state for `resume`."""
        return self._inner.save(transaction._inner)

    def channel(self, *, timeout: Optional[Duration] = None) -> grpc.Channel:
        """Returns the channel of a gateway that answers, with valid credentials, for the stubs of `rangedb.v1`.

        Calls on it are not retried; after a failure, call this again. The client closes the channel.
        """
        return cast(grpc.Channel, block_on(self._inner.channel(timeout=timeout)))

    @contextmanager
    def hold(self, purpose: str, *, at: Optional[int] = None, timeout: Optional[Duration] = None) -> Iterator[int]:
        """For `with`: the current version, or `at`, which stays readable until the block ends. For administrators."""
        hold = self._inner.hold(purpose, at=at, timeout=timeout)
        version = block_on(hold.__aenter__())
        try:
            yield version
        finally:
            block_on(hold.__aexit__(None, None, None))
