#!/usr/bin/env python3
"""Writes the folders of a released commit with its real programs, and records what they must contain.

    deploy/build-commit.sh COMMIT
    tests/interface/released/write_folders.py COMMIT FOLDER_OF_ITS_PROGRAMS

The result is COMMIT-dev.tar.gz and COMMIT-cluster.tar.gz beside this file, each with an `expected.json`. From feature
level 2 on there is also an archive for each other way to store data, and from level 3 on COMMIT-servers.tar.gz with
the folders of `rangedb-cli server`. From level 4 on there is COMMIT-ingestion.tar.gz, which needs gdb.

The archives of a commit are written once: they stand for the data that its users have. `opening.rs` lists them, and
`continue_archive.py` derives further ones. The keys and passwords in them protect nothing else.
"""

import argparse
import base64
import itertools
import json
import secrets
import shutil
import signal
import ssl
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))
from launcher import ENVIRONMENT, WAIT_SECONDS, Process, wait_until  # noqa: E402

# Above the ports of tests and of `dev`: the folders keep these addresses, and no other test listens there.
FIRST_PORT = 31000
# Reserved space and logs for people. No program needs them.
LEFT_OUT = ("RESERVE", "SPARE", "LOG", "RECENT_LOG", "first-admin-key")
SETTINGS = {"gc_retention": "2h", "node_dead_after": "17m", "range_merge_size": "0B"}
TEN_YEARS_SECONDS = 3650 * 24 * 3600
PASSWORD = "a password for tests"
# The engine of each further `dev` folder, and whether it is encrypted.
STORAGES = {
    "btree": ("btree", False),
    "memory": ("memory", False),
    "encrypted": ("rocksdb", True),
    "encrypted-btree": ("btree", True),
}
ETCD_STORE = "w/etcd/"
CLOSED_STORE = "w/closed/"
# With values of 1,000 bytes, these are two runs, and the second is large enough for a table file.
INGESTED_KEYS = 3600
# Garbage collection stores its counts for ranges with more than 256 records.
COUNTED_KEYS = 300
# The fields that etcd's JSON has in base64.
ETCD_BYTES = ("key", "value", "range_end")
# Placement stores a longer lease after 16 consecutive rounds of its quorum that took longer than 88 ms.
SLOW_ROUND_SECONDS = 0.2


