"""Permissions, rate limits and the audit log are the same whichever gateway does the work."""

import http.client
import json
import re
import ssl
import uuid
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import NamedTuple

import grpc
from calls import EtcdClient, encode
from clusters import ETCD_PORT, HTTP_PORT, RangeDb, address, following
from launcher import WAIT_SECONDS, fetch, wait_until
from rangedb import Client, RangeDBError
from rangedb.v1 import key_value_pb2 as keys
from rangedb.v1 import transactions_pb2 as wire
from rangedb.v1.key_value_pb2_grpc import KeyValueStub
from rangedb.v1.transactions_pb2_grpc import TransactionsStub
from sites import SITES, Link, Sites, host

PASSWORD = "a test's password"
# The users may write the first two keys, which lie in two ranges.
FIRST, SECOND, READABLE, HIDDEN = b"a/1", b"a/2", b"z/readable", b"z/hidden"
GRANTS = ("write:a/", "read:z/readable", "write:etcd/k/own/")
# It is small enough to be forwarded, and uses up a limit of one unit a second for 45 seconds.
COSTLY_VALUE = "v" * (60 << 10)
REFUSAL = "(?i)permission.?denied|belongs to another caller"
FORWARDED = re.compile(r'^rangedb_gateway_forwarded_calls_total\{result="(\w+)"\} (\d+)', re.MULTILINE)


class SecureRangeDb(RangeDb):
    def prepare(self) -> None:
        folder = self.launcher.folder
        self.certs, self.node_certs = folder / "authority", folder / "node-certs"
        self.cli("cert", "create-ca", "--certs-dir", self.certs)
        self.cli("cert", "create-node", *map(host, SITES), "--out", self.node_certs, "--certs-dir", self.certs)
        self.launcher.authority = self.certs / "ca.crt"

    def security_flags(self, site: int) -> list[str]:
        config = self.launcher.folder / f"server-{site}.json"
        config.write_text(json.dumps({"gateway": {"audit_log": f"{self.launcher.folder}/audit-{site}"}}))
        return ["--certs-dir", str(self.node_certs), "--config", str(config)]

    def wait_until_ready(self) -> None:
        key = self.launcher.folder / "data-1/placement/first-admin-key"
        self.launcher.environment |= {"RANGEDB_CERTS_DIR": str(self.certs), "RANGEDB_API_KEY_FILE": str(key)}
        super().wait_until_ready()

    def get(self, site: int, path: str) -> str:
        return fetch(f"https://{address(site, HTTP_PORT)}{path}", authority=self.launcher.authority) or ""

    def forwarded(self, site: int) -> Counter[str]:
        counts = FORWARDED.findall(self.get(site, "/metrics"))
        assert counts, "the metric is missing"
        return Counter({result: int(count) for result, count in counts})

    def audited(self, site: int) -> Counter[str]:
        """The lines about users, without times. They are written in order, so an anonymous refusal marks their end."""
        files = [self.launcher.folder / f"audit-{site}{suffix}" for suffix in ("", ".refused")]
        marker = f"/keys/{uuid.uuid4()}"
        wait_until("the refusal is audited", lambda: not self.get(site, marker) and marker in files[1].read_text())
        lines = [json.loads(line) for file in files for line in file.read_text().splitlines() if '"user:' in line]
        return Counter(json.dumps(line | {"time": None}) for line in lines)


