"""Holds, which keep a version readable. Reads at a version that is gone raise, so a lost hold needs no signal."""

import contextlib

from rangedb._gateways import Gateways
from rangedb._misuse import OneUse
from rangedb.errors import RangeDBError
from rangedb.v1 import admin_pb2 as wire

_TTL_MS = 60_000
# In seconds.
_RENEWAL_PAUSE = 10.0


class Hold:
    def __init__(self, gateways: Gateways, timeout: float, purpose: str, version: int) -> None:
        self._gateways = gateways
        self._timeout = timeout
        self._once = OneUse("hold")
        self._request = wire.HoldVersionRequest(version=version, ttl_ms=_TTL_MS, purpose=purpose)

    async def __aenter__(self) -> int:
        self._once.use()
        hold = await self._send()
        self._request.hold_id = hold.hold_id
        self._ended = self._gateways.runtime.event()
        self._gateways.runtime.spawn(self._keep_renewed(), "rangedb-hold-renewal")
        return hold.version

    async def __aexit__(self, *_exception: object) -> None:
        self._ended.set()
        request = wire.ReleaseVersionRequest(hold_id=self._request.hold_id)
        # After a failure the hold expires.
        with contextlib.suppress(RangeDBError):
            await self._gateways.unary(lambda it: it.admin.ReleaseVersion, request, self._timeout)

    async def _send(self) -> wire.VersionHold:
        hold: wire.VersionHold = await self._gateways.unary(
            lambda it: it.admin.HoldVersion, self._request, self._timeout
        )
        return hold

    async def _keep_renewed(self) -> None:
        while not await self._ended.wait(_RENEWAL_PAUSE) and not self._gateways.closed:
            with contextlib.suppress(RangeDBError):
                await self._send()
