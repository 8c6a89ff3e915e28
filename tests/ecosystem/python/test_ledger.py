"""client/python/examples/ledger.py moves money once, and its consumer gets every transfer once and in order."""

import runpy
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import accumulate
from pathlib import Path
from types import SimpleNamespace

import pytest
from launcher import ENVIRONMENT, program

EXAMPLE = Path(__file__).resolve().parents[3] / "client/python/examples/ledger.py"
ledger = SimpleNamespace(**runpy.run_path(str(EXAMPLE)))
NAMES = ["ann", "bob", "cy"]
LIMIT = 60


@pytest.fixture
def tenant(prefix):
    return prefix


@pytest.fixture
def post(client, tenant):
    return lambda *transfer: ledger.post(client, ledger.Transfer(tenant, *transfer))


def test_the_ledger_has_at_most_300_lines():
    assert len(EXAMPLE.read_text(encoding="utf-8").splitlines()) <= 300


def test_a_transfer_counts_once_and_never_overdraws(client, tenant, post):
    version = post("deposit", "world", "ann", 55)
    assert post("deposit", "world", "ann", 55) == version
    assert client.get_entry(ledger.key_of(ledger.ACCOUNTS, tenant, "ann")).version == version
    for refused in [("deposit", "world", "ann", 56), ("a", "ann", "ann", 1), ("b", "ann", "bob", -1)]:
        with pytest.raises(ledger.Refused):
            post(*refused)
    with ThreadPoolExecutor(8) as pool:
        payments = [pool.submit(post, f"pay-{number}", "ann", "bob", 10) for number in range(8)]
    assert sum(isinstance(it.exception(), ledger.Refused) for it in payments) == 3
    assert ledger.balances(client, tenant) == {"ann": 5, "bob": 50, "world": -55}


def test_the_consumer_gets_every_transfer_once_and_in_order(client, database, tenant, post, tmp_path, monkeypatch):
    def pay(phase):
        def one(number):
            return post(f"{phase}-{number}", NAMES[number % 3], NAMES[(number + 1) % 3], number + 1)

        with ThreadPoolExecutor(4) as pool:
            return max(pool.map(one, range(12)))

    def consume(until):
        with closing(ledger.Statements(tmp_path / "statements")) as statements:
            statements.consume(client, until)
            return {name: statements.lines(tenant, name) for name in NAMES}

    def crash(_statements, _position):
        raise InterruptedError

    consume(max(post(f"deposit-{name}", "world", name, 1_000) for name in NAMES))
    version = pay("watched")
    with monkeypatch.context() as patched, pytest.raises(InterruptedError):
        patched.setattr(ledger.Statements, "_commit", crash)
        consume(version)
    consume(version)
    pay("without-history")
    reclaim = [program("rangedb-cli"), "admin", "reclaim", ledger.TRANSFERS, "--yes", "--timeout", f"{LIMIT}s"]
    subprocess.run([*reclaim, "--endpoints", database.address], env=ENVIRONMENT, check=True)

    for name, lines in consume(pay("last")).items():
        ids, amounts, balances = zip(*lines)
        assert len(set(ids)) == len(ids) == 1 + 3 * 8
        assert list(accumulate(amounts)) == list(balances)
        assert balances[-1] == ledger.balances(client, tenant)[name]


def test_the_commands_of_the_ledger(database, tenant, tmp_path):
    def run(*arguments):
        command = [sys.executable, EXAMPLE, "--endpoints", database.address, *arguments]
        return subprocess.run(
            command, env=ENVIRONMENT, check=True, capture_output=True, text=True, timeout=LIMIT
        ).stdout

    file = tmp_path / "statements.db"
    run("transfer", tenant, "deposit-1", "world", "ann", "100")
    version = run("transfer", tenant, "rent-1", "ann", "bob", "30").strip()
    assert run("balances", tenant) == "ann 70\nbob 30\nworld -100\n"
    run("consume", file, "--until", version)
    assert run("statement", file, tenant, "ann") == "deposit-1 100 100\nrent-1 -30 70\n"