class Database:
    """The processes of one release in a folder, and the record of what they acknowledged."""

    def __init__(self, programs: Path, work: Path) -> None:
        self.programs, self.work, self.data = programs, work, work / "data"
        self.data.mkdir(parents=True)
        self.processes: dict[str, Process] = {}
        self.environment = ENVIRONMENT | {"XDG_STATE_HOME": str(work / "state"), "RANGEDB_ENDPOINTS": address(0)}
        self.expected: dict[str, Any] = {"writes": [], "undecided": [], "settings": SETTINGS}
        # The release before feature levels has no users, expiring keys, key spaces or backups.
        self.has_levels = "login" in self.run("--help")
        self.has_second_level = "incr" in self.run("--help")
        self.has_third_level = "servers" in self.run("admin", "--help").split()
        self.has_fourth_level = self.has_third_level and "--open" in self.run("admin", "etcd", "create", "--help")
        self.has_fifth_level = self.has_fourth_level and self.run("--version").split()[1] != "0.3.0"
        # By the name of a process: gdb kills it when one thread has called these functions in their order.
        self.breakpoints: dict[str, list[str]] = {}

    def start(self, name: str, program: str, *arguments: str) -> None:
        gdb = []
        if functions := self.breakpoints.get(name):
            steps = ["handle SIGPIPE nostop", f"rbreak {functions[0]}", "run", "set $caller = $_thread"]
            for function in functions[1:]:
                steps += ["delete", f"rbreak {function}", "condition $bpnum $_thread == $caller", "continue"]
            steps += ["backtrace 8", "kill"]
            gdb = ["gdb", "-batch", "-iex=set debuginfod enabled off", *(f"-ex={it}" for it in steps), "--args"]
        self.processes[name] = Process(self.work, name, *gdb, self.programs / program, *arguments, env=self.environment)

    def wait_for_breakpoint(self, name: str) -> None:
        self.processes[name].process.wait(WAIT_SECONDS)
        if self.processes[name].log.read_text().count("hit Breakpoint") < len(self.breakpoints[name]):
            raise RuntimeError(f"{name} has ended before its breakpoint")

    def signal(self, name: str, number: signal.Signals) -> None:
        self.processes[name].signal(number)

    def kill(self) -> None:
        for process in self.processes.values():
            process.signal(signal.SIGKILL)
        for process in self.processes.values():
            process.process.wait()

    def run(self, *arguments: object, stdin: str = "") -> str:
        command = [str(it) for it in (self.programs / "rangedb-cli", *arguments)]
        done = subprocess.run(command, env=self.environment, input=stdin, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise RuntimeError(f"{command}: {done.stderr}")
        return done.stdout

    def json(self, *arguments: object) -> Any:
        return json.loads(self.run("--output", "json", *arguments))

    def record(self, changes: dict[str, str | None], answer: Any, ttl_seconds: int | None = None) -> None:
        for key, value in changes.items():
            write = {"key": key, "value": value, "version": int(answer["version"]), "ttl_seconds": ttl_seconds}
            self.expected["writes"].append(write)

    def put(self, key: str, value: str, ttl_seconds: int | None = None) -> None:
        ttl = ["--ttl", f"{ttl_seconds}s"] if ttl_seconds else []
        self.record({key: value}, self.json("put", key, value, *ttl), ttl_seconds)

    def post(self, path: str, body: object) -> Any:
        """Calls the REST API of a cluster with TLS."""
        context = ssl.create_default_context(cafile=self.work / "certs/ca.crt")
        headers = {"Authorization": f"Bearer {self.environment['RANGEDB_API_KEY']}", "Content-Type": "application/json"}
        request = urllib.request.Request(f"https://{address(100)}/{path}", json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request, context=context) as answer:
            return json.load(answer)

    def batch(self, changes: dict[str, str]) -> None:
        self.record(dict(changes), self.json("batch", "put", *(it for pair in changes.items() for it in pair)))

    def ranges(self) -> list[Any]:
        listed = self.json("admin", "ranges", "list")
        return list(listed["ranges"] if isinstance(listed, dict) else listed)


def address(number: int) -> str:
    return f"127.0.0.1:{FIRST_PORT + number}"


def listen(number: int) -> list[str]:
    return ["--listen", address(number), "--http-listen", address(number + 100)]


def wait_for(condition: Callable[[], object]) -> None:
    wait_until("a condition holds", condition, retried=RuntimeError, pause=0.2)


def range_of(db: Database, key: str) -> int:
    return int([it for it in db.ranges() if (it["start"] or "") <= key][-1]["range_id"])


def write_history(db: Database) -> None:
    """Three ranges, with several versions of keys, deletions, and changed settings."""
    for name, value in SETTINGS.items():
        db.run("admin", "config", "set", name, value)
    for key in ("a/one", "m/one", "t/one"):
        db.put(key, "first")
    for key in ("m", "t"):
        db.run("--timeout", "60s", "admin", "ranges", "split", range_of(db, key), "--at", key, "--wait")
    db.put("a/one", "second")
    db.put("a/long", "long value " * 200)
    db.batch({"a/one": "third", "m/deleted": "soon gone", "t/long": "in a batch " * 200})
    db.record({"m/deleted": None}, db.json("delete", "m/deleted"))
    db.batch({"t/span/1": "one", "t/span/2": "two"})
    db.record({"t/span/1": None, "t/span/2": None}, db.json("delete", "--range", "t/span/", "t/span0"))
    db.put("t/span/2", "back again")
    db.run("admin", "holds", "release", db.json("admin", "holds", "create")["hold_id"])
    db.run("admin", "holds", "create", "--ttl", "24h")
    if db.has_levels:
        db.run("admin", "keyspaces", "set", "u/cache/", "--bytes-max", "8MiB", "--evict", "lru")
        db.expected["keyspace"] = {"prefix": "u/cache/", "bytes_max": 8 << 20}
        # Placement splits at both ends of a key space.
        wait_for(lambda: {"u/cache/", "u/cache0"} <= {it["start"] for it in db.ranges()})
        db.put("u/cache/entry", "cached")
        db.put("m/expired", "for a second", 1)
        time.sleep(1)
        db.put("m/expiring", "for ten years", TEN_YEARS_SECONDS)
    if db.has_second_level:
        write_index_and_counters(db)
        db.expected["level"] = db.json("admin", "upgrade", "status")["active_level"]
    if db.has_third_level:
        # One Raft entry makes both ranges.
        db.run("--timeout", "60s", "admin", "ranges", "split", "--at", "y/1", "--at", "y/2")
        db.batch({"y/1": "in the middle part", "y/2": "in the last part"})
    if db.has_fifth_level:
        db.run("txn", "begin", "--pessimistic")
        puts = {"a/pessimistic": "primary", "t/pessimistic": "secondary"}
        for key, value in puts.items():
            db.run("txn", "put", key, value)
        db.record(dict(puts), db.json("txn", "commit"))
    db.expected["range_starts"] = [it["start"] for it in db.ranges()]


def write_index_and_counters(db: Database) -> None:
    """The index is built from some rows, and gets the others with their writes."""
    for number in range(6):
        if number == 3:
            index = ["by-colour", "--prefix", "v/rows/", "--field", "colour", "--wait"]
            db.run("--timeout", "60s", "admin", "indexes", "create", *index)
        db.put(f"v/rows/{number}", json.dumps({"colour": "red" if number % 2 else "blue"}))
    db.put("v/rows/1", json.dumps({"colour": "green"}))
    db.record({"v/rows/5": None}, db.json("delete", "v/rows/5"))
    db.put("v/rows/0", json.dumps({"colour": "red"}))
    db.expected["index"] = {"name": "by-colour", "prefix": "v/rows/", "red_keys": ["v/rows/0", "v/rows/3"]}
    for delta, total in ((5, "5"), (-12, "-7")):
        db.record({"v/counter": total}, db.json("incr", "v/counter", delta))
    db.expected["counter"] = {"key": "v/counter", "sum": -7}


def call_etcd(path: str, **fields: object) -> Any:
    texts = {name: base64.b64encode(str(fields[name]).encode()).decode() for name in ETCD_BYTES if name in fields}
    with urllib.request.urlopen(f"http://{address(5)}/v3/{path}", json.dumps(fields | texts).encode()) as answer:
        return json.load(answer)


def require_etcd_login() -> None:
    call_etcd("auth/user/add", name="root", password=PASSWORD)
    call_etcd("auth/user/grant", user="root", role="root")
    call_etcd("auth/enable")


def write_closed_store(db: Database, flags: list[str]) -> None:
    """A store on the prefix of a removed one that required a login. `dev` serves one store, so it runs for this one."""
    start_dev(db, 0, *(CLOSED_STORE if it == ETCD_STORE else it for it in flags))
    require_etcd_login()
    db.run("admin", "etcd", "remove", "--yes", CLOSED_STORE)
    db.run("admin", "etcd", "create", CLOSED_STORE)
    db.expected["closed_store"] = CLOSED_STORE
    db.processes["dev"].stop()
    db.processes["dev"].log.unlink()


def write_etcd_store(db: Database) -> None:
    lease = int(call_etcd("lease/grant", TTL=TEN_YEARS_SECONDS)["ID"])
    for key, value in (("changed", "first"), ("deleted", "soon gone"), ("changed", "second")):
        call_etcd("kv/put", key=key, value=value)
    call_etcd("kv/put", key="leased", value="for ten years", lease=lease)
    call_etcd("kv/deleterange", key="deleted")
    if db.has_fifth_level:
        # Puts of one key that overlap are chained.
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(lambda number: call_etcd("kv/put", key="hot", value=number), range(24)))
    db.expected["etcd"] = {"prefix": ETCD_STORE, "kvs": call_etcd("kv/range", key="\0", range_end="\0")["kvs"]}
    if db.has_third_level:
        require_etcd_login()
        db.expected["etcd"]["root_password"] = PASSWORD


