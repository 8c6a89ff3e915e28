"""What both Python programs of the benchmark of clients use. `deploy/bench/programs.py` describes their input."""

import json
import sys
from random import randrange

SETUP = json.loads(sys.stdin.readline())
KEYS: int = SETUP["keys"]
TEXT: str = SETUP["text"]
BALANCE = 1000
SPAN = 100
QUERY = 'SELECT count(*) AS n, sum(balance) AS total FROM "accounts/" WHERE _key >= $1 AND _key < $2'

POSTGRES_GET = "SELECT balance, text FROM accounts WHERE id = $1"
POSTGRES_PUT = (
    "INSERT INTO accounts VALUES ($1, $2, $3) "
    "ON CONFLICT (id) DO UPDATE SET balance = excluded.balance, text = excluded.text"
)
POSTGRES_LOCK = "SELECT id, balance FROM accounts WHERE id IN ($1, $2) ORDER BY id FOR UPDATE"
POSTGRES_MOVE = "UPDATE accounts SET balance = balance + CASE id WHEN $1 THEN -1 ELSE 1 END WHERE id IN ($1, $2)"
POSTGRES_SCAN = "SELECT id, balance, text FROM accounts WHERE id >= $1 ORDER BY id LIMIT 100"
POSTGRES_QUERY = "SELECT count(*), sum(balance) FROM accounts WHERE id >= $1 AND id < $2"


def key(number: int) -> str:
    return f"accounts/{number:010}"


def odd_account() -> int:
    return 2 * randrange(KEYS // 2) + 1


def two_even_accounts() -> tuple[int, int]:
    pairs = KEYS // 2
    first = randrange(pairs)
    return 2 * first, 2 * ((first + randrange(1, pairs)) % pairs)


def document(balance: int, text: str) -> str:
    return f'{{"balance":{balance},"text":"{text}"}}'


def with_change(value: bytes, change: int) -> str:
    account = json.loads(value)
    return document(account["balance"] + change, account["text"])
