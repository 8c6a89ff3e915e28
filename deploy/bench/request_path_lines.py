"""Counts the lines of the request path in commits: `python3 deploy/bench/request_path_lines.py COMMIT...`.

The path leads from the gateway's socket to the node's proposal or read. Files count whole, without their tests. The
patterns also name former places of files, so that commits can be compared.
"""

import re
import subprocess
import sys

GATEWAY, NODE = "gateway/(core/)?src/", "storage-node/src/"

# Files in the folders below that serve other calls.
OTHER_CALLS = (
    GATEWAY + r"api/grpc/(admin|auth|backups|diagnostics|queries|replication|transactions|watch)\.rs",
    GATEWAY + "api/(rest/|etcd|conditional|console/|inspection)",
    GATEWAY + "operations/(reclaim|verify_range|query/)",
    GATEWAY + "transaction/commit/urgent",
    NODE + "(service|api)/(notify_changes|standalone)",
    NODE + "execution/(read/history|read/query/|write/increment/|txn/standalone|txn/guards)",
    NODE + "execution/state/(allowance|keyspaces|recency|write_pacer)",
    NODE + "execution/(keyspaces/(?!admission)|deadlock|closed_timestamps|indexes)",
)
BATCH = (
    GATEWAY + r"transaction/(mod|batch|batch_size|commit|commit/\w+|commit_window|condensed_spans|digest)\.rs",
    GATEWAY + r"transaction/(intent_conflict|range_batches|resolved_primaries|restarts|status_check|steps|write)\.rs",
    GATEWAY + "dispatch/resolver",
    NODE + "((service|api)/steps|execution/txn/)",
    NODE + "execution/state/recent_transactions",
)
PLAIN = (
    r"common/grpc/src/(accept|applications|authority|connections?|connector|corked|lib|server|services|(security/)?stream)\.rs",
    "common/grpc/src/turn",
    "common/service/src/(calls/(?!http_layer)|memory/budget|server/direct|server/shared_port)",
    "common/(types/src/(backoff|pacer)|placement-client/src/(fetcher|timestamps))",
    "proto/src/codec",
    GATEWAY + r"(api/|admission/|dispatch/|operations/|reads/|nodes/|routing/|errors|backoff)",
    GATEWAY + r"auth/(layer|caller|authorized|needs|closed|stores|rate_limit)\.rs",
    GATEWAY + "cluster/(closed|history_start|topology)",
    NODE + "(service/|api/|execution/|keyspaces/admission|metric_macro)",
)


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], text=True)


def matches(patterns: tuple[str, ...], path: str) -> bool:
    return any(re.match(pattern, path) for pattern in patterns)


def without_tests(text: str) -> tuple[list[str], list[str]]:
    """The lines outside of `#[cfg(test)]` items, and the names of modules for tests. Relies on rustfmt's layout."""
    kept: list[str] = []
    modules: list[str] = []
    lines = iter(text.splitlines())
    for line in lines:
        marked = re.match(r"(\s*)#\[cfg\(test\)\]", line)
        if not marked:
            kept.append(line)
            continue
        while kept and re.match(r"\s*(///|#\[|$)", kept[-1]):
            kept.pop()
        item = next(it for it in lines if not it.lstrip().startswith(("#[", "//")))
        if item.endswith((";", ",", "}")):
            modules += re.findall(r"mod (\w+);", item)
        else:
            next(it for it in lines if it in (marked[1] + "}", marked[1] + "};"))
    return kept, modules


def files_of(commit: str) -> dict[str, list[str]]:
    files: dict[str, list[str]] = {}
    for_tests = [r".*[/_]tests?(/|\.rs)", ".*/testing"]
    for path in git("ls-tree", "-r", "--full-tree", "--name-only", commit).splitlines():
        if path.endswith(".rs") and matches(BATCH + PLAIN, path) and not matches((*OTHER_CALLS, *for_tests[:2]), path):
            files[path], modules = without_tests(git("show", f"{commit}:{path}"))
            folder = re.sub(r"(/mod|/lib)?\.rs$", "", path)
            for_tests += [rf"{folder}/{module}(/|\.rs)" for module in modules]
    return {path: lines for path, lines in files.items() if not matches(tuple(for_tests), path)}


def main() -> None:
    for commit in sys.argv[1:] or ["HEAD"]:
        files = files_of(commit)
        for name, is_batch in (("put, get, scan and Pipeline", False), ("further for a batch", True)):
            lines = [line.strip() for path, of in files.items() if matches(BATCH, path) == is_batch for line in of]
            code = [line for line in lines if line and not line.startswith("//")]
            print(f"{commit}: {name}: {len(lines)} lines, {len(code)} without comments and blank lines")


if __name__ == "__main__":
    main()
