"""The start of the transaction of `transact`, which saves the call of Begin where the function reads.

Invariant: all reads of a transaction have one token. While its first read is open, the others wait for that.
"""

import threading
from collections.abc import Callable
from typing import Any

from rangedb import _time as time
from rangedb._gateways import Attempt, Gateway, Gateways
from rangedb._limit import Limit
from rangedb._runtime import Event
from rangedb._share import Operation
from rangedb.errors import RangeDBError
from rangedb.v1.transactions_pb2 import BeginRequest, BeginResponse


class Beginning:
    """Begins an optimistic transaction with its first read, or else when its token is needed."""

    def __init__(self, gateways: Gateways, request: BeginRequest, on_begun: Callable[[BeginResponse], None]) -> None:
        self._gateways, self._request, self._on_begun = gateways, request, on_begun
        self._token = b""
        # The end of the call that asks for the token, and the last such call that has failed.
        self._running: Event | None = None
        self._failure: tuple[Event, RangeDBError] | None = None
        self._electing = threading.Lock()

    async def begin(self, timeout: float) -> None:
        """Begins the transaction without a read, unless it has begun."""
        if own := await self._elect():
            await self._run(own, self._send_begin, timeout, Operation("begin", self._request))

    async def read(self, attempt: Attempt[Any], timeout: float, operation: Operation) -> Any:
        """As `Gateways.call`. The operation's request gets the token."""
        limit = Limit.of(timeout)

        async def attempt_with_token(gateway: Gateway, seconds: float, repeated: bool) -> Any:
            deadline = time.monotonic() + seconds
            if not self._token:
                await self._send_begin(gateway, seconds, repeated)
            operation.request.context.transaction = self._token
            return await attempt(gateway, deadline - time.monotonic(), repeated)

        if own := await self._elect():
            operation.begin = self._request
            response = await self._run(own, attempt_with_token, limit.step(), operation)
            # A range continues with this request.
            operation.request.context.transaction = self._token
            return response
        operation.request.context.transaction = self._token
        return await self._gateways.call(attempt, limit.step(), shared=operation)

    async def _elect(self) -> Event | None:
        """Waits for the token, or returns the event with which this caller must ask for it."""
        while not self._token:
            own = self._gateways.runtime.event()
            with self._electing:
                if self._token:
                    break
                running = self._running = self._running or own
            if running is own:
                return own
            await running.wait(None)
            # Otherwise the timeouts of the waiters would add up.
            if not self._token and self._failure and self._failure[0] is running:
                raise self._failure[1]
        return None

    async def _run(self, own: Event, attempt: Attempt[Any], timeout: float, operation: Operation) -> Any:
        operation.on_begun = self._accept
        try:
            return await self._gateways.call(attempt, timeout, shared=operation)
        except RangeDBError as error:
            self._failure = (own, error)
            raise
        finally:
            self._running = None
            own.set()

    async def _send_begin(self, gateway: Gateway, seconds: float, _repeated: bool) -> None:
        self._accept(await self._gateways.runtime.response(gateway.transactions.Begin(self._request, timeout=seconds)))

    def _accept(self, begun: BeginResponse) -> None:
        self._on_begun(begun)
        self._token = begun.token
        if running := self._running:
            running.set()
