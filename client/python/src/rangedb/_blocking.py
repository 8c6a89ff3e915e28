"""The runtime of `Client`: blocking calls of gRPC, threads, and coroutines that run without an event loop.

Invariant: no coroutine of this runtime suspends, so one `send` runs it to its end.
"""

import inspect
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Concatenate, cast

import grpc

from rangedb._asyncio import cancelled_call
from rangedb._process import Usage, stream_refusal
from rangedb._runtime import ChannelOptions, Result, Work


class EscapedStop(Exception):
    """Carries a `StopIteration` of the application through coroutines, which would turn it into a `RuntimeError`."""


def block_on(work: Work[Result]) -> Result:
    """Runs a coroutine that waits only through a `BlockingRuntime`."""
    try:
        work.send(None)
    except StopIteration as finished:
        return cast(Result, finished.value)
    except EscapedStop as escaped:
        error: BaseException = escaped.args[0]
    else:
        error = AssertionError("a coroutine of the blocking client has suspended")
    raise error


def adapted[**Arguments, Inner, Outer](
    method: Callable[Concatenate[Any, Arguments], Inner], convert: Callable[[Inner], Outer]
) -> Callable[Concatenate[Any, Arguments], Outer]:
    """A method of a blocking class that calls `method` on its `_inner`, with the same parameters and docstring."""

    def call(self: Any, /, *positional: Arguments.args, **named: Arguments.kwargs) -> Outer:
        return convert(method(self._inner, *positional, **named))

    # Not `functools.wraps`: mocks follow `__wrapped__`, and would take the method for a coroutine function.
    call.__name__, call.__doc__ = method.__name__, method.__doc__
    call.__dict__["__signature__"] = inspect.signature(method).replace(return_annotation=inspect.Signature.empty)
    return call


def blocking[**Arguments, Outer](
    method: Callable[Concatenate[Any, Arguments], Work[Outer]],
) -> Callable[Concatenate[Any, Arguments], Outer]:
    return adapted(method, block_on)


def delegated[**Arguments, Outer](
    method: Callable[Concatenate[Any, Arguments], Outer],
) -> Callable[Concatenate[Any, Arguments], Outer]:
    return adapted(method, lambda result: result)


class BlockingStream:
    def __init__(self, call: Any, usage: Usage) -> None:
        self._call, self._usage = call, usage
        self._interrupted = False

    async def read(self) -> Any:
        self._usage.check_own()
        if self._interrupted:
            raise cancelled_call()
        try:
            return next(self._call, None)
        except grpc.RpcError:
            raise
        except BaseException:
            # A signal handler has raised. gRPC still waits for this response, and refuses to read another one.
            self._interrupted = True
            self.cancel()
            raise

    async def metadata(self) -> Iterable[tuple[str, Any]]:
        return self._call.initial_metadata() or ()

    def cancel(self) -> None:
        if not self._usage.is_inherited:
            self._call.cancel()


class BlockingEvent:
    def __init__(self) -> None:
        self._event = threading.Event()
        self.set, self.is_set = self._event.set, self._event.is_set

    async def wait(self, seconds: float | None) -> bool:
        return self._event.wait(None if seconds is None else min(seconds, threading.TIMEOUT_MAX))


class ResumableThread:
    """gRPC cannot limit one read of a stream, so work with a time limit gets a thread. For one caller at a time."""

    def __init__(self, usage: Usage) -> None:
        self._usage = usage
        # Set at the end of the work in the thread. `None` if there is none, or its result was taken.
        self._done: BlockingEvent | None = None
        self._error: Exception | None = None

    @property
    def is_pending(self) -> bool:
        return self._done is not None

    async def run(self, work: Callable[[], Work[None]], seconds: float | None = None) -> bool:
        if self._done is not None:
            # The thread does not exist in a forked process.
            self._usage.check_own()
        elif seconds is None:
            await work()
            return True
        else:
            self._done = BlockingEvent()
            threading.Thread(target=self._work, args=(work, self._done), name="rangedb-watch", daemon=True).start()
        if not await self._done.wait(seconds):
            return False
        error, self._error, self._done = self._error, None, None
        if error is not None:
            raise error
        return True

    def _work(self, work: Callable[[], Work[None]], done: BlockingEvent) -> None:
        try:
            block_on(work())
        except Exception as error:
            self._error = error
        finally:
            done.set()


class BlockingRuntime:
    def __init__(self) -> None:
        self.usage = Usage(is_asyncio=False)

    def bind(self) -> bool:
        return False

    def stream_refusal(self) -> str | None:
        return stream_refusal()

    def channel(self, address: str, credentials: grpc.ChannelCredentials | None, options: ChannelOptions) -> Any:
        if credentials is None:
            return grpc.insecure_channel(address, options=options)
        return grpc.secure_channel(address, credentials, options=options)

    async def close_channel(self, channel: Any) -> None:
        channel.close()

    async def response(self, call: Any) -> Any:
        return call

    def stream(self, call: Any) -> BlockingStream:
        return BlockingStream(call, self.usage)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def event(self) -> BlockingEvent:
        return BlockingEvent()

    def timer(self, seconds: float, action: Callable[[], None]) -> threading.Timer:
        timer = threading.Timer(seconds, action)
        timer.daemon = True
        timer.start()
        return timer

    def resumable(self) -> ResumableThread:
        return ResumableThread(self.usage)

    def spawn(self, work: Work[None], name: str) -> None:
        threading.Thread(target=block_on, args=(work,), name=name, daemon=True).start()

    async def complete(self, work: Work[None]) -> None:
        await work

    def clean_up(self, work: Work[None]) -> None:
        self.spawn(work, "rangedb-clean-up")

    async def drain(self) -> None:
        pass

    async def close(self, channels: Sequence[Any]) -> None:
        for channel in channels:
            channel.close()
