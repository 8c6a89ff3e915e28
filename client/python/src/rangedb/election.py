"""Elections: a lock whose holder is the leader, and publishes a value."""

from collections.abc import AsyncIterator, Generator
from typing import NamedTuple

from rangedb._blocking import block_on
from rangedb._data import Data, Duration, to_span
from rangedb._lease import TTL_DEFAULT, Lease, Leases, lock_keys
from rangedb._watch import watch
from rangedb.errors import RangeDBError
from rangedb.lock import Acquisition, AsyncLock, Lock

# The pause in seconds before an observer repeats a read that failed.
_READ_PAUSE = 0.2


class Leader(NamedTuple):
    """The value with which the leader has campaigned, and its fencing token."""

    value: bytes
    token: int


class Leadership(Lock):
    """The lock of an election."""

    def resign(self, *, timeout: Duration | None = None) -> None:
        """The same as `release`."""
        self.release(timeout=timeout)


class AsyncLeadership(AsyncLock):
    """A `Leadership` for asyncio."""

    async def resign(self, *, timeout: Duration | None = None) -> None:
        """The same as `release`."""
        await self.release(timeout=timeout)


class Election:
    """An election of one leader among the callers of `campaign`. Thread-safe."""

    def __init__(self, election: AsyncElection) -> None:
        self._election = election

    def campaign(self, value: Data, *, ttl: Duration = TTL_DEFAULT, timeout: Duration | None = None) -> Leadership:
        """Waits until this caller is the leader. Others see `value`. `ttl` and `timeout` are those of `Client.lock`."""
        return Leadership(block_on(self._election.campaign(value, ttl=ttl, timeout=timeout)))

    def leader(self, *, timeout: Duration | None = None) -> Leader | None:
        """Returns the current leader, or `None` if there is none."""
        return block_on(self._election.leader(timeout=timeout))

    def observe(self, *, timeout: Duration | None = None) -> Generator[Leader | None]:
        """Yields the current leader or `None`, and then each change, without an end. A short term may be skipped.

        `timeout` limits the wait for the first result.
        """
        leaders = self._election.observe(timeout=timeout)
        try:
            while True:
                yield block_on(leaders.__anext__())
        finally:
            block_on(leaders.aclose())


class AsyncElection:
    """An `Election` for asyncio."""

    def __init__(self, leases: Leases, name: Data) -> None:
        self._leases = leases
        self._keys = lock_keys(name)

    def campaign(
        self, value: Data, *, ttl: Duration = TTL_DEFAULT, timeout: Duration | None = None
    ) -> Acquisition[AsyncLeadership]:
        """For `async with` or `await`: waits until this caller is the leader. Others see `value`."""
        return Acquisition(AsyncLeadership._acquire(Lease(self._leases, self._keys.name, ttl, value), timeout))

    async def leader(self, *, timeout: Duration | None = None) -> Leader | None:
        """Returns the current leader, or `None` if there is none."""
        lease, token = await self._leases.read(self._keys, self._leases.writer.seconds(timeout))
        return Leader(lease.value, token.version) if lease.found and token.found else None

    def observe(self, *, timeout: Duration | None = None) -> AsyncLeaders:
        """For `async for`: the current leader or `None`, and then each change. A short term may be skipped."""
        return AsyncLeaders(self, self._leases.writer.seconds(timeout))


class AsyncLeaders(AsyncIterator["Leader | None"]):
    """The leaders of an election. After a cancellation the iteration can go on."""

    def __init__(self, election: AsyncElection, timeout: float) -> None:
        self._election, self._timeout = election, timeout
        writer, span = election._leases.writer, to_span(b"", b"", election._keys.prefix)
        self._watch = watch(writer.gateways, timeout, span, after_version=0, previous=False, keys_only=True)
        # Whether the leader may have changed since it was read.
        self._stale = True
        # The token that was returned last; 0 for no leader, and `None` before the first result.
        self._token: int | None = None

    async def __anext__(self) -> Leader | None:
        await self._watch._wait_until_begun()
        while not self._watch._closed.is_set():
            if not self._stale:
                change = await self._watch.__anext__()
                lease = self._election._keys.lease
                is_renewal = change.kind == "put" and change.key == lease
                is_of_line = change.kind != "delete_range" and change.key.startswith(lease + b"/")
                self._stale = not (is_renewal or is_of_line)
                continue
            try:
                leader = await self._election.leader(timeout=self._timeout)
            except RangeDBError as error:
                # Like a watch, an observation that has begun waits for the end of an outage.
                if not error.retryable or self._token is None:
                    raise
                await self._watch._closed.wait(_READ_PAUSE)
                continue
            token = leader.token if leader else 0
            self._stale = False
            if token != self._token:
                self._token = token
                return leader
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """Ends the observation. An iteration in another task ends, too."""
        await self._watch.close()