class User:
    """A user who is logged in at both ports of a site. The calls return answers without versions."""

    def __init__(self, cluster: SecureRangeDb, site: int, name: str, resources: ExitStack) -> None:
        self.site, self.etcd = site, EtcdClient(site)
        context = ssl.create_default_context(cafile=cluster.launcher.authority)
        self.etcd.connection = http.client.HTTPSConnection(host(site), ETCD_PORT, timeout=30, context=context)
        self.etcd.headers["Authorization"] = self.etcd.call("auth/authenticate", name=name, password=PASSWORD)["token"]
        self.client = resources.enter_context(Client(address(site), certs_dir=cluster.certs, login=(name, PASSWORD)))
        self.key_value = KeyValueStub(self.client.channel())
        self.transactions = TransactionsStub(self.client.channel())

    def begin(self, pessimistic: bool = False) -> bytes:
        request = wire.BeginRequest(isolation=wire.ISOLATION_SERIALIZABLE, pessimistic=pessimistic)
        return bytes(self.transactions.Begin(request, WAIT_SECONDS).token)

    def commit(self, token: bytes, written: bytes = SECOND, read: bytes = READABLE) -> bool:
        writes = [wire.TransactionWrite(key=key, put=b"committed") for key in (FIRST, written)]
        request = wire.CommitRequest(token=token, writes=writes, reads=wire.TransactionReads(keys=[read]))
        return bool(self.transactions.Commit(iter([request]), WAIT_SECONDS).version)

    def acquire(self, token: bytes, written: bytes = SECOND) -> list[bytes]:
        writes = [wire.TransactionWrite(key=key, put=b"acquired") for key in (FIRST, written)]
        answer = self.transactions.Acquire(wire.AcquireRequest(token=token, writes=writes, read=True), WAIT_SECONDS)
        self.transactions.Rollback(wire.RollbackRequest(token=answer.token), WAIT_SECONDS)
        return [it.value for it in answer.values]

    def conditional(self, tested: bytes = READABLE, otherwise: bytes = SECOND, value: str = "v") -> bool:
        """The client's own method would send a transaction."""

        def put(key: bytes, text: str = "") -> list[keys.ConditionalOperation]:
            return [keys.ConditionalOperation(write=wire.TransactionWrite(key=key, put=text.encode()))]

        condition = keys.KeyCondition(key=tested, absent=keys.KeyCondition.Absent())
        request = keys.ConditionalRequest(conditions=[condition], then=put(FIRST, value), otherwise=put(otherwise))
        return bool(self.key_value.Conditional(request, WAIT_SECONDS).succeeded)

    def lease_with(self, key: str) -> str:
        lease = self.etcd.grant()
        self.etcd.put(key, lease=lease)
        return lease

    def revoke(self, lease: str) -> bool:
        return "header" in self.etcd.call("lease/revoke", ID=lease)


class Outcome(NamedTuple):
    answer: str
    audited: list[str]
    forwarded: list[str]


def observe(cluster: SecureRangeDb, user: User, call: Callable[[User], object]) -> Outcome:
    """Fails if another server than the user's audits anything."""
    audited, forwarded = {site: cluster.audited(site) for site in SITES}, cluster.forwarded(user.site)
    try:
        answer = f"allowed: {call(user)}"
    except grpc.RpcError as error:
        answer = f"{error.code()}: {error.details()}"
    except (RangeDBError, OSError) as error:
        answer = repr(error)
    lines = {site: list((cluster.audited(site) - audited[site]).elements()) for site in SITES}
    outcome = Outcome(answer, lines.pop(user.site), list((cluster.forwarded(user.site) - forwarded).elements()))
    print(f"  site {user.site}: {outcome}")
    assert not any(lines.values()), f"other servers have audited the call: {lines}"
    return outcome


