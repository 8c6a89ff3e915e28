"""The code of docs/develop/recipes.md does what the page says."""

import json
import os
import re
import sqlite3
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest
import recipes
from launcher import ENVIRONMENT, Launcher, program, wait_until
from rangedb import ConditionFailed, InvalidArgument, Unavailable

SPEED = os.environ.get("RANGEDB_TEST_SPEED") == "1"


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    """Not the shared database, because the recipes have fixed keys, and a test kills the server."""
    launcher = Launcher(tmp_path_factory.mktemp("recipes"))
    with launcher.killed_on_failure():
        dev = launcher.start_dev()
        dev.wait_for_ready_line()
    yield dev
    launcher.kill()
    launcher.check_no_panic()


@pytest.fixture
def page(client):
    return recipes.load(client)


@pytest.fixture
def start(database, tmp_path):
    """Starts recipes.py with the given arguments."""
    launcher = Launcher(tmp_path, {"RANGEDB_TEST_MANUAL": str(recipes.MANUAL)})
    command = [sys.executable, recipes.__file__, database.address]
    yield lambda *arguments: launcher.launch(f"recipe-{len(launcher.processes)}", *command, *arguments)
    launcher.kill()


def wait_for_output(process, text, times=1):
    wait_until(f"'{text}' is printed", lambda: process.check_alive() and process.log.read_text().count(text) >= times)


def stored(client, prefix):
    return {entry.key.decode().removeprefix(prefix): entry.value.decode() for entry in client.range(prefix=prefix)}


def race(call, count, refusal=()):
    """Runs `call(0)` to `call(count - 1)` at once, and returns the numbers that did not raise `refusal`."""

    def succeeds(number):
        try:
            call(number)
        except refusal:
            return False
        return True

    with ThreadPoolExecutor(count) as pool:
        return [number for number, succeeded in enumerate(pool.map(succeeds, range(count))) if succeeded]


def test_readings_sort_by_time_within_their_sensor(page):
    for sensor, unix_ms in [(1, 10), (1, 1_800_000_000_000), (1, 9), (1, 2), (12, 11)]:
        page.db.transact(partial(page.add_reading, sensor_id=sensor, unix_ms=unix_ms, value=str(unix_ms)))
    assert page.latest_readings(1, 3) == [b"1800000000000", b"10", b"9"]


def test_removing_a_tenant_keeps_those_with_similar_names(page, client):
    others = {"acme/eu", "acme%2Feu", "acme2"}
    client.batch({page.tenant_prefix(name) + "name": name for name in {"acme", *others}})
    page.remove_tenant("acme")
    assert set(stored(client, "tenants/").values()) == others


def test_the_pages_of_keys_stay_within_their_tenant(page, client):
    client.batch({f"tenants/{name}/orders/{n}": str(n) for name in "abc" for n in range(3)})
    first, after = page.orders_page("b", 2)
    assert (first, page.orders_page("b", 5, after)) == ([b"0", b"1"], ([b"2"], None))
    assert page.orders_page("b", 5, "tenants/c/") == ([], None)
    client.delete_range(prefix="tenants/")


def test_sorted_pages_change_their_size_and_show_new_rows(page, client):
    client.batch({f"tenants/d/orders/{n}": json.dumps({"total": n}) for n in (1, 3, 4)})
    _, cursor = page.largest_orders("d", 1)
    client.put("tenants/d/orders/2", '{"total": 2}')
    assert [row["total"] for row in page.largest_orders("d", 2, cursor)[0]] == [3, 2]
    with pytest.raises(InvalidArgument, match="another query"):
        page.largest_orders("e", 1, cursor)
    client.delete_range(prefix="tenants/")


