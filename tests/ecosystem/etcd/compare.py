"""Sends the same random calls to RangeDB and to etcd, and compares answers, errors and the events of watches.

    compare.py [--calls N] [--seeds N] [--seed N]

Each seed has servers of its own, and every second one a store of several ranges. Every write pairs a revision of etcd
with one of RangeDB; requests and answers are translated by these pairs. Not compared, because they are documented
differences: the order of the events of one revision, the events of a key that one Txn changes twice, and the order of
keys that a sort finds equal. All kinds of differences of a run are reported, each with its first example.
"""

import argparse
import base64
import bisect
import collections
import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import random
import sys

from harness import STORE, Dev, Etcd
from launcher import WAIT_SECONDS, scratch_folder
from random_calls import FILTERS, FROM_KEY, LEASES, OPERANDS, Requests

BYTES = {"key", "range_end", "value"}
NUMBERS = {"version", "lease", "count", "deleted", "ID", "TTL", "grantedTTL", "watch_id"}
REVISIONS = {"revision", "create_revision", "mod_revision", "start_revision", "compact_revision", *FILTERS}
# Added to a revision that etcd has not reached.
FUTURE = 10**13
WATCHES_MAX = 3
DIFFERENCES_MAX = 200
# Leases and attachments lie outside of these keys' ranges.
SPLIT_KEYS = ["ka", "kb/1", "kc", "l"]
# What a run of this many calls must have met.
COVERING_CALLS = 10_000
COVERED = [
    "key is not provided",
    "key not found",
    "value is provided",
    "lease is provided",
    "too many operations",
    "duplicate key",
    "has been compacted",
    "future revision",
    "lease not found",
    "lease already exists",
    "too large lease TTL",
    "events",
]


def translated(message, convert, name=None):
    """Applies `convert(name, value)` to every plain field."""
    if isinstance(message, dict):
        return {key: translated(value, convert, key) for key, value in message.items()}
    if isinstance(message, list):
        return [translated(it, convert, name) for it in message]
    return convert(name, message)


def decoded(name, value):
    if name in BYTES or name == "keys":
        return base64.b64decode(value)
    return int(value) if name in NUMBERS or name in REVISIONS else value


class Server:
    """The JSON routes of one server."""

    def __init__(self, url):
        self.host = url.removeprefix("http://")
        self.connection = self.connect()

    def connect(self):
        return http.client.HTTPConnection(self.host, timeout=WAIT_SECONDS)

    @staticmethod
    def send(connection, path, request):
        body = json.dumps(request, default=lambda it: base64.b64encode(it).decode())
        connection.request("POST", f"/v3/{path}", body.encode())
        return connection.getresponse()

    @staticmethod
    def parse(text):
        answer = json.loads(text)
        return translated(answer.get("result", answer), decoded)

    def call(self, path, request):
        response = self.send(self.connection, path, request)
        return self.parse(response.read()) | {"status": response.status}


class Watch:
    def __init__(self, server, request):
        self.connection = server.connect()
        self.response = server.send(self.connection, "watch", {"create_request": request})

    def next(self):
        return Server.parse(self.response.readline())

    def events_until(self, revision):
        """Also returns the last response if that has ended the watch."""
        events = []
        while not events or events[-1]["kv"]["mod_revision"] < revision:
            response = self.next()
            if "events" not in response:
                return [*events, response]
            revisions = [it["kv"]["mod_revision"] for it in response["events"]]
            assert revisions == sorted(revisions) and revisions[-1] <= response["header"]["revision"], response
            assert not events or events[-1]["kv"]["mod_revision"] < revisions[0], f"a divided revision: {response}"
            events += response["events"]
        return events


def executed(txn, answer):
    """The operations that a Txn has run: their kinds, requests and answers."""
    branch = txn.get("success" if answer.get("succeeded") else "failure", [])
    for operation, result in zip(branch, answer.get("responses", [])):
        for (kind, request), own in zip(operation.items(), result.values()):
            yield from executed(request, own) if kind == "request_txn" else [(kind, request, own)]


def order_ties(request, answer):
    """etcd's sort is not stable. If the limit has cut through equal keys, only their sorted field remains."""
    field, keys = OPERANDS.get(request.get("sort_target")), answer.get("kvs")
    if not field or not keys or (field == "value" and request.get("keys_only")):
        return
    groups = [sorted(it, key=lambda kv: kv["key"]) for _, it in itertools.groupby(keys, lambda kv: kv.get(field))]
    if answer.get("more"):
        groups[-1] = [{field: it.get(field)} for it in groups[-1]]
    answer["kvs"] = [it for group in groups for it in group]


