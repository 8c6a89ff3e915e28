"""Clocks that keep running while a test of the application freezes those of `time`, as freezegun does."""

import inspect
import time
from collections.abc import Callable
from functools import partial


def _clock(name: str, portable: Callable[[], float]) -> Callable[[], float]:
    # freezegun also replaces the globals of all modules, but not the function inside a `partial`.
    return partial(time.clock_gettime, getattr(time, name)) if hasattr(time, name) else partial(portable)


monotonic = _clock("CLOCK_MONOTONIC", time.monotonic)
_wall = _clock("CLOCK_REALTIME", time.time)


def is_replaced() -> bool:
    """Whether the clock of event loops may stand still."""
    return not inspect.isbuiltin(time.monotonic)


class CallTimeout(float):
    """Seconds for gRPC, which takes `time.time() + timeout` as the deadline and compares that with the real time."""

    def __radd__(self, _now: float) -> float:
        return _wall() + float(self)
