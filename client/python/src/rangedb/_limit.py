"""Timeouts. Invariant: at a server that hangs, a call ends at most two seconds after its timeout."""

from __future__ import annotations

import math

from rangedb import _time as time
from rangedb._data import Duration, in_seconds
from rangedb.errors import InvalidArgument

# In seconds. A step that begins shortly before the deadline would otherwise end with an unknown outcome.
_STEP_SHORTEST = 0.8
# The same for a step that only releases something, which expires if the step fails.
CLEAN_UP_SHORTEST = 0.4
# Longer timeouts overflow the timers of gRPC.
_TIMEOUT_LONGEST = 365 * 86_400.0


class Limit:
    """The time of a call that has several steps, such as a write and the query for its outcome.

    Each step has at most `step_max` seconds, and all together `total`. With a `total` of 0, only the steps are limited.
    """

    def __init__(self, step_max: float, total: float = 0.0) -> None:
        self._step_max = step_max
        self._deadline = time.monotonic() + total if total > 0 else math.inf

    @classmethod
    def of(cls, seconds: float) -> Limit:
        return cls(seconds, seconds)

    def step(self, shortest: float = _STEP_SHORTEST) -> float:
        """The timeout of a step that begins now."""
        return min(self._step_max, max(self._deadline - time.monotonic(), shortest))


def to_timeout(timeout: Duration) -> float:
    seconds = in_seconds(timeout, "timeout")
    if not seconds > 0:
        raise InvalidArgument("the timeout must be positive", "timeout")
    return min(seconds, _TIMEOUT_LONGEST)


def to_wait(timeout: Duration) -> float:
    """A time to wait for others, which may be 0."""
    seconds = in_seconds(timeout, "timeout")
    if not seconds >= 0:
        raise InvalidArgument(f"the timeout is {seconds} s; it must not be negative", "timeout")
    return seconds
