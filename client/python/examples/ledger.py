"""A ledger for many tenants, and a consumer that turns its changes into statements.

    python ledger.py transfer acme deposit-1 world ann 100   # prints the version of the transfer
    python ledger.py transfer acme rent-1 ann bob 30
    python ledger.py balances acme
    python ledger.py consume statements.db                   # until it is stopped, or --until VERSION
    python ledger.py statement statements.db acme ann

The default address is RANGEDB_ENDPOINTS, or 127.0.0.1:8081 if that is not set. The keys are:

    ledger/accounts/TENANT/NAME    the balance, in cents
    ledger/transfers/TENANT/ID     the transfer and the balances after it, as JSON; written once

Money enters and leaves through the account `world`, so the balances of a tenant always add up to zero.

The consumer may be away for as long as the transfers keep their history. Later it has to read all of them again:

    rangedb-cli admin keyspaces set ledger/transfers/ --history 24h
"""

import argparse
import json
import sqlite3
import sys
from contextlib import closing
from dataclasses import asdict, dataclass
from urllib.parse import quote, unquote

from rangedb import Client, Transaction, VersionTooOld

ACCOUNTS = "ledger/accounts/"
TRANSFERS = "ledger/transfers/"
# The only account whose balance may be negative.
WORLD = "world"
# Amounts and balances stay within the integers of SQLite.
CENTS_MAX = 10**18

SCHEMA = """
CREATE TABLE IF NOT EXISTS lines (tenant, account, version, transfer_id, amount, balance);
CREATE INDEX IF NOT EXISTS lines_of_account ON lines (tenant, account, version);
CREATE TABLE IF NOT EXISTS position AS SELECT 0 AS version;
"""


class Refused(Exception):
    """The transfer breaks a rule of the ledger. Nothing was written."""


@dataclass(frozen=True)
class Transfer:
    tenant: str
    # The caller chooses it, and uses it again when it repeats the transfer.
    id: str
    source: str
    target: str
    amount: int


def key_of(prefix: str, tenant: str, name: str = "") -> str:
    """Names are escaped, or the tenant `acme/eu` would lie inside `acme`."""
    return f"{prefix}{quote(tenant, safe='')}/{quote(name, safe='')}"


def post(db: Client, transfer: Transfer) -> int:
    """Moves money once, and returns the version of the transfer. After any error it is safe to call this again."""
    if transfer.amount <= 0 or transfer.source == transfer.target:
        raise Refused("a transfer needs a positive amount and two different accounts")
    key = key_of(TRANSFERS, transfer.tenant, transfer.id)
    source, target = (key_of(ACCOUNTS, transfer.tenant, name) for name in (transfer.source, transfer.target))

    def write(txn: Transaction) -> bool:
        earlier, source_stored, target_stored = txn.get_many([key, source, target])
        if earlier is not None:
            if json.loads(earlier)["transfer"] != asdict(transfer):
                raise Refused(f"{transfer.id} is the id of another transfer")
            return False
        source_balance = int(source_stored or 0) - transfer.amount
        target_balance = int(target_stored or 0) + transfer.amount
        if source_balance < 0 and transfer.source != WORLD:
            raise Refused(f"{transfer.source} has too little")
        if max(-source_balance, target_balance) > CENTS_MAX:
            raise Refused(f"a balance would exceed {CENTS_MAX}")
        txn.put(source, str(source_balance))
        txn.put(target, str(target_balance))
        txn.put(key, json.dumps({"transfer": asdict(transfer), "balances": [source_balance, target_balance]}))
        return True

    is_new, version = db.transact_versioned(write)
    if is_new:
        return version
    posted = db.get_entry(key)
    assert posted is not None, "transfers are never deleted"
    return posted.version


def balances(db: Client, tenant: str) -> dict[str, int]:
    """A range is read at one version, so the result shows no transfer in part."""
    prefix = key_of(ACCOUNTS, tenant)
    return {unquote(entry.key.decode().removeprefix(prefix)): int(entry.value) for entry in db.range(prefix=prefix)}


