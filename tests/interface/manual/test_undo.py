"""The recipes of docs/operate/undo.md put the chosen keys back, and no others."""

import json
import re

from database import Database
from documents import MANUAL, blocks, read

# The manual of 0.4.0 has the recipes on its page about backups.
PAGE = "docs/operate/undo.md" if (MANUAL / "docs/operate/undo.md").exists() else "docs/operate/backup.md"
FROM_HISTORY, FROM_BACKUP = blocks(read(PAGE), "bash")
# Gives calls the time that a busy machine needs.
PATIENT = 'rangedb-cli() { command rangedb-cli --timeout 60s "$@"; }\n'


def shell(database: Database, script: str) -> str:
    return database.run("bash", "-e", "-o", "pipefail", "-c", PATIENT + script)


def at_version(recipe: str, version: str) -> str:
    return re.sub(r"--to \d+", f"--to {version.strip()}", recipe)


def test_chosen_keys_get_their_old_values(database: Database) -> None:
    before = shell(database, "rangedb-cli batch put orders/17 paid orders/18 paid orders/20 open")
    shell(database, "rangedb-cli batch delete orders/17")
    shell(database, "rangedb-cli batch put orders/18 wrong orders/19 wrong orders/20 paid orders/21 open")
    shell(database, at_version(FROM_HISTORY, before))
    expected = {"orders/17": "paid", "orders/18": "paid", "orders/20": "paid", "orders/21": "open"}
    assert database.values("orders/") == expected
    entries = database.entries("orders/")
    assert entries["orders/17"]["version"] == entries["orders/18"]["version"] != entries["orders/20"]["version"]


def test_binary_data_and_times_to_live_come_back(database: Database) -> None:
    # The key is `orders/` with the byte 0xff.
    before = shell(database, "rangedb-cli put --base64 b3JkZXJzL/8= /gA= --ttl 1h")
    shell(database, "rangedb-cli put --base64 b3JkZXJzL/8= MQ==")
    shell(database, re.sub(r"'select\(.*\)'", ".", at_version(FROM_HISTORY, before)))
    entry = json.loads(shell(database, "rangedb-cli get --base64 b3JkZXJzL/8= --output json"))
    assert entry["value_base64"] == "/gA=" and 0 < entry["expires_in_ms"] <= 3_600_000


def test_chosen_keys_are_copied_from_a_restored_prefix(database: Database) -> None:
    shell(database, "rangedb-cli batch put old-orders/17 paid old-orders/18 paid old-orders/20 open")
    shell(database, "rangedb-cli batch put orders/18 wrong orders/20 paid")
    shell(database, FROM_BACKUP)
    assert database.values("orders/") == {"orders/17": "paid", "orders/18": "paid", "orders/20": "paid"}
