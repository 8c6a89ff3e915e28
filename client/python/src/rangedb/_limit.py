"""Timeouts. Invariant: at a server that hangs, a call ends at most two seconds after its timeout.

Only this file divides the time of a call: a gateway that hangs applies no budget, and must leave time for another one.
"""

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
# The share of the remaining time for one attempt if there is more than one gateway. A gateway that hangs then leaves
# time for another one. A large Commit starts from the beginning after an interrupted attempt, so its share is larger.
_ATTEMPT_SHARE = 0.5
_LONG_ATTEMPT_SHARE = 0.75
# Over long links an attempt may take all but these seconds, in which one at another gateway can still start.
_FAILOVER_RESERVE = 0.7
_ATTEMPT_SHORTEST = 0.5
# No attempt starts in this last part of a call's time: a late response would make a known outcome unknown.
_LAST_SHARE = 0.2
# A shared operation has less time than its caller, so that its error arrives in time and the outcome is known.
_MARGIN_MAX = 0.1
# Gateways give no call more.
_OPERATION_LONGEST = 3600.0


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


def attempt_time(left: float, long: bool, allowance: float) -> float:
    """The timeout of an attempt at one of several gateways."""
    share = _LONG_ATTEMPT_SHARE if long else _ATTEMPT_SHARE
    distant = min(1.5 * allowance, max(left * _LONG_ATTEMPT_SHARE, left - _FAILOVER_RESERVE))
    return min(left, max(left * share, distant, _ATTEMPT_SHORTEST))


def time_for_attempts(timeout: float) -> float:
    return timeout - min(timeout * _LAST_SHARE, _ATTEMPT_SHORTEST)


def preparation_time(left: float) -> float:
    return left / 2


def operation_ms(left: float) -> int:
    """The timeout of a shared operation. 0 would mean the default of the gateway."""
    return max(int(min(left - min(left / 10, _MARGIN_MAX), _OPERATION_LONGEST) * 1000), 1)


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
