"""The runtime of `AsyncClient`: the calls of `grpc.aio`, and the tasks of a client.

Invariant: a task gets `CancelledError` only if it was cancelled itself, and then it always gets it.
"""

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

import grpc
from google.protobuf.message import Message
from grpc import aio

from rangedb._process import Usage
from rangedb._runtime import ChannelOptions, Timer, Work
from rangedb._time import is_replaced
from rangedb.errors import RangeDBError

_OF_CLOSED_LOOP = "this watch, range or query began in an event loop that is closed; begin it again"


def _ignore_error(future: asyncio.Future[Any]) -> None:
    """The caller may have been cancelled; asyncio would log the error that it did not retrieve."""
    if not future.cancelled():
        future.exception()


def cancelled_call() -> aio.AioRpcError:
    return aio.AioRpcError(grpc.StatusCode.CANCELLED, aio.Metadata(), aio.Metadata(), "the call was cancelled", None)


async def _wait_for_call(call: Any, step: Awaitable[Any]) -> Any:
    """gRPC raises `CancelledError` both for a cancelled call and for a cancelled task. Another task separates them."""
    loop = asyncio.get_running_loop()
    outcome = loop.create_future()
    # The loop refers to its tasks only weakly.
    _task = asyncio.Task(_forward(step, outcome), loop=loop, eager_start=True)
    try:
        return await outcome
    except asyncio.CancelledError:
        call.cancel()
        raise
    finally:
        # An error refers to this frame. A cycle would keep the call, and so the connection of a closed channel.
        del outcome


async def _forward(step: Awaitable[Any], outcome: asyncio.Future[Any]) -> None:
    """Wakes the caller a turn of the event loop earlier than the end of its task would."""
    try:
        result = await step
    except (Exception, asyncio.CancelledError) as error:
        if not outcome.done():
            outcome.set_exception(error if isinstance(error, Exception) else cancelled_call())
    else:
        if not outcome.done():
            outcome.set_result(result)
    finally:
        del outcome


class _ThreadTimer:
    """A timer for an event loop whose clock stands still."""

    def __init__(self, seconds: float, action: Callable[[], None]) -> None:
        self._loop, self._action, self._is_cancelled = asyncio.get_running_loop(), action, False
        self._thread = threading.Timer(min(seconds, threading.TIMEOUT_MAX), self._expire)
        self._thread.daemon = True
        self._thread.start()

    def cancel(self) -> None:
        self._is_cancelled = True
        self._thread.cancel()

    def _expire(self) -> None:
        # The loop may be closed.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(lambda: None if self._is_cancelled else self._action())


def call_later(seconds: float, action: Callable[[], None]) -> Timer:
    return _ThreadTimer(seconds, action) if is_replaced() else asyncio.get_running_loop().call_later(seconds, action)


async def _wait(seconds: float | None, *futures: asyncio.Future[Any]) -> None:
    """Waits until one of the futures is done, or the time has passed."""
    expired = asyncio.get_running_loop().create_future()
    timer = None if seconds is None else call_later(seconds, lambda: expired.set_result(None))
    try:
        await asyncio.wait([expired, *futures], return_when=asyncio.FIRST_COMPLETED)
    finally:
        if timer is not None:
            timer.cancel()


class AsyncioStream:
    def __init__(self, call: Any) -> None:
        self._call, self._loop = call, asyncio.get_running_loop()
        # A cancelled read may have taken the last response of a call that has ended without an error.
        self._interrupted = False

    def __del__(self) -> None:
        # A `break` drops an iterator without closing it, and gRPC would keep its call open.
        self.cancel()

    async def read(self) -> Any:
        if self._loop.is_closed():
            raise RangeDBError(_OF_CLOSED_LOOP)
        if self._interrupted:
            raise cancelled_call()
        try:
            response = await _wait_for_call(self._call, self._call.read())
        except asyncio.CancelledError:
            self._interrupted = True
            raise
        # Otherwise it is the marker `aio.EOF`, which has no type annotation.
        return response if isinstance(response, Message) else None

    async def metadata(self) -> Iterable[tuple[str, Any]]:
        return await self._call.initial_metadata() or ()

    def cancel(self) -> None:
        # It would wake the tasks of the call.
        if not self._loop.is_closed():
            self._call.cancel()