def collect_garbage(db: Database) -> None:
    """Leaves the counts of a pass, and a newest discarded version in the etcd store. It precedes the history."""
    lifetime = db.json("admin", "config", "get", "transaction_lifetime_max")["value"]
    db.batch({f"z/counted/{number:03}": "kept" for number in range(COUNTED_KEYS)})
    replaced, _ = (call_etcd("kv/put", key="collected", value=it)["header"]["revision"] for it in ("first", "second"))
    for name in ("transaction_lifetime_max", "gc_retention"):
        db.run("admin", "config", "set", name, "10s")
    db.run("admin", "etcd", "create", ETCD_STORE, "--retention", "1s")

    def is_collected() -> bool:
        try:
            call_etcd("kv/range", key="collected", revision=int(replaced))
        except urllib.error.HTTPError as error:
            return b"compacted" in error.read()
        return False

    wait_until("the replaced value is collected", is_collected, seconds=180, pause=1)
    # The counts follow the removals.
    time.sleep(2)
    db.run("admin", "config", "set", "gc_retention", SETTINGS["gc_retention"])
    db.run("admin", "config", "set", "transaction_lifetime_max", lifetime)
    db.run("admin", "etcd", "create", ETCD_STORE, "--retention", "15m")


def write_link(db: Database) -> None:
    """A link that has copied keys and applied changes, and whose source is then gone. And an export."""
    source = Database(db.programs, db.work / "source")
    source.environment["RANGEDB_ENDPOINTS"] = address(30)
    try:
        start_dev(source, 30)
        source.batch({"x/linked/copied": "before the link", "x/linked/deleted": "soon gone"})
        source.run("admin", "replication", "allow", "linked", "--prefix", "x/linked/")
        db.run("--timeout", "60s", "admin", "replication", "create", "linked", "--from", address(30), "--wait")
        source.run("delete", "x/linked/deleted")
        source.put("x/linked/followed", "through the link")
        version = source.expected["writes"][-1]["version"]
        wait_for(lambda: int(db.json("admin", "replication", "status")["links"][0]["source_version"]) >= version)
    finally:
        source.kill()
    for key, value in (("x/linked/copied", "before the link"), ("x/linked/followed", "through the link")):
        db.record({key: value}, db.json("get", key))
    db.run("admin", "replication", "allow", "offered", "--prefix", "v/")
    db.expected["link"] = {"name": "linked", "prefix": "x/linked/", "source_version": version, "export": "offered"}


