"""Runs the steps of `tests/ecosystem/scenarios` with `Client` or `AsyncClient`.

A step is the method of its name, and its members are the arguments, so an unknown step or member fails. With `Client`
no coroutine here suspends.
"""

import asyncio
import contextlib
import contextvars
import inspect
import json
import subprocess
import threading
import uuid
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import rangedb

FOLDER = Path(__file__).parent.parent / "scenarios"
SCENARIOS = json.loads((FOLDER / "scenarios.json").read_text(encoding="utf-8"))
SCENARIOS = [it for it in SCENARIOS if "python" not in it.get("except", {})]
UNCHECKED = object()
SHORT_LOCK_MS = 20_000
MEET_SECONDS_MAX = 60


class ApplicationError(Exception):
    pass


ERRORS = {
    "condition_failed": rangedb.ConditionFailed,
    "invalid_argument": rangedb.InvalidArgument,
    "permission_denied": rangedb.PermissionDenied,
    "not_a_number": rangedb.NotANumber,
    "overflow": rangedb.Overflow,
    "lock_timeout": rangedb.LockTimeout,
    "lock_lost": rangedb.LockLost,
    "application": ApplicationError,
}


class Proxy(subprocess.Popen):
    """The process that loses answers. It ends with a `with` block."""

    def __init__(self, gateway):
        pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        super().__init__(["node", FOLDER / "proxy.mjs", gateway], **pipes)
        self.address = self.stdout.readline().strip()

    def run(self, **step):
        print(json.dumps(step), file=self.stdin, flush=True)
        answer = self.stdout.readline().strip()
        assert answer == "ok", answer


def to_bytes(data):
    if isinstance(data, dict):
        return (lambda hex, times=1: bytes.fromhex(hex) * times)(**data)
    return None if data is None else data.encode()


def seconds(**milliseconds):
    return {name: value / 1000 for name, value in milliseconds.items() if value is not None}


async def result_of(result):
    return await result if inspect.isawaitable(result) else result


async def list_of(items):
    return [item async for item in items] if isinstance(items, AsyncIterator) else list(items)


