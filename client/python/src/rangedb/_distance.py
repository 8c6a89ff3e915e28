"""Finds a near gateway, and the time that calls need (`docs/internals/gateway.md#which-gateway-a-client-uses`).

Among the near ones it prefers the gateway beside the leader, whose calls save a hop.

Invariants: a survey takes about two round trips to the gateway in use and `_SLACK`, whatever the others do; its calls
need no identity. The first one follows a refusal for the cluster, so there is none with gateways that would execute
them.
"""

import contextlib
import math
import random
import threading
from collections.abc import Callable, Sequence
from typing import Any

import grpc

from rangedb import _time as time
from rangedb._cluster import probe
from rangedb._process import delay_forks
from rangedb._runtime import Event, Runtime, Work

# In seconds. Smaller differences between round trips are noise, or not worth an uneven load.
_MARGIN = 0.005
# Lets near gateways answer also on a busy machine.
_SLACK = 0.05
_SURVEY_INTERVAL = 15.0
# For the first answer of the gateway in use, which is connected.
_SURVEY_TIMEOUT = 1.0
# The shortest of these round trips counts, because noise only adds time.
_SAMPLES = 3
# A gateway that fails whenever it is used is left out of 1, 5, 21 and then this many surveys.
_PENALTY_MAX = 64
# The encoded response of gRPC's health check with the status SERVING.
_SERVING = b"\x08\x01"

# The fixed timeouts suffice while calls are faster.
_SLOW_CALL = 0.1
# Enough for any call, unless the leaders that it needs are on different servers.
_ROUND_TRIPS = 8
# Enough for round trips of 400 ms.
ALLOWANCE_MAX = 3.2
# A faster call replaces a slow one after this time.
_KEPT_FOR = 10.0


class Allowance:
    """The time that a call may need because of distance. The slowest recent call counts as one round trip."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._kept_until = 0.0

    def record(self, began: float, now: float) -> None:
        needed = 0.0 if now - began < _SLOW_CALL else min((now - began) * _ROUND_TRIPS, ALLOWANCE_MAX)
        if needed >= self.seconds or now > self._kept_until:
            self.seconds, self._kept_until = needed, now + _KEPT_FOR


class Surveys:
    """Gateways are named by their position."""

    def __init__(self, runtime: Runtime, gateways: int) -> None:
        self._runtime = runtime
        self.due = math.inf
        self._starting = threading.Lock()
        self._ended: Event | None = None
        # Both count surveys. A penalty grows with a failure, and shrinks while the gateway is in use.
        self._penalties, self._left = [0] * gateways, [0] * gateways

    def record_failure(self, position: int) -> None:
        # The many failures of one outage count once.
        if not self._left[position]:
            self._left[position] = self._penalties[position] = min(4 * self._penalties[position] + 1, _PENALTY_MAX)

    def start(self, channels: Sequence[Any], current: int, move: Callable[[int, int], None]) -> Event | None:
        """Starts the first survey, or one that is due. Returns the end of the latest one."""
        # Where streams are refused, a call in the background stops all green threads.
        if len(channels) < 2 or self._runtime.stream_refusal():
            return None
        with self._starting:
            if self._ended is None or time.monotonic() >= self.due:
                self.due = time.monotonic() + _SURVEY_INTERVAL
                others = [it for it, left in enumerate(self._left) if not left and it != current]
                if not self._left[current]:
                    self._penalties[current] = max(self._penalties[current] - 1, 0)
                self._left = [max(left - 1, 0) for left in self._left]
                self._ended = self._spawn(self._survey, channels, current, others, move)
            return self._ended

    def _spawn(self, work: Callable[..., Work[None]], *arguments: Any) -> Event:
        ended, allow_forks = self._runtime.event(), delay_forks(self._runtime.usage)

        async def run() -> None:
            try:
                # gRPC raises `ValueError` if the client has been closed.
                with contextlib.suppress(grpc.RpcError, ValueError):
                    await work(*arguments)
            finally:
                allow_forks()
                ended.set()

        # A process that is ending starts no threads. The call that has just succeeded must not fail because of that.
        try:
            self._runtime.spawn(running := run(), "rangedb-survey")
        except RuntimeError:
            running.close()
            allow_forks()
            ended.set()
        return ended

    async def _survey(
        self, channels: Sequence[Any], current: int, others: list[int], move: Callable[[int, int], None]
    ) -> None:
        began = time.monotonic()
        cluster, leads = await probe(self._runtime, channels[current], _SURVEY_TIMEOUT)
        first = time.monotonic() - began
        if cluster is None or (leads and first <= _MARGIN):
            return
        # A gateway that is less than half as far answers two calls in this time.
        deadline, round_trips = time.monotonic() + first + _SLACK, [math.inf] * len(channels)
        round_trips[current], leaders = first, {current} if leads else set()

        async def measure(position: int) -> None:
            if position != current and not await self._is_ready(channels[position], deadline):
                return
            for _ in range(_SAMPLES):
                sent = time.monotonic()
                found, is_leader = await probe(self._runtime, channels[position], deadline - sent)
                if found != cluster:
                    return
                if is_leader:
                    leaders.add(position)
                round_trips[position] = min(round_trips[position], time.monotonic() - sent)

        for ended in [self._spawn(measure, it) for it in (current, *others)]:
            await ended.wait(_SURVEY_TIMEOUT)
        limit = 2 * min(round_trips) + _MARGIN
        near = [it for it, seconds in enumerate(round_trips) if seconds <= limit]
        if current not in (best := [it for it in near if it in leaders] or near):
            move(current, random.choice(best))

    async def _is_ready(self, channel: Any, deadline: float) -> bool:
        timeout = time.CallTimeout(deadline - time.monotonic())
        call = channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=timeout)
        return bool(await self._runtime.response(call) == _SERVING)