def start_dev(db: Database, number: int, *flags: str) -> None:
    db.start("dev", "rangedb-cli", "dev", "--data-dir", str(db.data / "dev"), *listen(number), *flags)
    db.processes["dev"].wait_for_ready_line()


def lock_without_commit(db: Database, *keys: str) -> None:
    db.run("txn", "begin", "--pessimistic")
    for key in keys:
        db.run("txn", "put", key, "never committed")


def write_dev(db: Database, engine: str = "rocksdb", is_encrypted: bool = False) -> None:
    flags = []
    if db.has_second_level:
        flags = ["--engine", engine, "--etcd-listen", address(5), "--etcd-store", ETCD_STORE]
        db.expected |= {"engine": engine, "is_encrypted": is_encrypted}
    if is_encrypted:
        (db.data / "master.keys").touch(0o600)
        (db.data / "master.keys").write_text(secrets.token_hex(32) + "\n")
        flags += ["--encryption-key-file", str(db.data / "master.keys")]
    if db.has_fourth_level:
        write_closed_store(db, flags)
    start_dev(db, 0, *flags)
    is_default = engine == "rocksdb" and not is_encrypted
    if db.has_third_level and is_default:
        collect_garbage(db)
    write_history(db)
    if db.has_second_level:
        write_etcd_store(db)
        write_link(db)
        if is_default:
            write_backup(db)
    if db.has_third_level:
        wait_for((db.data / "dev/node-1/RECOVERY_FLOORS").exists)
    lock_without_commit(db, "a/one", "t/locked")
    db.signal("dev", signal.SIGTERM)
    db.processes["dev"].process.wait(WAIT_SECONDS)


