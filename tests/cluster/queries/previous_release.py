"""Queries in a cluster of today's programs and those of the previous release, from `RANGEDB_PREVIOUS_BIN_DIR`.

A gateway of each release asks a storage node of each release. Both have the answer of SQLite.
"""

import json
import os
import random
from unittest.mock import patch

import compare
from harness import Database
from launcher import Launcher, scratch_folder

# These two are one double. Both releases tell them apart.
WIDE = {"wide/1": str(3 * 2**126 + 1), "wide/2": str(3 * 2**126 - 1)}


def programs(is_previous):
    return patch.dict(os.environ, {"RANGEDB_BIN_DIR": os.environ["RANGEDB_PREVIOUS_BIN_DIR"]} if is_previous else {})


def start(launcher, is_node_previous):
    """Returns the database through the previous gateway, and through today's."""
    with programs(is_previous=True):
        placement = launcher.start_placement()
        previous = launcher.start_gateway("previous-gateway", placement.address)
    with programs(is_node_previous):
        launcher.start_node("node", placement.address)
    gateways = [previous, launcher.start_gateway("gateway", placement.address)]
    launcher.wait_for_health(*launcher.processes)
    return [Database(launcher.folder, it.address, it.http) for it in gateways]


def ask(db, sql, parameters=()):
    status, text = db.post(json.dumps({"sql": sql, "parameters": parameters}))
    return status, json.loads(text)


def check_random_queries(previous, today):
    sqlite, generators = compare.prepare(today, compare.Generated(), random.Random(1))
    for query in (generator.query() for generator in generators * 150):
        status, old_answer = ask(previous, query.ours, query.parameters)
        new_status, answer = ask(today, query.ours, query.parameters)
        assert status == new_status == 200, (query, old_answer, answer)
        assert all(answer[it] == old_answer[it] for it in ("columns", "rows")), query
        compare.check(today, query, sqlite.execute(query.theirs).fetchall(), no_index=False)


def check_wide_integers(db):
    db.load(WIDE)
    sql = f"SELECT count(*), max(_value) FROM 'wide/' WHERE _value = {WIDE['wide/1']} GROUP BY _value, none"
    assert ask(db, sql)[1]["rows"] == [[1, int(WIDE["wide/1"])]]


def main():
    for is_node_previous in (True, False):
        with scratch_folder() as folder:
            launcher = Launcher(folder)
            try:
                previous, today = start(launcher, is_node_previous)
                check_random_queries(previous, today)
                check_wide_integers(previous)
                check_wide_integers(today)
                launcher.check_no_panic()
            finally:
                launcher.kill()
    print("queries with the previous release: passed")


if __name__ == "__main__":
    main()
