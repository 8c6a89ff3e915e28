"""The interface between the logic of the clients and their way of waiting.

The logic exists once, as coroutines that wait only through a `Runtime`. `AsyncClient` runs them on an event loop
(`_asyncio.py`). `Client` runs them in the calling thread, with a runtime that blocks and never suspends
(`_blocking.py`).
"""

from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, Protocol, TypeVar

import grpc

from rangedb._process import Usage

Result = TypeVar("Result")
Work = Coroutine[Any, Any, Result]
ChannelOptions = Sequence[tuple[str, Any]]


class Stream(Protocol):
    """The responses of a call."""

    async def read(self) -> Any:
        """Returns the next response, or `None` at the end. Raises `grpc.RpcError`, also after `cancel`."""

    async def metadata(self) -> Iterable[tuple[str, Any]]:
        """Returns the metadata that precedes the first response."""

    def cancel(self) -> None: ...


class Event(Protocol):
    def set(self) -> None: ...

    def is_set(self) -> bool: ...

    async def wait(self, seconds: float | None) -> bool:
        """Returns whether the event was set in time."""


class Timer(Protocol):
    def cancel(self) -> None: ...


class Resumable(Protocol):
    """Work that continues if its caller is cancelled, or stops waiting."""

    @property
    def is_pending(self) -> bool:
        """Whether an earlier call has left work, ended or not."""

    async def run(self, work: Callable[[], Work[None]], seconds: float | None = None) -> bool:
        """Waits for the work that an earlier call has left, or else for `work`. Returns whether it ended in time."""


class Runtime(Protocol):
    usage: Usage

    def stream_refusal(self) -> str | None:
        """Why this process cannot read streams, if it cannot."""

    def bind(self) -> bool:
        """Raises if the caller cannot use this runtime. True if its event loop replaces one that has been closed."""

    def channel(self, address: str, credentials: grpc.ChannelCredentials | None, options: ChannelOptions) -> Any:
        """Returns a channel for the generated stubs. What their methods return goes to `response` or `stream`."""

    async def close_channel(self, channel: Any) -> None: ...

    async def response(self, call: Any) -> Any: ...

    def stream(self, call: Any) -> Stream: ...

    async def sleep(self, seconds: float) -> None: ...

    def event(self) -> Event: ...

    def timer(self, seconds: float, action: Callable[[], None]) -> Timer: ...

    def resumable(self) -> Resumable: ...

    def spawn(self, work: Work[None], name: str) -> None:
        """Runs work in the background. It must end after the channels are closed."""

    async def complete(self, work: Work[None]) -> None:
        """Runs work to its end, also if the caller is cancelled. `drain` waits for it."""

    def clean_up(self, work: Work[None]) -> None:
        """Like `complete`, for a caller that is cancelled already and must not wait."""

    async def drain(self) -> None: ...

    async def close(self, channels: Sequence[Any]) -> None:
        """Closes the channels, and ends the work in the background."""