def write_ingestion(db: Database) -> None:
    """gdb kills `dev` after the ingestion of an import's table file, and before the rest of its batch is written."""
    # The engine ingests the files, and then copies what remains into another batch.
    db.breakpoints["dev"] = [
        "rangedb_engine.*RocksBulkLoader.*ingest_family",
        "rangedb_engine::batch::WriteBatch::push",
    ]
    start_dev(db, 0)
    write_history(db)
    rows, file = {f"z/{number:04}": "ingested, " * 100 for number in range(INGESTED_KEYS)}, db.work / "rows.jsonl"
    file.write_text("".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in rows.items()))
    db.start("import", "rangedb-cli", "import", str(file))
    db.wait_for_breakpoint("dev")
    db.kill()

    # The import got no answer, so the released program tells its versions from a copy of the folder.
    copy = Database(db.programs, db.work / "copy")
    shutil.copytree(db.data / "dev", copy.data / "dev", ignore=shutil.ignore_patterns(*LEFT_OUT))
    try:
        start_dev(copy, 0)
        entries = [json.loads(it) for it in copy.run("--output", "json", "range", "--prefix", "z/").splitlines()]
    finally:
        copy.kill()
    for (key, value), entry in zip(rows.items(), entries, strict=True):
        db.record({key: value}, entry)
    db.expected["only_in_logs_after"] = int(entries[0]["version"])


def start_member(db: Database, number: int) -> None:
    name, peers = f"placement-{number}", ",".join(f"{it}={address(10 + it)}" for it in (1, 2, 3))
    member = ["--id", str(number), "--peers", peers, "--data-dir", str(db.data / name)]
    db.start(name, "rangedb-placement", *member, *listen(10 + number))


def start_cluster(db: Database, *gateway_flags: str) -> None:
    if db.has_levels:
        db.environment["RANGEDB_CERTS_DIR"] = str(db.work / "certs")
        db.run("cert", "create-ca")
        db.run("cert", "create-node")
    # Long enough that no leader changes, and no call is repeated, while `leave_open_intents` stops nodes.
    slow_raft, patient_gateway = db.work / "node.toml", db.work / "gateway.toml"
    slow_raft.write_text('raft_tick = "1s"\n')
    patient_gateway.write_text('attempt_timeout = "20s"\n')
    placement = ["--placement", ",".join(address(10 + number) for number in (1, 2, 3))]
    for number in (1, 2, 3):
        start_member(db, number)
    db.start("gateway", "rangedb-gateway", *placement, *listen(0), "--config", str(patient_gateway), *gateway_flags)
    if db.has_levels and "RANGEDB_API_KEY" not in db.environment:
        db.environment["RANGEDB_API_KEY_FILE"] = str(db.data / "placement-1" / "first-admin-key")
    for number in (1, 2, 3):
        folder = db.data / f"node-{number}"
        node = ["--data-dir", str(folder), "--config", str(slow_raft)]
        db.start(folder.name, "rangedb-storage-node", *node, *placement, *listen(20 + number))
        # One after the other, so that the folder `node-N` has the node id N.
        identity = folder / "RANGEDB"
        wait_for(lambda file=identity: file.exists() and json.loads(file.read_text())["node_id"])
    wait_for(lambda: [it["role"] for it in db.ranges()[0]["replicas"]] == ["voter"] * 3)


def write_users(db: Database) -> None:
    admin_key = db.run("auth", "api-key", "create", "--role", "admin").strip()
    del db.environment["RANGEDB_API_KEY_FILE"]
    db.environment["RANGEDB_API_KEY"] = admin_key
    db.run("auth", "role", "create", "first-range", "--grant", "write:a/")
    db.run("auth", "user", "create", "ann", "--role", "first-range", stdin=PASSWORD + "\n")
    db.expected["users"] = {"admin_key": admin_key, "name": "ann", "password": PASSWORD}


def log_files(db: Database) -> set[Path]:
    return set(db.data.glob("backups/*/log/*/*/*[0-9]-*[0-9]"))


