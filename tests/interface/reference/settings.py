"""The settings: names and descriptions from their structs, flags from the help, defaults from a running `dev`."""

import json
import re
import sys
import tarfile
from collections.abc import Iterator
from typing import Any, NamedTuple

import launcher
from commands import Argument, Help
from pages import Notes, comment, find, prose, run, table

# By the name that the process has in a debug bundle and in the markers of the page.
PROCESSES = {
    "gateway": ("rangedb-gateway", "gateway/src/settings.rs"),
    "node": ("rangedb-storage-node", "storage-node/src/settings.rs"),
    "placement": ("rangedb-placement", "placement/src/settings.rs"),
    "server": ("rangedb-cli server", "cli/server/src/server/settings.rs"),
    "dev": ("rangedb-cli dev", "cli/server/src/dev/settings.rs"),
}
NESTED = {
    "EncryptionSettings": "common/service/src/encryption/settings.rs",
    "LogSettings": "common/service/src/logging.rs",
    "RaftLogSettings": "storage-node/raft-log/src/settings.rs",
    "SnapshotSettings": "storage-node/multiraft/src/snapshot/settings.rs",
    "TransportSettings": "storage-node/multiraft/src/transport/settings.rs",
}
# Listed once, as the storage node has them.
SHARED = ("certs_dir", "insecure", "async_threads", "encryption.", "log.")
HEAD = ("setting", "default", "meaning")


class Field(NamedTuple):
    name: str
    type: str
    description: str


def fields(struct: str, path: str, prefix: str = "") -> Iterator[Field]:
    """Without the parts of `server` and `dev`, which have tables of their own."""
    body = find(rf"^pub struct {struct} {{\n((?: .*\n|\n)+)", path)
    for above, name, kind in re.findall(r"((?: +[/#].*\n)*) +(?:pub\S* )?(\w+): (.+),\n", body):
        if kind in NESTED:
            yield from fields(kind, NESTED[kind], f"{prefix}{name}.")
        elif "serde(skip)" not in above and not kind.endswith("::Settings"):
            yield Field(prefix + name, kind, comment(above))


def flatten(values: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    for name, value in values.items():
        if isinstance(value, dict):
            yield from flatten(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value if isinstance(value, str) else json.dumps(value)


def read_running() -> tuple[dict[str, dict[str, str]], list[dict[str, str]]]:
    """The settings of each part of a new database, and its cluster settings."""
    with launcher.scratch_folder() as folder:
        dev = launcher.Launcher(folder).start_dev()
        try:
            dev.wait_for_ready_line()
            admin = ("rangedb-cli", "--endpoints", dev.address, "--timeout", "1m", "--output", "json", "admin")
            run(*admin, "debug", "bundle", str(folder / "bundle.tar.gz"))
            cluster = json.loads(run(*admin, "config", "list"))
        finally:
            dev.kill()
        parts = {}
        with tarfile.open(folder / "bundle.tar.gz") as bundle:
            for name in bundle.getnames():
                if (part := re.search(r"/(\w+)-.*/settings.json", name)) and (file := bundle.extractfile(name)):
                    parts[part[1]] = dict(flatten(json.load(file)))
        return parts, cluster


def default(field: Field, argument: Argument, running: dict[str, str]) -> str:
    """`dev` chooses addresses, folders and memory limits by the machine. Those have a default in the help, or none."""
    if argument.default:
        return prose(argument.default)
    if field.type.startswith(("Option<", "Vec<")):
        return ""
    if field.type == "bool" and argument.flag:
        return "false"
    return running[field.name]


def rows(process: str, running: dict[str, str], notes: Notes, shared: bool = False) -> Iterator[tuple[str, str, str]]:
    command, path = PROCESSES[process]
    arguments = {it.flag: it for it in Help(*command.split()).arguments}
    declared = list(fields("Settings", path))
    if running and (differing := set(running) ^ {field.name for field in declared}):
        sys.exit(f"{command} and {path} differ in {sorted(differing)}: rebuild it, or adapt tests/interface/reference")
    for field in declared:
        if field.name.startswith(SHARED) == shared:
            flag = "--" + re.sub("[._]", "-", field.name)
            argument = arguments.get(flag) or arguments.get(flag.replace("--log-", "--")) or Argument("", "", "")
            name = f"`{field.name}`" + (f" (`{argument.flag}`)" if argument.flag else "")
            meaning = notes.describe(f"{process}.{field.name}", field.description or argument.meaning)
            yield name, default(field, argument, running), meaning


def sections(notes: Notes) -> dict[str, str]:
    parts, cluster = read_running()
    tables = {process: list(rows(process, parts.get(process, {}), notes)) for process in PROCESSES}
    tables["shared"] = list(rows("node", parts["node"], notes, shared=True))
    tables["cluster"] = [
        (f"`{it['name']}`", it["default"], notes.describe(f"cluster.{it['name']}", it["description"])) for it in cluster
    ]
    return {name: table(HEAD, lines) for name, lines in tables.items()}
