"""Queries in a cluster of today's programs and those of the previous release, from `RANGEDB_PREVIOUS_BIN_DIR`.

A gateway of each release asks a storage node of each release. Both have the answer of SQLite. When the
upgrade is finalised, queries get the meaning of level 6, and the indexes are rebuilt for it.
"""

import json
import os
import random
from pathlib import Path
from unittest.mock import patch

import compare
from harness import Database
from launcher import Launcher, program, scratch_folder, wait_until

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
    sqlite, generators = compare.prepare(today, compare.Generated(), random.Random(1), tests_types=False)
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


def check_finalising(launcher: Launcher, db: Database) -> None:
    db.load({f"nan/{n:03}": json.dumps({"n": n, "tax": float("nan") if n == 7 else 1}) for n in range(100)})
    db.cli("admin", "indexes", "create", "nan", "--prefix", "nan/", "--field", "n", "--wait")

    def has_rows(expected: list[list[int]]) -> bool:
        """Checks the rows, and returns whether the index has found them."""
        status, answer = ask(db, "SELECT n FROM 'nan/' WHERE n IN (7, 8)")
        assert status != 200 or answer["rows"] == expected, answer
        return status == 200 and answer["statistics"]["indexes"] == ["nan"]

    def restart() -> None:
        for process in launcher.processes:
            process.stop()
            process.command[0] = str(program(Path(process.command[0]).name))
            process.start()
        launcher.wait_for_health(*launcher.processes)

    restart()
    wait_until("the index of level 5 serves", lambda: has_rows([[8]]))
    wait_until("it is finalised", lambda: db.run("rangedb-cli", "admin", "upgrade", "finalise")[0] == 0)
    wait_until("the gateway uses level 6", lambda: ask(db, "SELECT count(n) FROM 'nan/'")[1].get("rows") == [[100]])
    wait_until("the index is rebuilt", lambda: has_rows([[7], [8]]))
    restart()
    wait_until("the index of level 6 serves", lambda: has_rows([[7], [8]]))


def main():
    for is_node_previous in (True, False):
        with scratch_folder() as folder:
            launcher = Launcher(folder)
            try:
                previous, today = start(launcher, is_node_previous)
                check_random_queries(previous, today)
                check_wide_integers(previous)
                check_wide_integers(today)
                check_finalising(launcher, today)
                launcher.check_no_panic()
            finally:
                launcher.kill()
    print("queries with the previous release: passed")


if __name__ == "__main__":
    main()