def write_backup(db: Database) -> None:
    """An encrypted full backup, and later changes that only its change log has."""
    key = db.data / "backup.key"
    key.write_text(secrets.token_hex(32) + "\n")
    db.run("admin", "backup", "schedule", db.data / "backups", "--key-file", key, "--log")

    def restorable_version() -> int:
        return int(db.json("admin", "backup", "status")["restorable_version"] or 0)

    wait_for(restorable_version)
    db.put("a/logged", "only in the change log")
    if db.has_fifth_level:
        # The next change gets another file, and the schedule merges the two.
        wait_for(lambda: restorable_version() >= db.expected["writes"][-1]["version"])
    db.record({"m/one": None}, db.json("delete", "m/one"))
    db.expected["backup_version"] = db.expected["writes"][-1]["version"]
    wait_for(lambda: restorable_version() >= db.expected["backup_version"])
    if db.has_fifth_level:
        unmerged = log_files(db)
        wait_for(lambda: unmerged - log_files(db))
    # Otherwise the cluster of a test would continue to write to this folder.
    for job in db.json("admin", "backup", "status")["jobs"]:
        db.run("admin", "backup", "cancel", job["job_id"])


def commit_in_two_ranges(db: Database) -> None:
    puts = {"a/committed": "primary", "m/committed": "only an intent " * 100}
    if not db.has_fourth_level:
        db.batch(puts)
        return
    # The increment of a key that expires has an intent with a format of its own.
    writes = [{"op": "put", "key": key, "value": value} for key, value in puts.items()]
    answer = db.post("batch", {"writes": [*writes, {"op": "increment", "key": "m/sum", "by": 2}]})
    db.record(dict(puts), answer)
    db.record({"m/sum": "42"}, answer, TEN_YEARS_SECONDS)


def leave_open_intents(db: Database) -> None:
    """Stops nodes at chosen moments of transactions. Node N leads range N."""
    for number, listed in zip(itertools.cycle((1, 2, 3)), db.ranges()):
        if listed["leader_node_id"] != number:
            transfer = ["admin", "ranges", "transfer-leader", listed["range_id"], "--to", number, "--wait"]
            db.run("--timeout", "60s", *transfer)
    db.batch({"a/route": "known", "m/route": "known", "t/route": "known"})
    if db.has_fourth_level:
        db.put("m/sum", "40", TEN_YEARS_SECONDS)
    lock_without_commit(db, "a/one", "t/locked")
    if [it["leader_node_id"] for it in db.ranges()[:3]] != [1, 2, 3]:
        raise RuntimeError("a leader has changed; run the script again")

    # The second key is prewritten while the primary waits. Its leader is stopped before the commit reaches it.
    db.signal("node-1", signal.SIGSTOP)
    with ThreadPoolExecutor() as threads:
        batch = threads.submit(commit_in_two_ranges, db)
        time.sleep(1)
        if db.has_third_level:
            # A follower learns that the intent is committed with the next append. The stopped node gets neither.
            db.run("put", "m/carrier", "follows the intent")
            db.expected["undecided"].append("m/carrier")
        db.signal("node-2", signal.SIGSTOP)
        db.signal("node-1", signal.SIGCONT)
        batch.result()
    # The primary is prewritten, and the second key never is.
    fail(db, "batch", "put", "a/abandoned", "never committed", "m/abandoned", "never committed")

    # A power failure loses the last writes to an engine, which are not synced. These copies stand for what is left.
    for name in ("node-1", "node-3"):
        db.signal(name, signal.SIGSTOP)
        shutil.copytree(db.data / name / "engine", db.work / f"{name}-engine")
        db.signal(name, signal.SIGCONT)
    db.expected["only_in_logs_after"] = db.expected["writes"][-1]["version"]
    db.put("a/last", "only in Raft logs")
    db.batch({"a/last-batch": "only in Raft logs", "t/last-batch": "only in Raft logs"})
    lock_without_commit(db, "a/last-locked")

    # An entry that only its leader has.
    db.signal("node-3", signal.SIGSTOP)
    fail(db, "put", "a/undecided", "not acknowledged")
    db.expected["undecided"].append("a/undecided")
    db.kill()
    for name in ("node-1", "node-3"):
        shutil.rmtree(db.data / name / "engine")
        (db.work / f"{name}-engine").rename(db.data / name / "engine")


def fail(db: Database, *arguments: str) -> None:
    try:
        db.run("--timeout", "1s", *arguments)
    except RuntimeError:
        return
    raise RuntimeError(f"{arguments} succeeded without its nodes; run the script again")