def check_permissions(cluster: SecureRangeDb, near: User, far: User, other: User) -> None:
    own, foreign = {it: other.lease_with(f"/own/{it.site}") for it in (near, far)}, other.lease_with("/foreign")
    # With what becomes of the far call. Only the allowed ones are answered by the receiver.
    calls: dict[str, tuple[Callable[[User], object], list[str]]] = {
        "Commit": (lambda it: it.commit(it.begin()), ["answered"]),
        "Acquire": (lambda it: it.acquire(it.begin(True)), ["answered"]),
        "Conditional": (User.conditional, ["answered"]),
        "DeleteRange": (lambda it: bool(it.client.delete_range(prefix="a/")), ["answered"]),
        "etcd's put": (lambda it: bool(it.etcd.put("/own/key")), ["answered"]),
        "revocation": (lambda it: it.revoke(own[it]), ["answered"]),
        "Commit of a forbidden write": (lambda it: it.commit(it.begin(), written=READABLE), []),
        "Commit of a forbidden read": (lambda it: it.commit(it.begin(), read=HIDDEN), []),
        "Commit with another user's token": (lambda it: it.commit(other.begin()), []),
        "forbidden Acquire": (lambda it: it.acquire(it.begin(True), READABLE), []),
        "Acquire with another user's token": (lambda it: it.acquire(other.begin(True)), []),
        "forbidden condition": (lambda it: it.conditional(tested=HIDDEN), []),
        "forbidden branch": (lambda it: it.conditional(otherwise=READABLE), []),
        "forbidden DeleteRange": (lambda it: it.client.delete_range("a/", "b"), []),
        "forbidden put of etcd": (lambda it: it.etcd.put("/forbidden"), ["declined"]),
        "put with the lease of a forbidden key": (lambda it: it.etcd.put("/own/leased", lease=foreign), ["declined"]),
        "revocation with a forbidden key": (lambda it: it.revoke(foreign), ["declined"]),
    }
    for name, (call, forwarded) in calls.items():
        print(name)
        expected, is_allowed = observe(cluster, near, call), forwarded == ["answered"]
        assert re.search("^allowed" if is_allowed else REFUSAL, expected.answer), name
        assert (len(expected.audited), expected.forwarded) == (0 if is_allowed else 1, []), name
        assert observe(cluster, far, call) == expected._replace(forwarded=forwarded), name
    assert other.client.get_many([FIRST, SECOND, READABLE]) == [None] * 3, "a refused call has written"
    # The port may have closed the idle connection. The call opens another one.
    other.etcd.connection.close()
    left = other.etcd.call("kv/range", key=encode("/"), range_end=encode("0"))["kvs"]
    assert [it["key"] for it in left] == [encode("/foreign"), encode("/own/key")], left


def check_rate_limit(cluster: SecureRangeDb, users: list[User], call: Callable[[User], object], refusal: str) -> None:
    """The second user is at the receiver. The first leaves its limit unused, and the third is served beyond it."""
    for user, forwarded in zip(users, (["answered"], [], ["answered"])):
        assert observe(cluster, user, call) == Outcome("allowed: True", [], forwarded)
        refused = observe(cluster, user, call)
        assert refusal in refused.answer and not refused.audited + refused.forwarded, refused


def wait_for_forwarding(cluster: SecureRangeDb, user: User) -> None:
    """A gateway first has to learn the leaders and their distance."""

    def is_forwarding() -> bool:
        user.client.get_many([FIRST, SECOND, READABLE])
        before = cluster.forwarded(user.site)
        user.conditional()
        user.etcd.put("/own/key")
        return cluster.forwarded(user.site) - before == {"answered": 2}

    wait_until(f"site {user.site} forwards calls", is_forwarding)


def main() -> None:
    sites = Sites()
    sites.set_links(Link(40))
    cluster = SecureRangeDb(sites)
    with cluster.running(), ExitStack() as resources:

        def log_in(name: str, *at: int) -> list[User]:
            return [User(cluster, site, name, resources) for site in at]

        cluster.cli("auth", "role", "create", "some", *(f"--grant={it}" for it in GRANTS))
        for name, role, limit in ("ann", "some", 0), ("bob", "writer", 0), ("cy", "some", 1), ("di", "some", 1):
            cluster.cli("auth", "user", "create", name, "--role", role, "--rate-limit", limit, stdin=PASSWORD)
        cluster.admin("ranges", "split", "--at", SECOND.decode())
        leader = cluster.gather_leaders()
        order = following(leader), leader, following(following(leader))
        far, near, third = log_in("ann", *order)
        for user in far, third:
            wait_for_forwarding(cluster, user)
        check_permissions(cluster, near, far, *log_in("bob", leader))
        print("rate limits")
        check_rate_limit(cluster, log_in("cy", *order), lambda it: it.conditional(value=COSTLY_VALUE), "EXHAUSTED")
        check_rate_limit(
            cluster, log_in("di", *order), lambda it: bool(it.etcd.put("/own/key", COSTLY_VALUE)), "too many requests"
        )


if __name__ == "__main__":
    main()
