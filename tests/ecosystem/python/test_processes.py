"""Forks and green threads. Each test runs a program of its own, because it changes the state of gRPC or of Python."""

import os
import subprocess
import sys
import textwrap

import pytest

PRELUDE = """
import asyncio, os, signal, sys, threading, traceback
import grpc
from rangedb import AsyncClient, Client, LockLost, LockTimeout, RangeDBError
P = sys.argv[1]

def in_child(work):
    if (child := os.fork()) == 0:
        signal.alarm(50)
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0

def refused(call, *words):
    try:
        call()
    except RangeDBError as error:
        assert all(word in str(error) for word in words), error
    else:
        raise AssertionError("it was not refused")

def use(db):
    with db.watch(P + "own") as changes:
        db.put(P + "own", "v")
        assert next(changes).value == b"v"
"""


@pytest.fixture
def run(database, prefix):
    def run(program, first="", **variables):
        command = [sys.executable, "-c", first + PRELUDE + textwrap.dedent(program), prefix]
        environment = {**os.environ, "RANGEDB_ENDPOINTS": database.address, **variables}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, done.stderr

    return run


def test_clients_that_were_not_used_work_after_a_fork(run):
    run("""
        db, other = Client(), AsyncClient()
        election = db.elect(P)
        def work():
            use(db)
            election.campaign("child").resign()
            assert asyncio.run(other.get(P + "own")) == b"v"
        in_child(work)
        in_child(work)
        use(db)
    """)


def test_a_client_that_was_used_connects_anew_after_a_fork(run):
    run("""
        db = Client()
        db.put(P, "parent")
        def work():
            assert db.get(P, max_age=60) == b"parent"
            use(db)
            db.close()
        in_child(work)
        use(db)
    """)


def test_watches_and_locks_stay_with_the_parent(run):
    run("""
        db = Client()
        changes, lock = db.watch(P + "watched"), db.lock(P)
        def work():
            refused(lambda: next(changes), "forked", "again")
            changes.close()
            assert not lock.held
            refused(lambda: lock.put(P, "child"), "lock")
            lock.release()
            assert db.try_lock(P) is None
        in_child(work)
        lock.put(P + "watched", "parent")
        assert next(changes).value == b"parent"
    """)


def test_forks_that_grpc_does_not_survive_are_named(run):
    run("""
        db = AsyncClient()
        asyncio.new_event_loop().run_until_complete(db.get(P))
        in_child(lambda: refused(lambda: asyncio.run(db.get(P)), "after the fork", "spawn"))
        in_child(lambda: refused(lambda: asyncio.run(AsyncClient().get(P)), "after the fork", "spawn"))
        os._exit(0)
    """)
    program = """
        db = Client()
        db.get(P)
        in_child(lambda: refused(lambda: Client().get(P), "GRPC_ENABLE_FORK_SUPPORT"))
    """
    run(program, GRPC_ENABLE_FORK_SUPPORT="0")


GEVENT = "from gevent import monkey; monkey.patch_all()"
INIT_GEVENT = "from grpc.experimental.gevent import init_gevent; init_gevent()"
CONTENDED_LOCK = """
        held = db.lock(P, ttl=600)
        refused(lambda: db.lock(P, timeout=0.3), "lock")
        threading.Timer(0.3, held.release).start()
        db.lock(P).release()
"""


def test_watches_and_locks_work_after_init_gevent(run):
    program = f"""
        db = Client()
        with db.watch(P) as changes:
            threading.Timer(0.05, db.put, (P, "later")).start()
            assert next(changes).value == b"later"
        {CONTENDED_LOCK}
    """
    run(program, first=f"{GEVENT}; {INIT_GEVENT}")


@pytest.mark.parametrize(
    ("first", "remedy"), [(GEVENT, "init_gevent"), ("import eventlet; eventlet.monkey_patch()", "gevent or threads")]
)
def test_streams_that_would_stop_all_green_threads_are_refused(run, first, remedy):
    program = f"""
        db = Client()
        for call in (lambda: db.watch(P), lambda: list(db.range()), lambda: db.query('SELECT _key FROM "a"')):
            refused(call, "{remedy}")
        {CONTENDED_LOCK}
    """
    run(program, first=first)


def test_a_worker_with_gevent_uses_a_preloaded_client_and_exits(run):
    program = f"""
        db = Client()
        db.get(P)
        if (child := os.fork()) == 0:
            signal.alarm(50)
            {INIT_GEVENT}
            use(db)
            sys.exit()
        assert os.waitpid(child, 0)[1] == 0
    """
    run(program, first=GEVENT)


def test_a_fork_of_a_client_under_init_gevent_is_named(run):
    program = """
        import io, logging
        logging.basicConfig(stream=(log := io.StringIO()))
        db = Client()
        db.get(P)
        def work():
            db.get(P)
            assert "only after the fork" in log.getvalue()
        in_child(work)
    """
    run(program, first=f"{GEVENT}; {INIT_GEVENT}")
