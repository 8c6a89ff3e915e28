"""Random requests of etcd's API, valid and invalid, on few keys and leases so that they meet each other.

Keys and values are bytes, and revisions are those of etcd. `compare.py` translates both.
"""

import random

KEYS = sorted(
    [b"\0", b"z", b"\xff\xff"]
    + [first + rest for first in (b"a", b"b", b"c") for rest in (b"", b"\0", b"/1", b"/2", b"\xff")]
)
VALUES = [b"", b"0", b"1", b"2", b"\0\xff"]
LEASES = [1, 2, 3, -4, 2**63 - 1]
FROM_KEY = b"\0"
# No lease expires during a run.
TTL = 30_000
FILTERS = ["min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"]
OPERANDS = {
    "VERSION": "version",
    "CREATE": "create_revision",
    "MOD": "mod_revision",
    "VALUE": "value",
    "LEASE": "lease",
}


def operations(txn):
    """Those of all branches, at any depth, as pairs of kind and request."""
    for operation in txn.get("success", []) + txn.get("failure", []):
        for kind, request in operation.items():
            yield from operations(request) if kind == "request_txn" else [(kind, request)]


class Requests:
    """The driver keeps `revision`, `compacted` and `seen`, the last known state of each key, up to date."""

    def __init__(self, seed):
        self.random, self.revision, self.compacted, self.seen = random.Random(seed), 1, 0, {}

    def chance(self, percent):
        return self.random.random() * 100 < percent

    def flags(self, **percents):
        return {name: True for name, percent in percents.items() if self.chance(percent)}

    def next(self):
        """The path of a call, and its request."""
        calls = [
            (25, "kv/range", self.range),
            (22, "kv/put", self.put),
            (5, "kv/deleterange", self.delete),
            (35, "kv/txn", self.txn),
            (0.5, "kv/compaction", self.compact),
            (4, "lease/grant", self.grant),
            (1.5, "lease/revoke", self.lease),
            (1.5, "lease/keepalive", self.lease),
            (2.5, "lease/timetolive", lambda: self.lease() | self.flags(keys=80)),
            (0.5, "lease/leases", dict),
            (1.5, "watch", self.watch),
        ]
        _, path, make = self.random.choices(calls, [it[0] for it in calls])[0]
        return path, make()

    def key(self):
        return b"" if self.chance(0.5) else self.random.choice(KEYS)

    def span(self, single_percent):
        key = self.key()
        if self.chance(single_percent):
            return {"key": key}
        later = [it for it in KEYS if it > key] or [FROM_KEY]
        ends = [FROM_KEY, self.random.choice(KEYS), key + b"\0", later[0], *self.random.choices(later, k=4)]
        return {"key": key, "range_end": self.random.choice(ends)}

    def some_revision(self):
        """The next revision is left out: it has no counterpart where revisions have gaps."""
        if self.chance(10):
            return self.random.choice([self.revision + 2, 2**62, -2, 1, self.compacted, self.compacted - 1 or 1])
        return max(1, self.revision - int(self.random.expovariate(1 / 15)))

    def revision_to_read(self):
        # etcd's Txn takes -1 for the present until the first compaction.
        revision = self.some_revision()
        return -2 if revision == -1 else revision

    def range(self):
        request = self.span(30) | self.flags(keys_only=15, count_only=10, serializable=10)
        if self.chance(45):
            request["limit"] = self.random.choice([1, 1, 2, 3, 5, 100, -1])
        if self.chance(25):
            request["revision"] = self.revision_to_read()
        if self.chance(35):
            request["sort_order"] = self.random.choice(["ASCEND", "DESCEND"])
        if self.chance(30):
            request["sort_target"] = self.random.choice(["VERSION", "CREATE", "MOD", "VALUE"])
        if request.get("sort_target") == "VALUE" and "keys_only" in request:
            # Equal values cannot be recognised in this answer. etcd keeps the order of up to six.
            request |= {"key": b"b", "range_end": b"c"}
        return request | {name: self.some_revision() for name in FILTERS if self.chance(6)}

    def put(self):
        request = {"key": self.key()} | self.flags(prev_kv=40, ignore_value=7, ignore_lease=7)
        if "ignore_value" not in request or self.chance(10):
            request["value"] = self.value()
        if self.chance(5 if "ignore_lease" in request else 25):
            request["lease"] = self.random.choice(LEASES)
        return request

    def value(self):
        if self.chance(0.2):
            return self.random.randbytes(self.random.choice([300, 1500, 1500, 70_000]))
        # Above the limit of a request, and below that of a message.
        return bytes(1_600_000) if self.chance(0.02) else self.random.choice(VALUES)

    def delete(self):
        return self.span(65) | self.flags(prev_kv=50)

    def comparison(self):
        span, target = self.span(80), self.random.choice(list(OPERANDS))
        # The operand of another target counts as zero.
        field = OPERANDS[self.random.choice(list(OPERANDS)) if self.chance(3) else target]
        operand = {
            "version": self.random.randrange(4),
            "value": self.random.choice(VALUES),
            "lease": self.random.choice([0, *LEASES]),
        }.get(field, 0 if self.chance(30) else self.some_revision())
        if self.chance(50):
            operand = self.seen.get(span["key"], {}).get(field, operand)
        result = self.random.choice(["EQUAL", "EQUAL", "GREATER", "LESS", "NOT_EQUAL"])
        return span | {"target": target, "result": result, field: operand}

    def operation(self, depth):
        kinds = [("request_range", self.range), ("request_put", self.put), ("request_delete_range", self.delete)]
        kinds.append(("request_txn", lambda: self.txn(depth + 1)))
        kind, make = self.random.choices(kinds, [35, 42, 13, 10 if depth < 2 else 0])[0]
        return {} if self.chance(0.1) else {kind: make()}

    def txn(self, depth=0):
        def some(make):
            return [make() for _ in range(self.random.choice([0, 1, 1, 1, 2, 2, 3]))]

        txn = {"compare": some(self.comparison)}
        txn |= {branch: some(lambda: self.operation(depth)) for branch in ("success", "failure")}
        if self.chance(0.4):
            count = self.random.choice([124, 126, 128, 129])
            txn["compare"] = [{"key": b"z", "result": "GREATER", "version": -1}] * count
        if any(kind == "request_delete_range" and it.get("range_end") == FROM_KEY for kind, it in operations(txn)):
            # etcd overlooks that such a deletion covers a put, and crashes if the put then keeps a part of the key.
            for _, request in operations(txn):
                request.pop("ignore_value", None)
                request.pop("ignore_lease", None)
        return txn

    def compact(self):
        # etcd accepts revision 0 once.
        return {"revision": self.some_revision() or -1, "physical": True}

    def lease(self):
        return {"ID": 0 if self.chance(3) else self.random.choice(LEASES)}

    def grant(self):
        return {"ID": self.random.choice(LEASES), "TTL": 9_000_000_001 if self.chance(3) else TTL}

    def watch(self):
        request = self.span(30) | self.flags(prev_kv=60)
        request["key"] = request["key"] or b"a"
        if self.chance(25):
            request["filters"] = [self.random.choice(["NOPUT", "NODELETE"])]
        if self.chance(50):
            start = max(1, self.revision - int(self.random.expovariate(1 / 40)))
            # At the compacted revision itself etcd 3.5.1 loses deletions and previous values.
            if start != self.compacted:
                request["start_revision"] = start
        return request