class AsyncioEvent:
    def __init__(self) -> None:
        self._event = asyncio.Event()
        self.set, self.is_set = self._event.set, self._event.is_set

    async def wait(self, seconds: float | None) -> bool:
        if seconds is None:
            await self._event.wait()
        elif not self.is_set():
            waiter = asyncio.ensure_future(self._event.wait())
            try:
                await _wait(seconds, waiter)
            finally:
                waiter.cancel()
        return self.is_set()


class ResumableTask:
    def __init__(self, start: Callable[[Work[None]], asyncio.Task[None]]) -> None:
        self._start = start
        self._task: asyncio.Task[None] | None = None

    @property
    def is_pending(self) -> bool:
        return self._task is not None

    async def run(self, work: Callable[[], Work[None]], seconds: float | None = None) -> bool:
        task = self._task = self._task or self._start(work())
        if task.get_loop().is_closed():
            raise RangeDBError(_OF_CLOSED_LOOP)
        await _wait(seconds, task)
        if not task.done():
            return False
        if self._task is task:
            self._task = None
        if task.cancelled():
            raise RangeDBError("the client is closed")
        task.result()
        return True


class AsyncioRuntime:
    def __init__(self) -> None:
        self.usage = Usage(is_asyncio=True)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._binding = threading.Lock()
        # Tasks that `close` cancels, and tasks that `drain` waits for.
        self._background: set[asyncio.Task[None]] = set()
        self._completing: set[asyncio.Task[None]] = set()

    def stream_refusal(self) -> str | None:
        return None

    def bind(self) -> bool:
        loop = asyncio.get_running_loop()
        if self._loop is loop:
            return False
        with self._binding:
            former = self._loop
            if former is not None and not former.is_closed():
                raise RangeDBError(
                    "the client is used in another event loop, which is still open; "
                    "create one for each loop, or share a `Client` between threads"
                )
            self._loop = loop
        self._forget_dead_tasks()
        return former is not None

    def _forget_dead_tasks(self) -> None:
        for tasks in (self._background, self._completing):
            tasks -= {task for task in tasks if task.get_loop().is_closed()}

    def channel(self, address: str, credentials: grpc.ChannelCredentials | None, options: ChannelOptions) -> Any:
        if credentials is None:
            return aio.insecure_channel(address, options=options)
        return aio.secure_channel(address, credentials, options=options)

    async def close_channel(self, channel: Any) -> None:
        await channel.close()

    async def response(self, call: Any) -> Any:
        return await _wait_for_call(call, call)

    def stream(self, call: Any) -> AsyncioStream:
        return AsyncioStream(call)

    async def sleep(self, seconds: float) -> None:
        await _wait(seconds)

    def event(self) -> AsyncioEvent:
        return AsyncioEvent()

    def timer(self, seconds: float, action: Callable[[], None]) -> Timer:
        return call_later(seconds, action)

    def resumable(self) -> ResumableTask:
        return ResumableTask(lambda work: _start(work, "rangedb-watch", self._background))

    def spawn(self, work: Work[None], name: str) -> None:
        _start(work, name, self._background)

    async def complete(self, work: Work[None]) -> None:
        task = _start(work, "rangedb-complete", self._completing)
        await asyncio.wait([task])
        task.result()

    def clean_up(self, work: Work[None]) -> None:
        _start(work, "rangedb-clean-up", self._completing)

    async def drain(self) -> None:
        self._forget_dead_tasks()
        if self._completing:
            await asyncio.wait(self._completing)

    async def close(self, channels: Sequence[Any]) -> None:
        tasks = self._background | self._completing
        for task in tasks:
            task.cancel()
        for channel in channels:
            await channel.close()
        if tasks:
            await asyncio.wait(tasks)


def _start(work: Work[None], name: str, owner: set[asyncio.Task[None]]) -> asyncio.Task[None]:
    task = asyncio.create_task(work, name=name)
    owner.add(task)
    task.add_done_callback(owner.discard)
    task.add_done_callback(_ignore_error)
    return task