def lengthen_lease(db: Database) -> None:
    """Pauses placement's followers again and again, until its leader has stored a longer lease of the oracle."""
    members = {int(it["id"]): it["role"] for it in db.json("admin", "placement", "list")}
    followers = [f"placement-{number}" for number, role in members.items() if role != "leader"]

    def is_stored() -> bool:
        return any("length of the oracle's lease" in it.log.read_text() for it in db.processes.values())

    def pause_followers() -> bool:
        for number, seconds in ((signal.SIGSTOP, SLOW_ROUND_SECONDS), (signal.SIGCONT, 0.005)):
            for name in followers:
                db.signal(name, number)
            time.sleep(seconds)
        return is_stored()

    with ThreadPoolExecutor() as threads:
        pauses = threads.submit(wait_until, "the lease is longer", pause_followers, pause=0)
        while not pauses.done():
            db.put("a/distant", "written with a slow quorum")
        pauses.result()


def write_cluster(db: Database) -> None:
    start_cluster(db)
    if db.has_levels:
        write_users(db)
    write_history(db)
    if db.has_levels:
        write_backup(db)
    if db.has_fifth_level:
        lengthen_lease(db)
    leave_open_intents(db)


def write_servers(db: Database) -> None:
    """A single server that has grown to three seats, with a preferred region. All are killed."""
    # Seats keep their addresses, and the tests of two releases may run at the same time.
    first = 40 + 10 * (db.has_fourth_level + db.has_fifth_level)
    peers = [address(first + number) for number in range(3)]
    for number, peer in enumerate(peers):
        name, role = f"server-{number + 1}", ["--join", peers[0]] if number else ["--cluster-init"]
        own = ["--peer-address", peer, "--client-address", address(number), "--http-listen", address(100 + number)]
        own += ["--data-dir", str(db.data / name), "--locality", "region=east"]
        db.start(name, "rangedb-cli", "server", *role, *own)
        db.processes[name].wait_for_ready_line()
    db.run("--timeout", "120s", "admin", "placement", "grow", 3, "--wait")
    db.run("admin", "config", "set", "leader_region", "east")
    db.expected |= {"peers": peers, "settings": SETTINGS | {"leader_region": "east"}}
    wait_for(lambda: [it["role"] for it in db.ranges()[0]["replicas"]] == ["voter"] * 3)
    write_history(db)
    lock_without_commit(db, "a/one", "t/locked")


def pack(folder: Path, archive: Path) -> None:
    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid, member.gid, member.uname, member.gname, member.mtime = 0, 0, "", "", 0
        return None if Path(member.name).name.split(".")[0] in LEFT_OUT else member

    with tarfile.open(archive, "w:gz", format=tarfile.GNU_FORMAT) as packed:
        for path in sorted(folder.iterdir()):
            packed.add(path, path.name, filter=anonymous)


def archive_path(name: str) -> Path:
    return Path(__file__).with_name(f"{name}.tar.gz")


def write_archive(name: str, db: Database, write: Callable[[Database], None]) -> None:
    try:
        write(db)
    finally:
        db.kill()
    (db.data / "expected.json").write_text(json.dumps(db.expected, indent=1) + "\n")
    pack(db.data, archive_path(name))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit")
    parser.add_argument("programs", type=Path)
    parser.add_argument("--only", action="append", metavar="KIND", help="write only this archive, such as cluster")
    arguments = parser.parse_args()
    work = Path(tempfile.mkdtemp(prefix="rangedb-released-"))
    print(f"logs are in {work} until the end")
    writers: dict[str, Callable[[Database], None]] = {"dev": write_dev, "cluster": write_cluster}
    probe = Database(arguments.programs.resolve(), work / "probe")
    if probe.has_third_level:
        writers["servers"] = write_servers
    if probe.has_fourth_level:
        writers["ingestion"] = write_ingestion
    if probe.has_second_level:
        writers |= {kind: partial(write_dev, engine=it[0], is_encrypted=it[1]) for kind, it in STORAGES.items()}
    for kind, write in writers.items():
        if not arguments.only or kind in arguments.only:
            write_archive(f"{arguments.commit}-{kind}", Database(arguments.programs.resolve(), work / kind), write)
    shutil.rmtree(work)


if __name__ == "__main__":
    main()
