"""Locks, and the writes that they guard.

Invariant: every guarded transaction has the token key among its reads, so it cannot commit after another holder's
acquisition.
"""

import weakref
from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping, Sequence
from typing import Any, Self

from rangedb._batch import Bounds, Condition, write_all
from rangedb._blocking import block_on, blocking
from rangedb._data import Data, Duration, in_seconds, to_key, to_value
from rangedb._lease import Lease
from rangedb._misuse import OneUse
from rangedb._runtime import Result, Work
from rangedb._writer import Function, call_function
from rangedb.errors import LockLost, RangeDBError
from rangedb.transaction import AsyncTransaction, Transaction, _from_plain


class _State:
    _lease: Lease

    @property
    def name(self) -> bytes:
        return self._lease.keys.name

    @property
    def token(self) -> int:
        """The fencing token. It is greater than that of every earlier holder, so other systems can refuse those."""
        return self._lease.token

    @property
    def held(self) -> bool:
        """False, for good, once the lock is released or may have expired. Only guarded writes are safe from a pause."""
        return self._lease.held

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} token={self.token} held={self.held}>"


class AsyncLock(_State):
    """A `Lock` for asyncio. A release is completed also if its task is cancelled."""

    def __init__(self, lease: Lease) -> None:
        self._lease = lease
        self._once = OneUse("lock or campaign")
        weakref.finalize(self, lease.drop).atexit = False

    @classmethod
    async def _acquire(cls, lease: Lease, timeout: Duration | None) -> Self:
        # The object exists first, so that the lease is dropped with it if the caller is interrupted.
        lock = cls(lease)
        await lease.acquire(timeout)
        return lock

    def _enter(self) -> None:
        self._once.use()
        if not self.held:
            raise LockLost(self.name)

    async def __aenter__(self) -> Self:
        self._enter()
        return self

    async def __aexit__(self, *exception: object) -> None:
        try:
            await self.release()
        except RangeDBError:
            # The lock expires by itself, and the exception of the block says more.
            if exception[0] is None:
                raise

    async def release(self, *, timeout: Duration | None = None) -> None:
        """Lets another caller have the lock. If the call fails, the lock expires. A second release does nothing.

        Raises `LockLost` if the lock was lost before: the protected work may have overlapped with another holder's.
        """
        await self._lease.release(self._lease.writer.seconds(timeout))

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lock is lost or released. Returns `False` if it is still held after `timeout` seconds."""
        seconds = None if timeout is None else in_seconds(timeout, "timeout")
        return not self.held or await self._lease.ended.wait(seconds)

    async def put(self, key: Data, value: Data, *, ttl: Duration | None = None, timeout: Duration | None = None) -> int:
        """A guarded `Client.put`."""
        return await self.batch({to_key(key): to_value(value)}, ttl=ttl, timeout=timeout)

    async def delete(self, key: Data, *, timeout: Duration | None = None) -> int:
        """A guarded `Client.delete`."""
        return await self.batch({to_key(key): None}, timeout=timeout)

    async def batch(
        self,
        writes: Mapping[Data, Data | None],
        *,
        conditions: Sequence[Condition] = (),
        delete_ranges: Sequence[Bounds] = (),
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """A guarded `Client.batch`."""
        return (await self._guarded(write_all(writes, ttl, conditions, delete_ranges), timeout))[1]

    async def transact(
        self, run: Callable[[AsyncTransaction], Awaitable[Result]], *, timeout: Duration | None = None
    ) -> Result:
        """A guarded `AsyncClient.transact`. It is always serializable."""
        return (await self._guarded(run, timeout))[0]

    async def _guarded(self, run: Function[Result], timeout: Duration | None) -> tuple[Result, int]:
        lease = self._lease

        async def guarded(transaction: AsyncTransaction) -> Result:
            if not lease.held or (await transaction._read(lease.keys.token)).version != lease.token:
                lease.ended.set()
                raise LockLost(self.name)
            return await call_function(run, transaction)

        if not lease.held:
            raise LockLost(self.name)
        return await lease.writer.transact(guarded, "serializable", timeout)


class Lock(_State):
    """A lock that was acquired, and is renewed until it is released. Thread-safe.

    Its writes are guarded: they are applied only if no other holder has acquired the lock since, and raise `LockLost`
    otherwise. The end of a `with` statement releases it, and raises `LockLost` if it was lost before.

    The object stands for one acquisition, so a second `with` raises. If it is dropped, the lock is renewed until the
    thread that took it ends, with a warning.
    """

    def __init__(self, lock: AsyncLock) -> None:
        self._inner, self._lease = lock, lock._lease

    release = blocking(AsyncLock.release)
    wait_lost = blocking(AsyncLock.wait_lost)
    put = blocking(AsyncLock.put)
    delete = blocking(AsyncLock.delete)
    batch = blocking(AsyncLock.batch)

    def __enter__(self) -> Self:
        self._inner._enter()
        return self

    def __exit__(self, *exception: object) -> None:
        block_on(self._inner.__aexit__(*exception))

    def transact(self, run: Callable[[Transaction], Result], *, timeout: Duration | None = None) -> Result:
        """A guarded `Client.transact`. It is always serializable."""
        return block_on(self._inner.transact(_from_plain(run), timeout=timeout))


class Acquisition[Held: AsyncLock](Coroutine[Any, Any, Held]):
    """A coroutine that returns a lock. In `async with` it also releases the lock."""

    def __init__(self, acquire: Work[Held]) -> None:
        self._acquire = acquire
        self._once = OneUse("lock or campaign")

    async def __aenter__(self) -> Held:
        self._lock = await self
        return await self._lock.__aenter__()

    async def __aexit__(self, *exception: object) -> None:
        await self._lock.__aexit__(*exception)

    def __await__(self) -> Generator[Any, None, Held]:
        self._once.use()
        return self._acquire.__await__()

    def send(self, value: Any) -> Any:
        return self._acquire.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._acquire.throw(*exception)

    def close(self) -> None:
        self._acquire.close()
