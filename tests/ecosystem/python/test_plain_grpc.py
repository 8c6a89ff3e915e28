"""A client that has only generated stubs, and follows docs/develop/grpc.md."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
from launcher import wait_until
from rangedb.status_pb2 import Status
from rangedb.v1 import errors_pb2 as errors
from rangedb.v1 import key_value_pb2 as key_value
from rangedb.v1 import transactions_pb2 as wire
from rangedb.v1.key_value_pb2_grpc import KeyValueStub
from rangedb.v1.transactions_pb2_grpc import TransactionsStub

WRITERS = 4
WORK_SECONDS = 0.3
# The seventh attempt has a reservation. The others are for a busy machine, on which one may expire.
ATTEMPTS_MAX = 20
TIMEOUT = 60


def detail_of(error):
    detail = errors.ErrorDetail()
    for packed in Status.FromString(dict(error.trailing_metadata()).get("grpc-status-details-bin", b"")).details:
        packed.Unpack(detail)
    return detail


def transact(channel, run):
    """Returns the version of the commit. `run` takes the token, and returns the request of the Commit."""
    transactions, retry_token = TransactionsStub(channel), b""
    for attempt in range(ATTEMPTS_MAX):
        begun = transactions.Begin(wire.BeginRequest(retry_token=retry_token), timeout=TIMEOUT)
        request = run(begun.token)
        try:
            return transactions.Commit(iter([request]), timeout=TIMEOUT).version
        except grpc.RpcError as error:
            # No message is lost here, so every outcome is known.
            if (detail := detail_of(error)).retry != errors.RETRY_ADVICE_SAFE:
                raise
            retry_token = detail.retry_token or retry_token
            if "rangedb-queued" not in dict(error.trailing_metadata()):
                time.sleep(min(0.002 * 2**attempt, 0.2) * random.uniform(0.5, 1))
    raise AssertionError(f"no commit in {ATTEMPTS_MAX} attempts")


def test_a_slow_transaction_commits_beside_four_writers_of_its_keys(database, client, prefix):
    keys, done = [f"{prefix}{name}".encode() for name in "ab"], threading.Event()
    increments = [0] * WRITERS

    def write(writer):
        while not done.is_set():
            client.increment(keys[writer % len(keys)], timeout=TIMEOUT)
            increments[writer] += 1

    def add_a_million(token):
        context = key_value.RequestContext(transaction=token)
        read = [stub.Get(key_value.GetRequest(key=key, context=context), timeout=TIMEOUT).value for key in keys]
        time.sleep(WORK_SECONDS)
        writes = [
            wire.TransactionWrite(key=key, put=b"%d" % (int(old) + 10**6)) for key, old in zip(keys, read, strict=True)
        ]
        return wire.CommitRequest(token=token, writes=writes, reads=wire.TransactionReads(keys=keys))

    with grpc.insecure_channel(database.address) as channel, ThreadPoolExecutor(WRITERS) as pool:
        stub, writers = KeyValueStub(channel), [pool.submit(write, it) for it in range(WRITERS)]
        try:
            wait_until("all writers write", lambda: all(increments), TIMEOUT)
            transact(channel, add_a_million)
        finally:
            done.set()
    for writer in writers:
        writer.result()
    assert sum(int(client.get(key)) for key in keys) == sum(increments) + len(keys) * 10**6