def test_an_address_has_one_owner_and_is_free_after_a_change(page, client):
    def set_email(user, email):
        client.transact(lambda txn: page.set_email(txn, user, email))

    [winner] = map(str, race(lambda user: set_email(str(user), ["a@x", "A@x"][user % 2]), 8, ValueError))
    set_email(winner, "a@x")
    assert stored(client, "emails/") == {"a@x": winner}
    set_email(winner, "b@x")
    client.put("users/ann", '{"age": 30}')
    set_email("ann", "a@x")
    assert stored(client, "emails/") == {"a@x": "ann", "b@x": winner}
    users = {user: json.loads(value) for user, value in stored(client, "users/").items()}
    assert users == {"ann": {"age": 30, "email": "a@x"}, winner: {"email": "b@x"}}


def test_one_of_the_editors_of_a_version_saves(page, client):
    [author] = race(lambda editor: page.save_page("faq", f"new {editor}", None), 4, ConditionFailed)
    read = client.get_entry("pages/faq")
    assert read.value.decode() == f"new {author}"
    [winner] = race(lambda editor: page.save_page("faq", f"edit {editor}", read.version), 4, ConditionFailed)
    assert stored(client, "pages/") == {"faq": f"edit {winner}"}


def test_the_mirror_continues_at_its_checkpoint_or_reads_again(client, database, start, tmp_path):
    def copied():
        mirror.check_alive()
        return {key.decode(): value.decode() for key, value in copy.execute("SELECT * FROM entries").fetchall()}

    def wait_for(rows):
        wait_until(f"the copy is {rows}", lambda: copied() == rows, retried=sqlite3.OperationalError)

    client.batch({"stock/a": "1", "stock/b": "1", "stock/z": "1", "stocks": "1"})
    mirror = start("mirror", "stock/", tmp_path / "copy")
    with closing(sqlite3.connect(tmp_path / "copy", isolation_level=None)) as copy:
        wait_for({"stock/a": "1", "stock/b": "1", "stock/z": "1"})
        mirror.kill()
        # This row stays until the mirror reads all keys again.
        copy.execute("INSERT INTO entries VALUES (?, ?)", (b"marker", b""))
        client.put("stock/expiring", "1", ttl=0.1)
        client.batch({"stock/a": "2", "stock/b": None, "stock/c": "1"})
        client.delete_range("stock/x", "stop")
        mirror.start()
        wait_for({"marker": "", "stock/a": "2", "stock/c": "1"})
        mirror.kill()
        client.delete("stock/a")
        reclaim = [program("rangedb-cli"), "admin", "reclaim", "stock/", "--yes", "--timeout", "60s"]
        subprocess.run([*reclaim, "--endpoints", database.address], env=ENVIRONMENT, check=True)
        mirror.start()
        wait_for({"stock/c": "1"})


def test_the_mirror_commits_only_whole_transactions(page, client):
    before = client.range(prefix="pair/").version
    written = client.batch({"pair/a": "1", "pair/b": "1"})

    class Copy(sqlite3.Connection):
        def commit(self):
            """Ends `follow` at its first commit with a row."""
            if self.execute("SELECT * FROM entries").fetchall():
                raise InterruptedError

    with closing(Copy(":memory:")) as copy:
        copy.executescript("CREATE TABLE entries (key, value); CREATE TABLE checkpoint AS SELECT 0 AS version")
        with pytest.raises(InterruptedError):
            page.follow(copy, "pair/", before)
        rows, checkpoint = copy.execute("SELECT count(*), version FROM entries, checkpoint").fetchone()
    assert rows == 2 and checkpoint >= written


def test_the_outbox_sends_a_message_again_after_a_failure(page, client, start):
    client.transact(lambda txn: page.place_order(txn, 7, "tea"))
    [message] = client.range(prefix="queues/outbox/")
    assert message.version == client.get_entry("orders/7").version
    wait_for_output(start("relay"), "sent placed-7 tea")
    wait_until("the outbox is empty", lambda: not client.count(prefix="queues/outbox/"))


