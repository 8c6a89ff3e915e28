"""The ordered log of docs/develop/recipes.md, and the versions of transactions.

The manual of the previous release lacks this recipe, and `test_recipes.py` also runs with that manual.
"""

import asyncio
import re
import subprocess
import uuid

import pytest
import recipes
from launcher import ENVIRONMENT, program
from rangedb import AsyncClient


@pytest.fixture
def page(client):
    return recipes.load(client)


def consume(page, log, stop):
    """Returns what the consumer handles before it crashes at the event `stop`."""
    handled = []

    def handle(version, event):
        if event == stop:
            raise InterruptedError
        handled.append((version, event))

    with pytest.raises(InterruptedError):
        page.consume(log, "mail", handle)
    return handled


def test_the_log_is_in_the_order_of_the_commits_across_a_restart(page, client, database):
    [command] = re.findall(r"^rangedb-cli (admin keyspaces set logs/ .*)", recipes.PAGE.read_text("utf-8"), re.M)
    arguments = [program("rangedb-cli"), *command.split(), "--endpoints", database.address]
    subprocess.run(arguments, env=ENVIRONMENT, check=True)
    log = uuid.uuid4().hex
    page.subscribe(log, "mail")
    # The transactions commit in the reverse order of their starts.
    begun = [(number, client.begin()) for number in range(6)]
    for number, txn in begun:
        page.append(txn, log, number)
    committed = [(client.commit(txn), number) for number, txn in reversed(begun)]
    client.transact(lambda txn: page.append(txn, log, "end"))
    assert consume(page, log, stop=2) + consume(page, log, stop="end") == committed


def test_a_reader_of_numbered_keys_misses_a_late_commit(client, prefix):
    slow, fast = (f"{prefix}events/{client.increment(prefix + 'next'):015}" for _ in range(2))
    client.put(fast, "")
    [last] = client.range(prefix=prefix + "events/")
    client.put(slow, "")
    assert not list(client.range(prefix=prefix + "events/", after=last.key))


@pytest.mark.parametrize("pessimistic", [False, True])
def test_transact_versioned_returns_the_version_of_its_commit(client, prefix, pessimistic):
    result, version = client.transact_versioned(lambda txn: txn.put(prefix, "1") or "done", pessimistic=pessimistic)
    assert (result, version) == ("done", client.get_entry(prefix).version)
    value, read_at = client.transact_versioned(lambda txn: txn.get(prefix))
    assert value == b"1" and read_at >= version


def test_transact_versioned_with_asyncio(database, prefix):
    async def write(txn):
        txn.put(prefix, "1")
        return "done"

    async def check():
        async with AsyncClient(database.address) as client:
            assert await client.transact_versioned(write) == ("done", (await client.get_entry(prefix)).version)

    asyncio.run(check())
