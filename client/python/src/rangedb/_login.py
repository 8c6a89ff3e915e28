"""Logins with a password. Invariant: concurrent calls share one login, because servers hash passwords slowly."""

import threading
from typing import Any

import grpc

from rangedb import _time as time
from rangedb._runtime import Event, Runtime
from rangedb.errors import InvalidArgument, classify
from rangedb.v1.auth_pb2 import LoginRequest


class Login(grpc.AuthMetadataPlugin):
    """A user and the current token, which gRPC adds to each call."""

    def __init__(self, login: tuple[str, str]) -> None:
        if not isinstance(login, (tuple, list)) or len(login) != 2 or not all(isinstance(it, str) for it in login):
            raise InvalidArgument("login must be a pair of strings: (user, password)", "login")
        self.request = LoginRequest(username=login[0], password=login[1])
        self.token = ""

    def __call__(self, context: grpc.AuthMetadataContext, callback: grpc.AuthMetadataPluginCallback) -> None:
        callback((("authorization", f"Bearer {self.token}"),) if self.token else (), None)


class TokenRenewal:
    """Renews the token of a login for the calls of one process."""

    def __init__(self, runtime: Runtime, login: Login) -> None:
        self._runtime = runtime
        self._login = login
        self._electing = threading.Lock()
        # Set at the end of the login that is in progress.
        self._running: Event | None = None
        # The last refused login. Its waiters do not send the same password again.
        self._refusal: tuple[Event, grpc.RpcError] | None = None

    async def token(self, log_in: Any, seconds: float, refused: str) -> str:
        """Logs in if there is no token but the one that was `refused`. Raises `grpc.RpcError`."""
        deadline = time.monotonic() + seconds
        while self._login.token == refused:
            own = self._runtime.event()
            with self._electing:
                running = self._running = self._running or own
            if running is not own and await running.wait(deadline - time.monotonic()):
                if (refusal := self._refusal) and refusal[0] is running:
                    raise refusal[1]
                continue
            try:
                call = log_in(self._login.request, timeout=deadline - time.monotonic())
                self._login.token = (await self._runtime.response(call)).token
                break
            except grpc.RpcError as error:
                if classify(error).final:
                    self._refusal = (own, error)
                raise
            finally:
                if running is own:
                    self._running = None
                    own.set()
        return self._login.token
