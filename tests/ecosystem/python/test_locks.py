"""Locks and elections with paused holders, lost responses and contention. The scenarios cover their operations."""

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
from launcher import wait_until
from rangedb import Client, LockLost, Unavailable
from rangedb.v1.key_value_pb2 import PutRequest

LIMIT = 60
FOREVER = 1 << 30


def test_a_holder_that_is_paused_beyond_its_time_cannot_write(database, client, prefix):
    with ExitStack() as stack:
        holders = {}
        for kind in ("Client", "AsyncClient"):
            name = prefix + kind
            command = [sys.executable, Path(__file__).with_name("holder.py"), kind, database.address, name, name]
            holders[name] = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            stack.callback(holders[name].kill)
        for name, holder in holders.items():
            assert os.WIFSTOPPED(os.waitpid(holder.pid, os.WUNTRACED)[1])
            with client.lock(name, timeout=LIMIT) as lock:
                # The key is still unwritten, so only the guard can refuse the commit.
                holder.send_signal(signal.SIGCONT)
                token, *outcomes = holder.communicate(timeout=LIMIT)[0].split()
                assert (outcomes, holder.returncode) == (["refused", "refused", "lost"], 0)
                assert client.get(name) is None
                assert int(token) < lock.token < lock.put(name, "next holder"), "the late release removed nothing"


def test_contending_holders_exclude_each_other(client, prefix):
    holders, rounds, tokens = 4, 5, []

    def work(_):
        for _ in range(rounds):
            # A waiter that missed the release would wait for the expiry, and run into its timeout.
            with client.lock(prefix, ttl=600, timeout=LIMIT) as lock:
                tokens.append(lock.token)
                client.put(prefix, str(int(client.get(prefix) or 0) + 1))

    with ThreadPoolExecutor(holders) as threads:
        list(threads.map(work, range(holders)))
    assert int(client.get(prefix)) == holders * rounds
    assert tokens == sorted(set(tokens))


def test_lost_answers_do_not_cost_the_lock(lossy, client, prefix):
    def is_renewed_again():
        return len({request.condition.version_is for request in lossy.requests_of("Put", PutRequest)}) > 1

    # A slow machine loses a short lock rightly.
    for ttl in (3, 6, 12, 24):
        lossy.requests.clear()
        lossy.responses_lost.update(Conditional=1, Put=1)
        with suppress(LockLost), Client(lossy.address) as through, through.try_lock(prefix, ttl=ttl) as lock:
            leader = client.elect(prefix).leader()
            wait_until("a renewal after the lost answer", lambda: is_renewed_again() or not lock.held, LIMIT)
            lock.put(prefix, "v")
            assert leader.token == lock.token
            lossy.responses_lost["Conditional"] = 1
            break
    assert [entry.key for entry in client.range(prefix=prefix)] == [prefix.encode()]


def test_a_lock_that_cannot_be_renewed_is_reported_as_lost(lossy, client, prefix):
    lossy.requests_lost["Put"] = FOREVER
    with pytest.raises(LockLost) as lost, Client(lossy.address) as through, through.lock(prefix, ttl=1) as lock:
        assert lock.wait_lost(LIMIT) and not lock.held
        lock.put(prefix, "v")
    assert (lost.value.name, lost.value.retryable) == (prefix.encode(), False)
    assert client.get(prefix) is None


def test_a_failed_release_does_not_hide_the_exception_of_the_block(lossy, prefix):
    with Client(lossy.address, timeout=0.3) as through:
        with pytest.raises(KeyError), through.lock(prefix, timeout=LIMIT) as lock:
            lossy.requests_lost["Conditional"] = FOREVER
            raise KeyError
        with pytest.raises(Unavailable):
            lock.release()


def test_leaders_are_observed_although_a_read_fails(client, prefix, monkeypatch):
    def fail_once(timeout):
        monkeypatch.undo()
        raise Unavailable("an outage")

    election = client.elect(prefix)
    with closing(election.observe()) as leaders:
        assert next(leaders) is None
        monkeypatch.setattr(election._election, "leader", fail_once)
        with election.campaign("ann") as ann:
            assert next(leaders) == (b"ann", ann.token)
            assert not ann.wait_lost(0)
        assert next(leaders) is None and ann.wait_lost(0)