def normalise(path, request, answer):
    """Removes what may differ between two correct servers."""
    if "header" in answer:
        answer["header"] = {name: value if name == "revision" else "set" for name, value in answer["header"].items()}
    if path == "kv/range":
        order_ties(request, answer)
    elif path == "kv/txn":
        for _, inner, own in executed(request, answer):
            order_ties(inner, own)
    elif path == "lease/timetolive":
        answer.get("keys", []).sort()
        if 0 < answer.get("TTL", 0) <= answer.get("grantedTTL", 0):
            answer["TTL"] = "some"
    elif path == "lease/leases":
        answer.get("leases", []).sort(key=lambda it: it["ID"])
    return answer


def first_difference(expected, found):
    """The path of a field that differs, without indexes."""
    if isinstance(expected, dict) and isinstance(found, dict):
        name = next(it for it in sorted(expected.keys() | found.keys()) if expected.get(it) != found.get(it))
        return f".{name}{first_difference(expected.get(name), found.get(name))}"
    if isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        return next(first_difference(*pair) for pair in zip(expected, found) if pair[0] != pair[1])
    return ""


def covers(span, key):
    end = span.get("range_end", span["key"] + b"\0")
    return span["key"] <= key and (end == FROM_KEY or key < end)


class Comparison:
    def __init__(self, seed, etcd, ours):
        self.seed, self.etcd, self.ours, self.requests = seed, etcd, ours, Requests(seed)
        self.newest = ours.call("kv/range", {"key": b"a"})["header"]["revision"]
        # RangeDB's revision for each of etcd's.
        self.revisions = [0, self.newest]
        self.watches, self.changed_twice = [], set()
        self.counts, self.differences, self.examples = collections.Counter(), collections.Counter(), {}

    def to_ours(self, name, value):
        if name not in REVISIONS or value <= 0:
            return value
        return self.revisions[value] if value < len(self.revisions) else value + FUTURE

    def to_etcd(self, name, value):
        """A header may lie between two writes. All other revisions are those of writes."""
        if name not in REVISIONS:
            return value
        index = bisect.bisect_right(self.revisions, value) - 1
        return index if name == "revision" or self.revisions[index] == value else f"unknown {value}"

    def report(self, kind, request, expected, found):
        self.differences[kind] += 1
        texts = [f"{name}: {it!r:.1500}" for name, it in (("request", request), ("etcd", expected), ("RangeDB", found))]
        self.examples.setdefault(kind, "\n  ".join([f"seed {self.seed}, call {self.counts['calls']}", *texts]))

    def check(self, what, request, expected, found):
        if expected != found:
            self.report(what + first_difference(expected, found), request, expected, found)
        return expected == found

    def call(self, path, request):
        """Returns etcd's answer, and whether RangeDB's is equal."""
        expected, found = self.etcd.call(path, request), self.ours.call(path, translated(request, self.to_ours))
        self.counts.update(["calls", expected.get("message", path)])
        revision = found.get("header", {}).get("revision", self.newest)
        has_written = expected.get("header", {}).get("revision", 0) > self.requests.revision
        if revision < self.newest + has_written:
            self.report(f"{path}: the revision has not risen", request, self.newest, found)
        self.newest = max(self.newest, revision)
        if has_written:
            self.requests.revision += 1
            self.revisions.append(self.newest)
        self.note(path, request, expected)
        found = normalise(path, request, translated(found, self.to_etcd))
        return expected, self.check(path, request, normalise(path, request, expected), found)

    def note(self, path, request, answer):
        self.requests.seen |= {it["key"]: it for it in answer.get("kvs", []) if len(it.get("value", b"")) < 100}
        if path == "kv/compaction" and "header" in answer:
            self.requests.compacted = request["revision"]
        if path == "kv/txn":
            done = list(executed(request, answer))
            deletions = [it for kind, it, _ in done if kind == "request_delete_range"]
            for key in (it["key"] for kind, it, _ in done if kind == "request_put"):
                if any(covers(it, key) for it in deletions):
                    self.changed_twice.add((self.requests.revision, key))

    def open_watch(self, request):
        pair = Watch(self.etcd, request), Watch(self.ours, translated(request, self.to_ours))
        is_compacted = request.get("start_revision", FUTURE) < self.requests.compacted
        self.counts.update(["calls", "watch"])
        for _ in range(1 + is_compacted):
            expected, found = pair[0].next(), translated(pair[1].next(), self.to_etcd)
            is_equal = self.check("watch", request, normalise("", {}, expected), normalise("", {}, found))
            if expected.get("canceled") or not is_equal:
                for watch in pair:
                    watch.connection.close()
                return
        self.watches.append((request, pair))

    def close_watch(self):
        """Changes the first key of the oldest watch, and compares all events up to that change."""
        request, pair = self.watches.pop(0)
        self.call("kv/put", {"key": request["key"]})
        if request.get("filters") == ["NOPUT"]:
            self.call("kv/deleterange", {"key": request["key"]})
        expected = pair[0].events_until(self.requests.revision)
        found = translated(pair[1].events_until(self.revisions[-1]), self.to_etcd)
        for watch in pair:
            watch.connection.close()

        def comparable(events):
            placed = [((it["kv"]["mod_revision"], it["kv"]["key"]) if "kv" in it else (0, b""), it) for it in events]
            return [it for place, it in sorted(placed, key=lambda it: str(it[0])) if place not in self.changed_twice]

        expected, found = comparable(expected), comparable(found)
        self.counts["events"] += len(expected)
        if request.get("prev_kv") and "start_revision" in request:
            # etcd registers a watch before it notes `prev_kv`, so it may send past events without their previous state.
            for theirs, ours in zip(expected, found):
                if theirs.get("kv", {}).get("version") != 1 and "prev_kv" not in theirs and ours.pop("prev_kv", None):
                    self.counts["previous states that etcd has left out"] += 1
        missing, extra = [it for it in expected if it not in found], [it for it in found if it not in expected]
        self.check("events", request, missing, extra)
        self.check("the number of events", request, len(expected), len(found))

    def close_watches(self):
        while self.watches:
            self.close_watch()

    def start_afresh(self):
        """After a difference, so that its consequences are not reported as further ones."""
        for _, pair in self.watches:
            for watch in pair:
                watch.connection.close()
        self.watches.clear()
        self.call("kv/put", {"key": b"a"})
        self.call("kv/deleterange", {"key": FROM_KEY, "range_end": FROM_KEY})
        for lease in LEASES:
            self.call("lease/revoke", {"ID": lease})
        self.call("kv/compaction", {"revision": self.requests.revision})

    def run(self, calls):
        while self.counts["calls"] < calls and sum(self.differences.values()) < DIFFERENCES_MAX:
            path, request = self.requests.next()
            if path == "watch":
                if len(self.watches) == WATCHES_MAX:
                    self.close_watch()
                self.open_watch(request)
                continue
            if path == "kv/compaction":
                # etcd reads previous values when it sends an event.
                self.close_watches()
            if not self.call(path, request)[1] and path not in ("kv/range", "lease/timetolive", "lease/leases"):
                self.start_afresh()
        self.close_watches()


