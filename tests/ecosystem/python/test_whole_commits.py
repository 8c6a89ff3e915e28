"""A Commit is applied whole and once, also if its caller mixes tokens, or a proxy repeats it late."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from launcher import Process, program, wait_until
from lossy import COMMIT, LossyGateway
from rangedb import Client
from rangedb.v1 import admin_pb2, admin_pb2_grpc, transactions_pb2_grpc
from rangedb.v1 import transactions_pb2 as wire

LIMIT = 60
EXIT_OUTCOME_UNKNOWN = 6


class Calls:
    """The calls of transactions by hand, on keys with a prefix."""

    def __init__(self, channel: grpc.Channel, prefix: str) -> None:
        self.rpc = transactions_pb2_grpc.TransactionsStub(channel)
        self._admin = admin_pb2_grpc.AdminStub(channel)
        self._prefix = prefix.encode()

    def begin(self, pessimistic: bool = True) -> bytes:
        request = wire.BeginRequest(isolation=wire.ISOLATION_READ_COMMITTED, pessimistic=pessimistic)
        return self.rpc.Begin(request, timeout=LIMIT).token

    def put(self, token: bytes, names: str) -> bytes:
        return self.rpc.Acquire(wire.AcquireRequest(token=token, writes=self._puts(names)), timeout=LIMIT).token

    def commit(self, token: bytes, names: str = "") -> int:
        request = wire.CommitRequest(token=token, writes=self._puts(names), first_attempt=True)
        return self.rpc.Commit(iter([request]), timeout=LIMIT).version

    def reclaim(self) -> None:
        self._admin.Reclaim(admin_pb2.ReclaimRequest(prefix=self._prefix), timeout=LIMIT)

    def _puts(self, names: str) -> list[wire.TransactionWrite]:
        return [wire.TransactionWrite(key=self._prefix + name.encode(), put=b"new") for name in names]


@pytest.fixture
def calls(database: Process, prefix: str) -> Iterator[Calls]:
    with grpc.insecure_channel(database.address) as channel:
        yield Calls(channel, prefix)


@contextlib.contextmanager
def fails_with(code: grpc.StatusCode) -> Iterator[None]:
    with pytest.raises(grpc.RpcError) as failure:
        yield
    assert failure.value.code() == code, failure.value


def test_locks_under_the_primary_of_a_lost_call_commit_nothing(calls: Calls, client: Client, prefix: str) -> None:
    begun = calls.begin()
    calls.put(begun, "amz")
    try:
        token = calls.put(begun, "mz")
        # The rival gets `z` once the lock of `a` has expired.
        client.transact(lambda txn: None, for_update=[prefix + "z"], timeout=LIMIT)
        calls.commit(token)
    except grpc.RpcError as refusal:
        assert refusal.code() == grpc.StatusCode.INVALID_ARGUMENT, refusal
    assert client.get_many([prefix + name for name in "amz"]) == [None, None, None]


def test_an_old_token_neither_writes_nor_commits(calls: Calls, client: Client, prefix: str) -> None:
    keys = [prefix + name for name in "amz"]
    old = calls.put(calls.begin(), "a")
    new = calls.put(old, "z")
    with fails_with(grpc.StatusCode.INVALID_ARGUMENT):
        calls.commit(old)
    with fails_with(grpc.StatusCode.INVALID_ARGUMENT):
        calls.put(old, "m")
    assert client.get_many(keys) == [None, None, None]
    calls.commit(calls.put(old, "z"))
    assert calls.commit(new) and client.get_many(keys) == [b"new", None, b"new"]
    with pytest.raises(grpc.RpcError):
        calls.commit(old)


def test_a_late_commit_with_another_token_of_a_committed_transaction_has_not_expired(
    calls: Calls, client: Client, prefix: str
) -> None:
    request = wire.BeginRequest(isolation=wire.ISOLATION_READ_COMMITTED, pessimistic=True, timeout_ms=3000)
    first = calls.put(calls.rpc.Begin(request, timeout=LIMIT).token, "a")
    lock = wire.TransactionWrite(key=f"{prefix}b".encode(), check=wire.TransactionWrite.Check())
    calls.commit(calls.rpc.Acquire(wire.AcquireRequest(token=first, writes=[lock]), timeout=LIMIT).token)
    client.put(prefix + "clock", "", ttl=3)
    wait_until("the timeout has passed", lambda: client.get(prefix + "clock") is None)
    client.put(prefix + "clock", "")
    with fails_with(grpc.StatusCode.INVALID_ARGUMENT):
        calls.commit(first)


def test_the_cli_rolls_back_a_collected_transaction_that_sent_no_commit(
    database: Process, calls: Calls, client: Client, prefix: str, tmp_path: Path
) -> None:
    def txn(*arguments: str) -> int:
        command = [program("rangedb-cli"), "--endpoints", database.address, "txn", *arguments]
        environment = {**os.environ, "XDG_STATE_HOME": str(tmp_path)}
        return subprocess.run(command, env=environment, capture_output=True, timeout=LIMIT, check=False).returncode

    assert txn("begin", "--pessimistic") == txn("put", prefix + "a", "new") == 0
    client.put(prefix + "a", "rival", timeout=LIMIT)
    calls.reclaim()
    assert txn("rollback") == 0
    assert not list(tmp_path.rglob("*.json")) and client.get(prefix + "a") == b"rival"


@pytest.mark.parametrize("pessimistic", [False, True])
def test_a_collected_commit_is_unknown(calls: Calls, client: Client, prefix: str, pessimistic: bool) -> None:
    token = calls.put(calls.begin(), "a") if pessimistic else calls.begin(pessimistic=False)
    calls.commit(token, "a")
    client.put(prefix + "a", "newer")
    calls.reclaim()
    with fails_with(grpc.StatusCode.UNKNOWN):
        calls.commit(token, "a")
    with fails_with(grpc.StatusCode.UNKNOWN):
        calls.rpc.Rollback(wire.RollbackRequest(token=token, key=f"{prefix}a".encode()), timeout=LIMIT)
    assert client.get(prefix + "a") == b"newer"


def test_an_old_transaction_that_holds_its_primary_is_rolled_back(calls: Calls, client: Client, prefix: str) -> None:
    token = calls.put(calls.begin(), "az")
    calls.reclaim()
    calls.rpc.Rollback(wire.RollbackRequest(token=token), timeout=LIMIT)
    assert client.get_many([prefix + "a", prefix + "z"]) == [None, None]


def test_the_cli_does_not_run_a_collected_batch_again(
    database: Process, calls: Calls, client: Client, prefix: str
) -> None:
    class RepeatingProxy(LossyGateway):
        has_repeated = False

        def _forward(self, method: str, kind: Any, request: Any, context: grpc.ServicerContext) -> bytes:
            if method == COMMIT and not self.has_repeated:
                self.has_repeated = True
                kind(method)(iter(request), timeout=LIMIT)
                client.put(prefix + "a", "newer")
                calls.reclaim()
            return super()._forward(method, kind, request, context)

    with RepeatingProxy(database.address) as proxy:
        command = [program("rangedb-cli"), "--endpoints", proxy.address, "batch", "put", prefix + "a", "new"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT, check=False)
    assert (client.get(prefix + "a"), done.returncode) == (b"newer", EXIT_OUTCOME_UNKNOWN), done.stderr
