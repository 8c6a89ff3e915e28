"""What gRPC can do in a process that has forked, or whose threads are green threads.

gRPC hangs or crashes where it cannot work, so the clients check first and raise an error that names the remedy.
"""

import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any

from rangedb.errors import RangeDBError

_SPAWN = "or start the processes with the method `spawn`"


class Usage:
    """The channels of one client in one process. A child of that process gets a copy, which tells what it inherited."""

    def __init__(self, is_asyncio: bool) -> None:
        self.process = os.getpid()
        self.is_asyncio = is_asyncio
        self.is_open = True
        self.yields_to_gevent = False

    @property
    def is_inherited(self) -> bool:
        return self.process != os.getpid()

    def check_own(self) -> None:
        if self.is_inherited:
            raise RangeDBError(
                "this watch, range, lock, election or transaction began before the process forked; "
                "begin it again in this process"
            )


class ThreadLife:
    """Tells whether the thread or green thread that created it still runs. The main thread lasts until the exit.

    `Thread.is_alive` is false for a main thread that waits for other threads at the end of the program, and stays true
    for a greenlet. Thread-local values are dropped at the right time in both cases.
    """

    class _Marker:
        pass

    def __init__(self) -> None:
        self._local = threading.local()
        self._local.marker = self._Marker()
        self._marker = weakref.ref(self._local.marker)

    @property
    def is_running(self) -> bool:
        return self._marker() is not None


# The channels of this process and of its ancestors, as long as they exist.
_channels: weakref.WeakKeyDictionary[Any, Usage] = weakref.WeakKeyDictionary()
# Inherited channels are never destroyed, because their sockets also belong to the parent.
_inherited: list[Any] = []


# The ends of short calls in the background. The application knows nothing of them, so it cannot wait before a fork.
_hidden_calls: set[threading.Event] = set()
_FORK_WAIT_MAX = 3.0


def delay_forks(usage: Usage) -> Callable[[], None]:
    """Makes forks wait until the result is called. They cannot wait for a task of an event loop."""
    ended = threading.Event()
    if not usage.is_asyncio:
        _hidden_calls.add(ended)

    def allow() -> None:
        _hidden_calls.discard(ended)
        ended.set()

    return allow


def _wait_for_hidden_calls() -> None:
    for ended in _hidden_calls.copy():
        ended.wait(_FORK_WAIT_MAX)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_wait_for_hidden_calls, after_in_child=_hidden_calls.clear)


def register(channel: Any, usage: Usage) -> None:
    usage.yields_to_gevent = not usage.is_asyncio and _yields_to_gevent()
    _channels[channel] = usage


def keep_inherited() -> None:
    _inherited[:] = [channel for channel, usage in _all_channels() if usage.is_inherited]


def check_after_fork(is_asyncio: bool) -> None:
    """Raises if this process cannot open a channel because of what it has inherited."""
    usages = [usage for _, usage in _all_channels() if usage.is_inherited]
    if is_asyncio and any(usage.is_asyncio for usage in usages):
        raise RangeDBError(
            f"an AsyncClient was used before the process forked, which gRPC does not survive; "
            f"make its first call after the fork, {_SPAWN}"
        )
    forks_are_off = os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() in ("0", "f", "false", "n", "no")
    if forks_are_off and any(usage.is_open for usage in usages):
        raise RangeDBError(f"a client was connected when the process forked; unset GRPC_ENABLE_FORK_SUPPORT, {_SPAWN}")
    # No error, because a child that ends with `os._exit` may work.
    if any(usage.is_open and usage.yields_to_gevent for usage in usages):
        logging.getLogger("rangedb").warning(
            "a client was connected under `init_gevent` when the process forked, so gRPC may hang in this process; "
            "call `init_gevent` only after the fork"
        )


def channel_options() -> tuple[tuple[str, int], ...]:
    # Channels with equal options share their connections, and a child must not share those of its parent.
    return (("rangedb.process", os.getpid()),)


def stream_refusal() -> str | None:
    """Why a blocking stream cannot be read: gRPC waits for it in a thread, which would stop all green threads."""
    patcher, monkey = sys.modules.get("eventlet.patcher"), sys.modules.get("gevent.monkey")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        return "gRPC does not support watches, ranges and queries under eventlet; use gevent or threads"
    # The client does not call `init_gevent` itself, because that changes forks and all other users of gRPC.
    if monkey is not None and monkey.is_module_patched("threading") and not _yields_to_gevent():
        return (
            "under gevent, watches, ranges and queries need `grpc.experimental.gevent.init_gevent()`; "
            "call it after `monkey.patch_all()` and before the first call of a client"
        )
    return None


def _yields_to_gevent() -> bool:
    # gRPC has no public way to ask. Without its flag, the import of `init_gevent` is the best sign.
    is_imported = "grpc.experimental.gevent" in sys.modules
    return bool(getattr(sys.modules.get("grpc._cython.cygrpc"), "g_gevent_activated", is_imported))


def _all_channels() -> list[tuple[Any, Usage]]:
    """Other threads may add channels meanwhile, so this iterates over a copy of the references."""
    channels = [reference() for reference in _channels.keyrefs()]
    return [(channel, _channels[channel]) for channel in channels if channel is not None]
