"""Gateways that die or hang, and lost responses: every write is applied once, and its outcome is known."""

import signal
import threading

import pytest
from launcher import wait_until
from rangedb import Client, Conflict, OutcomeUnknown, Unavailable
from rangedb.v1.key_value_pb2 import CommitStatusRequest, PutRequest
from rangedb.v1.transactions_pb2 import CommitRequest

FOREVER = 1 << 30


def test_a_write_whose_answer_is_lost_is_applied_once(lossy, client, prefix):
    with Client(lossy.address) as through:
        lossy.responses_lost["Put"] = 2
        # A second application would fail: the key would exist.
        version = through.put(prefix + "a", "1", if_absent=True)
    assert client.get_entry(prefix + "a") == (prefix.encode() + b"a", b"1", version, None)
    contexts = [request.context for request in lossy.requests_of("Put", PutRequest)]
    assert [context.retry for context in contexts] == [False, True, True]
    assert len({context.request_id for context in contexts}) == 1 and len(contexts[0].request_id) == 16
    assert len({context.seen_version for context in contexts}) == 1 and 0 < contexts[0].seen_version < version


def test_an_unknown_outcome_is_resolved_before_the_call_ends(lossy, client, prefix):
    lossy.responses_lost["Put"] = FOREVER
    with Client(lossy.address, timeout=2) as through:
        version = through.put(prefix + "a", "1")
        assert client.get_entry(prefix + "a").version == version
        assert lossy.requests_of("CommitStatus", CommitStatusRequest)
        lossy.responses_lost["CommitStatus"] = FOREVER
        with pytest.raises(OutcomeUnknown) as unknown:
            through.put(prefix + "a", "3")
        assert not unknown.value.retryable
        assert client.commit_status(unknown.value) == client.get_entry(prefix + "a").version
    assert client.get(prefix + "a") == b"3"


def test_an_increment_that_loses_every_answer_counts_once(lossy, client, prefix):
    client.put(prefix, "5")
    with Client(lossy.address, timeout=1) as impatient:
        lossy.responses_lost["Increment"] = FOREVER
        # The status says that it was counted, but has no sum.
        with pytest.raises(OutcomeUnknown) as unknown:
            impatient.increment(prefix, 5)
    assert client.get_entry(prefix)[1:3] == (b"10", client.commit_status(unknown.value))


def test_a_write_that_never_arrived_is_reported_as_not_applied(lossy, client, prefix):
    with Client(lossy.address, timeout=2) as through:
        lossy.requests_lost["Put"] = FOREVER
        with pytest.raises(Unavailable) as failed:
            through.put(prefix + "a", "1")
        assert failed.value.retryable
        lossy.requests_lost["Commit"] = FOREVER
        with pytest.raises(Conflict):
            through.transact(lambda txn: txn.put(prefix + "a", "1"), timeout=1)
    assert client.get(prefix + "a") is None


def test_a_commit_whose_answer_is_lost_is_applied_once(lossy, client, prefix):
    client.put(prefix + "count", "0")

    def count(txn):
        txn.put(prefix + "count", str(int(txn.get(prefix + "count")) + 1))

    with Client(lossy.address, timeout=2) as through:
        lossy.responses_lost["Commit"] = 2
        through.transact(count)
        assert client.get(prefix + "count") == b"1"
        lossy.responses_lost["Commit"] = FOREVER
        through.transact(count)
        assert client.get(prefix + "count") == b"2"
        lossy.responses_lost["CommitStatus"] = FOREVER
        with pytest.raises(OutcomeUnknown) as unknown:
            through.transact(count)
    assert client.commit_status(unknown.value) == client.get_entry(prefix + "count").version
    assert client.get(prefix + "count") == b"3"
    commits = lossy.requests_of("Commit", CommitRequest)
    assert len({commit.SerializeToString(deterministic=True) for commit in commits}) == 3, "one for each transaction"


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_clients_continue_when_a_gateway_is_gone(gateways, client, prefix, end):
    endpoints = ",".join(gateway.address for gateway in gateways)
    client.put(prefix + "count", "0")
    writers, done, failures = 4, [0] * 4, []
    stop = threading.Event()

    def count(txn):
        txn.put(prefix + "count", str(int(txn.get(prefix + "count")) + 1))

    def work(number):
        try:
            with Client(endpoints) as own:
                # Half of the clients begin with each gateway.
                own._gateways._current = number % 2
                while not stop.is_set():
                    own.transact(count, timeout=60)
                    done[number] += 1
                    own.put(f"{prefix}{number}", str(done[number]))
                    assert own.get(f"{prefix}{number}") == str(done[number]).encode()
        except Exception as error:
            failures.append(error)

    def all_have(counts):
        return failures or all(now > before for now, before in zip(done, counts))

    threads = [threading.Thread(target=work, args=(number,)) for number in range(writers)]
    for thread in threads:
        thread.start()
    try:
        wait_until("work with both gateways", lambda: all_have([2] * writers), 60)
        gateways[0].signal(end)
        before = [count + 2 for count in done]
        wait_until("work with one gateway", lambda: all_have(before), 90)
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert failures == []
    assert int(client.get(prefix + "count")) == sum(done)


def test_a_client_without_a_gateway_reports_that_nothing_was_written(gateways, client, prefix):
    with Client(gateways[0].address, timeout=2) as own:
        own.put(prefix + "a", "1")
        gateways[0].kill()
        # Until the client has noticed the end of the connection, it sends a write, whose outcome is then unknown.
        with pytest.raises(Unavailable):
            own.get(prefix + "a")
        with pytest.raises(Unavailable) as failed:
            own.put(prefix + "a", "2")
        assert failed.value.retryable
    assert client.get(prefix + "a") == b"1"
