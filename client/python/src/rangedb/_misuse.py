"""Errors for calls that would give a wrong result, and warnings for those that only cost time."""

import enum
import functools
import inspect
import threading
import warnings
from collections.abc import Callable
from typing import Any, cast

from rangedb._data import Data, Span, to_span
from rangedb.errors import InvalidArgument, RangeDBError, RangeDBWarning


class _Default(enum.Enum):
    ANY_VERSION = enum.auto()
    OMITTED = enum.auto()

    def __repr__(self) -> str:
        return self.name


# As `if_version`: the write has no condition.
ANY_VERSION: Any = _Default.ANY_VERSION
# The default of an argument for which `None` is refused, or means something else.
OMITTED: Any = _Default.OMITTED


def warn(message: str) -> None:
    """Names the line of the application, for which Python then shows the warning once."""
    frame, level = inspect.currentframe(), 1
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in ("rangedb", "weakref"):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, RangeDBWarning, stacklevel=level)


def span_to_read(start: Data, end: Data, prefix: Data | None) -> Span:
    if prefix is None and not (start or end):
        raise InvalidArgument('the prefix is None; for all keys, omit it or pass prefix=""', "prefix")
    return to_span(start, end, None if prefix is OMITTED else prefix)


def refuses_lone_start[Method: Callable[..., Any]](method: Method) -> Method:
    """For methods that begin with `start` and `end`. Only the caller's arguments show how they were passed."""

    def check(positional: tuple[Any, ...], named: dict[str, Any]) -> None:
        if len(positional) == 2 and "end" not in named:
            name = method.__name__
            raise InvalidArgument(
                f"{name}(key) is ambiguous; write {name}(prefix=key) for the keys that begin with it, "
                f"or {name}(start=key) for all keys from it on",
                "start",
            )

    def plain(*positional: Any, **named: Any) -> Any:
        check(positional, named)
        return method(*positional, **named)

    async def awaited(*positional: Any, **named: Any) -> Any:
        return await plain(*positional, **named)

    return cast(Method, functools.wraps(method)(awaited if inspect.iscoroutinefunction(method) else plain))


class OneReader:
    """Guards the fetches of an iterator. Two at a time would repeat or skip items."""

    def __init__(self) -> None:
        self._reading = threading.Lock()

    def __enter__(self) -> None:
        if not self._reading.acquire(blocking=False):
            raise RangeDBError("another thread or task is reading from this iterator; give each its own")

    def __exit__(self, *_exception: object) -> None:
        self._reading.release()


class OnePass:
    """Guards a result that is not kept. A second pass would find it empty."""

    def __init__(self) -> None:
        self.has_items = False
        self.is_over = False

    def begin(self) -> None:
        if self.is_over and self.has_items:
            raise RangeDBError(
                "this result was already read to its end; make the call again, or keep its items in a list"
            )


class OneUse:
    """Guards an object that stands for one acquisition. A second block would run without it."""

    def __init__(self, call: str) -> None:
        self._call = call
        self._used = threading.Lock()

    def use(self) -> None:
        if not self._used.acquire(blocking=False):
            raise RangeDBError(f"this result of {self._call} was already used; make the call again for each `with`")
