#!/usr/bin/env python3
"""Gives an archive of `write_folders.py` to the programs of a later release, and packs what they leave behind.

    tests/interface/released/continue_archive.py refused cc3cb9c-dev FOLDER_OF_THE_PROGRAMS_OF_c098985
    tests/interface/released/continue_archive.py unapplied e2105349-cluster FOLDER_OF_THE_PROGRAMS_OF_3b87a897

`refused` is for programs that refuse the folders. `unapplied`, which needs gdb, runs a cluster at its old feature
level, and kills it with a merge and commands of placement that are committed, but not applied everywhere.
The results are cc3cb9c-refused-dev.tar.gz and e2105349-unapplied-cluster.tar.gz.
"""

import argparse
import json
import shutil
import ssl
import subprocess
import tempfile
import urllib.request
from functools import partial
from pathlib import Path
from typing import Any

from write_folders import (
    ETCD_STORE,
    PASSWORD,
    Database,
    address,
    archive_path,
    listen,
    range_of,
    start_cluster,
    start_member,
    wait_for,
    write_archive,
)

# isort: split
# `write_folders` has put this module on the path.
from launcher import WAIT_SECONDS, wait_until


def unpack(db: Database, archive: Path) -> None:
    subprocess.run(["tar", "--no-same-owner", "-xzf", archive, "-C", db.data], check=True)
    db.expected = json.loads((db.data / "expected.json").read_text())


def require_etcd_login_with_tls(db: Database) -> None:
    context = ssl.create_default_context(cafile=db.work / "certs/ca.crt")

    def call(path: str, headers: dict[str, str], **fields: str) -> Any:
        request = urllib.request.Request(f"https://{address(5)}/v3/auth/{path}", json.dumps(fields).encode(), headers)
        with urllib.request.urlopen(request, context=context) as answer:
            return json.load(answer)

    login = partial(call, "authenticate", {}, name="key", password=db.environment["RANGEDB_API_KEY"])
    headers = {"Authorization": wait_until("the etcd port serves", login, retried=OSError)["token"]}
    call("user/add", headers, name="root", password=PASSWORD)
    call("user/grant", headers, user="root", role="root")
    call("enable", headers)


def leave_unapplied(db: Database, archive: Path) -> None:
    """Only the first node applies a merge. The third member of placement applies none of the last commands."""
    unpack(db, archive)
    shutil.rmtree(db.data / "backups")
    (db.data / "backup.key").unlink()
    del db.expected["backup_version"], db.expected["only_in_logs_after"]
    db.environment["RANGEDB_API_KEY"] = db.expected["users"]["admin_key"]
    db.breakpoints = dict.fromkeys(("node-2", "node-3"), ["rangedb_replica.*Applier.*apply_merge"])
    start_cluster(db, "--etcd-listen", address(5), "--etcd-store", ETCD_STORE)
    wait_for(lambda: db.run("admin", "etcd", "create", ETCD_STORE) is not None)
    wait_for(lambda: {ETCD_STORE, "w/etcd0"} <= {it["start"] for it in db.ranges()})
    wait_for(lambda: db.run("range", "--prefix", ""))
    require_etcd_login_with_tls(db)
    left, right = range_of(db, "m"), range_of(db, "t")
    for range_id in (left, right):
        wait_for(partial(lead_by_first_node, db, range_id))
    db.batch({"m/merged": "in the left range", "t/merged": "in the right range"})

    db.processes["placement-3"].stop()
    # Below level 4 this leaves no closed store behind, so a member that applied it at a later level would differ.
    db.run("admin", "etcd", "remove", "--yes", ETCD_STORE)
    db.run("admin", "config", "set", "node_dead_after", "19m")
    db.expected["settings"]["node_dead_after"] = "19m"
    db.expected["range_starts"] = [it["start"] for it in db.ranges() if it["start"] != "t"]
    # The first node loses its majority, so placement may not learn of the result.
    db.run("admin", "ranges", "merge", left)
    wait_for(lambda: "merged" in db.processes["node-1"].log.read_text())
    db.expected["unapplied"] = {"left_range_id": left, "right_range_id": right, "setting": "node_dead_after"}
    db.breakpoints["placement-3"] = ["rangedb_placement.*State.*remove_etcd_store"]
    start_member(db, 3)
    for name in db.breakpoints:
        db.wait_for_breakpoint(name)
    if db.json("admin", "upgrade", "status")["active_level"] != db.expected["level"]:
        raise RuntimeError("the programs have raised the level")


def lead_by_first_node(db: Database, range_id: int) -> bool:
    if any(it["range_id"] == range_id and it["leader_node_id"] == 1 for it in db.ranges()):
        return True
    db.run("--timeout", "60s", "admin", "ranges", "transfer-leader", range_id, "--to", 1, "--wait")
    return False


def have_refused(db: Database, archive: Path) -> None:
    """Starts the programs of a later release on the folders of an archive. They change files before they refuse."""
    unpack(db, archive)
    peers = ",".join(f"{number}={address(10 + number)}" for number in (1, 2, 3))
    for folder in (it for it in sorted(db.data.iterdir()) if it.is_dir()):
        kind, _, number = folder.name.partition("-")
        program, *arguments = {
            "dev": ["rangedb-cli", "dev"],
            "node": ["rangedb-storage-node", "--placement", address(11)],
            "placement": ["rangedb-placement", "--id", number, "--peers", peers],
        }[kind]
        db.start(folder.name, program, *arguments, "--data-dir", str(folder), *listen(10 + int(number or 0)))
        if db.processes[folder.name].process.wait(WAIT_SECONDS) == 0:
            raise RuntimeError(f"{folder.name} was not refused")
        print((db.work / f"{folder.name}.log").read_text().splitlines()[-1])


def main() -> None:
    steps = {"refused": have_refused, "unapplied": leave_unapplied}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("step", choices=steps)
    parser.add_argument("archive")
    parser.add_argument("programs", type=Path)
    arguments = parser.parse_args()
    work = Path(tempfile.mkdtemp(prefix="rangedb-released-"))
    print(f"logs are in {work} until the end")
    write = partial(steps[arguments.step], archive=archive_path(arguments.archive))
    name = arguments.archive.replace("-", f"-{arguments.step}-", 1)
    write_archive(name, Database(arguments.programs.resolve(), work), write)
    shutil.rmtree(work)


if __name__ == "__main__":
    main()