def compare(seed, calls, etcd_url, our_url):
    comparison = Comparison(seed, Server(etcd_url), Server(our_url))
    try:
        comparison.run(calls)
    except (OSError, ValueError, AssertionError) as error:
        comparison.report("the run has ended early", None, None, error)
    return comparison.counts, comparison.differences, comparison.examples


def start_servers(seed, folder, stack):
    """Returns the URLs of etcd and of RangeDB."""
    quick = ["--unsafe-no-fsync", "--heartbeat-interval=20", "--election-timeout=200"]
    etcd = stack.enter_context(Etcd(folder / f"etcd-{seed}", *quick))
    ours = stack.enter_context(Dev(folder / f"rangedb-{seed}"))
    if seed % 2:
        ours.cli("admin", "config", "set", "range_merge_size", "0B")
        for key in SPLIT_KEYS:
            ours.split_at(STORE + key)
    return etcd.endpoints[0], ours.endpoints[0]


def compare_all(seeds, calls):
    """The result of each seed, from a process of its own."""
    with scratch_folder() as folder, contextlib.ExitStack() as stack:
        with concurrent.futures.ThreadPoolExecutor(len(seeds)) as threads:
            urls = list(threads.map(lambda seed: start_servers(seed, folder, stack), seeds))
        with concurrent.futures.ProcessPoolExecutor(len(seeds)) as processes:
            return list(processes.map(compare, seeds, itertools.repeat(calls), *zip(*urls)))


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--calls", type=int, default=100_000, help="of all seeds together")
    parser.add_argument("--seeds", type=int, default=4)
    parser.add_argument("--seed", type=int, default=os.environ.get("RANGEDB_TEST_SEED") or random.randrange(2**32))
    arguments = parser.parse_args()
    seeds = range(arguments.seed, arguments.seed + arguments.seeds)
    print(f"seeds {seeds[0]} to {seeds[-1]}; --seed N --seeds 1 repeats one", flush=True)
    counts, differences, examples = collections.Counter(), collections.Counter(), {}
    for own in compare_all(seeds, -(-arguments.calls // len(seeds))):
        counts, differences, examples = counts + own[0], differences + own[1], own[2] | examples
    for name, count in counts.most_common():
        print(f"{count:8} {name}")
    for kind, count in differences.most_common():
        print(f"DIFFERENT, {count} times: {kind}; first at {examples[kind]}")
    unmet = [it for it in COVERED if arguments.calls >= COVERING_CALLS and not any(it in name for name in counts)]
    if differences or unmet:
        sys.exit(f"{sum(differences.values())} differences; never met: {unmet or 'nothing'}")
    print(f"{counts['calls']} calls and {counts['events']} events were equal")


if __name__ == "__main__":
    main()