class Statements:
    """The lines of all accounts in SQLite, in the order of the commits.

    The position is the version up to which all transfers have their lines. It is committed together with them, so every
    transfer counts once, wherever the consumer is stopped. Run one consumer for each file.
    """

    def __init__(self, path: str) -> None:
        self._file = sqlite3.connect(path)
        self._file.executescript(SCHEMA)

    def close(self) -> None:
        self._file.close()

    @property
    def position(self) -> int:
        return int(self._file.execute("SELECT version FROM position").fetchone()[0])

    def lines(self, tenant: str, account: str) -> list[tuple[str, int, int]]:
        """The id of each transfer, its amount, and the balance after it."""
        sql = "SELECT transfer_id, amount, balance FROM lines WHERE tenant = ? AND account = ? ORDER BY version"
        return self._file.execute(sql, (tenant, account)).fetchall()

    def consume(self, db: Client, until: int | None = None) -> None:
        """Adds the lines of new transfers: for ever, or until the position has reached the version `until`."""
        if not self.position:
            self._read_all(db)
        while True:
            try:
                return self._follow(db, until)
            except VersionTooOld:
                self._file.rollback()
                self._read_all(db)

    def _follow(self, db: Client, until: int | None) -> None:
        position = self.position
        with db.watch(TRANSFERS, after_version=position, kinds=["put"]) as changes:
            while until is None or position < until:
                change = changes.poll(1)
                if change and change.value:
                    self._add(change.version, change.value)
                # The watch's version also advances while nothing changes, but never among the changes of one version.
                if changes.version > position and (not change or change.version <= changes.version):
                    position = changes.version
                    self._commit(position)

    def _read_all(self, db: Client) -> None:
        """Finds the missing transfers without a history. A transfer is written once, so it has its commit's version."""
        position, entries = self.position, db.range(prefix=TRANSFERS)
        for entry in entries:
            if entry.version > position:
                self._add(entry.version, entry.value)
        self._commit(entries.version)

    def _add(self, version: int, value: bytes) -> None:
        record = json.loads(value)
        transfer, (source_balance, target_balance) = Transfer(**record["transfer"]), record["balances"]
        lines = [
            (transfer.tenant, transfer.source, version, transfer.id, -transfer.amount, source_balance),
            (transfer.tenant, transfer.target, version, transfer.id, transfer.amount, target_balance),
        ]
        self._file.executemany("INSERT INTO lines VALUES (?, ?, ?, ?, ?, ?)", lines)

    def _commit(self, position: int) -> None:
        self._file.execute("UPDATE position SET version = ?", (position,))
        self._file.commit()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Keep a ledger, and make statements from its changes.")
    parser.add_argument("--endpoints", metavar="HOST:PORT,…", help="gateway addresses")
    commands = parser.add_subparsers(dest="command", required=True)

    def command(name: str, purpose: str, *arguments: str) -> argparse.ArgumentParser:
        added = commands.add_parser(name, help=purpose)
        for argument in arguments:
            added.add_argument(argument)
        return added

    command("transfer", "move money once", "tenant", "id", "source", "target").add_argument("amount", type=int)
    command("balances", "show the accounts of a tenant", "tenant")
    command("consume", "add new transfers to the statements", "file").add_argument("--until", type=int)
    command("statement", "show the lines of an account", "file", "tenant", "account")
    return parser.parse_args()


def main() -> None:
    options = parse_arguments()
    with Client(options.endpoints) as db:
        match options.command:
            case "transfer":
                print(post(db, Transfer(options.tenant, options.id, options.source, options.target, options.amount)))
            case "balances":
                for account, balance in balances(db, options.tenant).items():
                    print(account, balance)
            case "consume":
                with closing(Statements(options.file)) as statements:
                    statements.consume(db, options.until)
            case "statement":
                with closing(Statements(options.file)) as statements:
                    for line in statements.lines(options.tenant, options.account):
                        print(*line)


if __name__ == "__main__":
    try:
        main()
    except Refused as refused:
        sys.exit(str(refused))