def test_a_spread_sum_counts_every_sale(page, client):
    race(lambda _: client.transact(lambda txn: page.count_sale(txn, 1)), 24)
    assert page.total_sales(1) == 24 and client.count(prefix="sales/1/") > 1


def test_transfers_wait_for_each_other_and_never_overdraw(page, client, monkeypatch):
    runs, transact = [], client.transact

    def count_runs(function, **options):
        return transact(lambda txn: (runs.append(txn), function(txn)), **options)

    monkeypatch.setattr(client, "transact", count_runs)
    accounts = ["accounts/a", "accounts/b"]
    client.put(accounts[0], "55")
    assert len(race(lambda _: page.transfer(*accounts, 10), 8, ValueError)) == 5
    assert len(runs) == 8, "a transfer has lost a conflict"
    race(lambda number: page.transfer(accounts[number % 2], accounts[1 - number % 2], 1), 8)
    page.transfer(accounts[0], accounts[0], 5)
    assert stored(client, "accounts/") == {"a": "5", "b": "50"}


def add_jobs(page, queue, jobs):
    page.db.transact(lambda txn: [page.enqueue(txn, queue, str(job)) for job in range(jobs)])


def check_each_finishes_once(client, queue, jobs):
    wait_until("the queue is empty", lambda: not client.count(prefix=f"queues/{queue}/"), retried=Unavailable)
    assert stored(client, f"finished/{queue}/") == {str(job): "1" for job in range(jobs)}


def test_a_delayed_job_is_not_claimed_early(page, client):
    client.transact(lambda txn: page.enqueue(txn, "later", "job", delay=3600))
    assert client.transact(lambda txn: page.claim(txn, "later", 60)) is None
    assert client.count(prefix="queues/later/") == 1


def test_sixteen_workers_run_each_job_once_and_faster_than_one(page, client, start):
    jobs = 200 if SPEED else 24

    def seconds_with(count):
        queue = f"workers-{count}"
        workers = start("workers", queue, count, 3600)
        wait_for_output(workers, "ready")
        began = time.monotonic()
        add_jobs(page, queue, jobs)
        check_each_finishes_once(client, queue, jobs)
        seconds = time.monotonic() - began
        workers.kill()
        assert sorted(map(int, re.findall(r"began (\d+)", workers.log.read_text()))) == list(range(jobs))
        return seconds

    one, sixteen = seconds_with(1), seconds_with(16)
    print(f"{jobs} jobs of {recipes.JOB_SECONDS} s: one worker takes {one:.2f} s, sixteen take {sixteen:.2f} s")
    if SPEED:
        assert one >= 3 * sixteen


def test_a_worker_that_has_lost_its_job_writes_no_result(page, client, start, tmp_path):
    add_jobs(page, "late", 1)
    late = start("workers", "late", 1, 0.1, tmp_path / "gate")
    wait_for_output(late, "began")
    start("workers", "late", 1, 60)
    check_each_finishes_once(client, "late", 1)
    (tmp_path / "gate").touch()
    wait_for_output(late, "ConditionFailed")
    check_each_finishes_once(client, "late", 1)


def test_each_job_finishes_once_although_workers_and_the_server_are_killed(page, client, database, start, tmp_path):
    jobs, timeout = 100, 3
    add_jobs(page, "kills", jobs)
    # Four of the sixteen workers die within a job for certain, and four at any step.
    stuck = start("workers", "kills", 4, timeout, tmp_path / "never")
    wait_for_output(stuck, "began", 4)
    victims = start("workers", "kills", 4, timeout, tmp_path / "gate")
    survivors = start("workers", "kills", 8, timeout, tmp_path / "gate")
    wait_for_output(victims, "began", 4)
    wait_for_output(survivors, "began", 8)
    (tmp_path / "gate").touch()
    wait_for_output(survivors, "began", 24)
    for process in (stuck, victims, database):
        process.kill()
    database.start()
    victims.start()
    check_each_finishes_once(client, "kills", jobs)
    survivors.check_alive()