def run_blocking(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as finished:
        return finished.value
    raise AssertionError("the blocking client has suspended")


class Scenario:
    def __init__(self, client, proxy=None):
        self.client, self.proxy, self.barriers = client, proxy, {}
        self.is_async = isinstance(client, rangedb.AsyncClient)
        self.prefix = f"{uuid.uuid4()}/".encode()
        self.versions, self.watches, self.locks = {}, {}, {}

    async def run(self, steps):
        try:
            await ClientSteps(self, self.client).run(steps)
        except AssertionError, rangedb.LockLost:
            # A starved process loses a short lock rightly. See "Repetitions" in the README of the scenarios.
            short = [it["handle"] for it in steps if it["do"] == "lock" and 0 < it.get("ttl_ms", 0) < SHORT_LOCK_MS]
            if all(lock.held for handle, lock in self.locks.items() if handle in short):
                raise
            longer = [{**it, "ttl_ms": it["ttl_ms"] * 2} if it.get("ttl_ms") else it for it in steps]
            await Scenario(self.client).run(longer)
        finally:
            for watch in self.watches.values():
                await result_of(watch.close())
            for lock in self.locks.values():
                # The steps have failed, or were repeated, if that matters.
                with contextlib.suppress(rangedb.LockLost):
                    await result_of(lock.release())


class Steps:
    """The steps that a client and a transaction share."""

    def __init__(self, scenario, target):
        self.scenario, self.target, self.versions = scenario, target, scenario.versions
        self.prefix = scenario.prefix

    async def run(self, steps):
        for step in steps:
            try:
                await self.run_step(**step)
            except AssertionError as failed:
                raise AssertionError(f"step {json.dumps(step)}: {failed}") from failed

    async def run_step(self, do, save=None, error=None, absolute=False, **members):
        self.prefix = b"" if absolute else self.scenario.prefix
        method = getattr(self, f"do_{do}")
        if error is not None:
            current = members.pop("version", None)
            with pytest.raises(ERRORS[error]) as raised:
                await method(**members)
            assert current is None or raised.value.version == self.versions[current]
            return
        version = await method(**members)
        if save is not None:
            assert version > max(self.versions.values(), default=0)
            self.versions[save] = version

    def key(self, data):
        return self.prefix + to_bytes(data)

    def conditions(self, if_version=None, **others):
        return others if if_version is None else {**others, "if_version": self.versions[if_version]}

    async def do_put(self, key, value, ttl_ms=None, **conditions):
        options = {**seconds(ttl=ttl_ms), **self.conditions(**conditions)}
        return await result_of(self.target.put(self.key(key), to_bytes(value), **options))

    async def do_delete(self, key, if_version=None):
        return await result_of(self.target.delete(self.key(key), **self.conditions(if_version)))

    def moment(self, at):
        return {} if at is None else {"at": self.versions[at]}

    def span(self, bounds):
        return {name: self.key(bound) for name, bound in bounds.items()}

    async def do_get(self, key, value, at=None):
        assert await result_of(self.target.get(self.key(key), **self.moment(at))) == to_bytes(value)

    async def do_get_many(self, keys, values):
        assert await result_of(self.target.get_many(map(self.key, keys))) == list(map(to_bytes, values))

    async def do_range(self, entries, limit=None, reverse=False, keys_only=False, at=None, after_key=None, **bounds):
        bounds |= {"after": after_key} if after_key else {}
        options = dict(**self.span(bounds), **self.moment(at), limit=limit, reverse=reverse, keys_only=keys_only)
        found = await list_of(self.target.range(**options))
        assert [entry[:2] for entry in found] == [(self.key(key), to_bytes(value)) for key, value in entries]


class TransactionSteps(Steps):
    async def do_outside(self, steps):
        # In the context of the function, the client would refuse the writes.
        work, context = ClientSteps(self.scenario, self.scenario.client).run(steps), contextvars.Context()
        await result_of(context.run(asyncio.create_task if self.scenario.is_async else run_blocking, work))

    async def do_fail(self):
        raise ApplicationError

    async def do_meet(self, count):
        barrier = asyncio.Barrier(count) if self.scenario.is_async else threading.Barrier(count, None, MEET_SECONDS_MAX)
        await result_of(self.scenario.barriers.setdefault(count, barrier).wait())


class ClientSteps(Steps):
    async def do_get(self, key, value, version=None, expires=None, at=None):
        await super().do_get(key, value, at)
        entry = await result_of(self.target.get_entry(self.key(key), **self.moment(at)))
        assert version is None or entry.version == self.versions[version]
        assert expires is None or (entry.ttl is not None) == expires

    async def do_set_ttl(self, key, ttl_ms):
        return await result_of(self.target.set_ttl(self.key(key), ttl_ms and ttl_ms / 1000))

    async def do_delete_range(self, **bounds):
        return await result_of(self.target.delete_range(**self.span(bounds)))

    def condition(self, key, version=None, value=None, exists=None):
        version = version and self.versions[version]
        return rangedb.Condition(self.key(key), version=version, value=to_bytes(value), exists=exists)

    async def do_batch(self, writes, conditions=()):
        writes = {self.key(key): to_bytes(value) for key, value in writes}
        return await result_of(self.target.batch(writes, conditions=[self.condition(**it) for it in conditions]))

    async def do_query(self, sql, parameters, rows):
        assert await list_of(self.target.query_stream(sql.replace("PREFIX/", self.prefix.decode()), parameters)) == rows

    async def do_increment(self, key, by, ttl_ms=None, value=None):
        total = await result_of(self.target.increment(self.key(key), int(by), **seconds(ttl=ttl_ms)))
        assert value is None or total == int(value)

    async def do_count(self, prefix, count, at=None):
        assert await result_of(self.target.count(prefix=self.key(prefix), **self.moment(at))) == count

    async def do_transact(self, runs, guard=None, **options):
        began = []

        async def run(transaction):
            assert len(began) < len(runs), "the function runs too often"
            began.append(transaction)
            await TransactionSteps(self.scenario, transaction).run(runs[len(began) - 1])

        owner = self.target if guard is None else self.scenario.locks[guard]
        function = run if self.scenario.is_async else lambda transaction: run_blocking(run(transaction))
        try:
            await result_of(owner.transact(function, **options))
        except rangedb.LockLost, ApplicationError:
            assert len(began) == len(runs)
            raise
        assert len(began) == len(runs)

    async def do_watch(self, handle, after=None, previous=False, kinds=(), **bounds):
        version = 0 if after is None else self.versions[after]
        watch = self.target.watch(**self.span(bounds), kinds=kinds, after_version=version, previous=previous)
        self.scenario.watches[handle] = await result_of(watch)

    async def do_changes(self, handle, changes):
        watch = self.scenario.watches[handle]
        for expected in changes:
            self.check_change(await watch.__anext__() if self.scenario.is_async else next(watch), **expected)

    def check_change(self, change, kind, key, value=UNCHECKED, version=None, previous=UNCHECKED):
        assert (change.kind, change.key) == (kind, self.key(key))
        assert value is UNCHECKED or change.value == to_bytes(value)
        assert version is None or change.version == self.versions[version]
        assert previous is UNCHECKED or (change.previous and change.previous.value) == to_bytes(previous)

    async def keep(self, handle, acquisition):
        if lock := await result_of(acquisition):
            self.scenario.locks[handle] = lock
        return lock and lock.token

    async def do_lock(self, handle, name, ttl_ms=None, timeout_ms=None):
        return await self.keep(handle, self.target.lock(self.key(name), **seconds(ttl=ttl_ms, timeout=timeout_ms)))

    async def do_try_lock(self, handle, name, acquired):
        token = await self.keep(handle, self.target.try_lock(self.key(name)))
        assert (token is not None) == acquired
        return token

    async def do_elect(self, handle, name, value):
        return await self.keep(handle, self.target.elect(self.key(name)).campaign(to_bytes(value)))

    async def do_leader(self, name, value):
        leader = await result_of(self.target.elect(self.key(name)).leader())
        assert (leader and leader.value) == to_bytes(value)

    async def do_release(self, handle):
        lock = self.scenario.locks[handle]
        await result_of(getattr(lock, "resign", lock.release)())

    async def do_lose(self, answers=0, requests=0, of=None):
        self.scenario.proxy.run(do="lose", answers=answers, requests=requests, of=of)

    async def do_lost(self, shared=()):
        # The threads of the blocking client send their calls singly.
        self.scenario.proxy.run(do="lost", shared=[it for it in shared if self.scenario.is_async or it == "begin"])

    async def do_together(self, branches):
        work = [ClientSteps(self.scenario, self.target).run(steps) for steps in branches]
        if self.scenario.is_async:
            await asyncio.gather(*work)
        else:
            with ThreadPoolExecutor(len(work)) as threads:
                list(threads.map(run_blocking, work))
