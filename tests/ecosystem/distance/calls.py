"""The calls that the benchmark times: those of the Python client, and those of etcd's API as JSON."""

import base64
import http.client
import json
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any

from clusters import ETCD_PORT, address
from rangedb import Client
from sites import host

Calls = dict[str, Callable[[], object]]
VALUE = "v" * 100


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class EtcdClient:
    """One connection to the etcd port of a site. A call that fails raises `OSError`."""

    def __init__(self, site: int) -> None:
        self.connection = http.client.HTTPConnection(host(site), ETCD_PORT, timeout=30)
        self.headers: dict[str, str] = {}

    def send(self, route: str, **request: object) -> http.client.HTTPResponse:
        self.connection.request("POST", f"/v3/{route}", json.dumps(request).encode(), self.headers)
        response = self.connection.getresponse()
        if response.status != 200:
            raise OSError(f"{route}: {response.read().decode()}")
        return response

    def call(self, route: str, **request: object) -> Any:
        return json.load(self.send(route, **request))

    def put(self, key: str, value: str = VALUE, **options: object) -> int:
        """Returns the revision."""
        return int(self.call("kv/put", key=encode(key), value=encode(value), **options)["header"]["revision"])

    def grant(self) -> str:
        return str(self.call("lease/grant", TTL=600)["ID"])

    def watch(self, key: str) -> Iterator[Any]:
        """The later states of a key. It takes the connection."""
        lines = self.send("watch", create_request={"key": encode(key)})
        assert json.loads(lines.readline())["result"]["created"]
        return (event["kv"] for line in lines for event in json.loads(line)["result"].get("events", []))

    def transfer(self) -> None:
        keys = [encode("from"), encode("to")]
        read = self.call("kv/txn", success=[{"request_range": {"key": key}} for key in keys])["responses"]
        revisions = [it["response_range"].get("kvs", [{}])[0].get("mod_revision", 0) for it in read]
        compare = [{"key": key, "target": "MOD", "mod_revision": it} for key, it in zip(keys, revisions)]
        puts = [{"request_put": {"key": key, "value": encode(VALUE)}} for key in keys]
        assert self.call("kv/txn", compare=compare, success=puts)["succeeded"]


def etcd_calls(site: int) -> Calls:
    client = EtcdClient(site)
    lease = client.grant()
    puts = [{"request_put": {"key": encode(key), "value": encode(VALUE)}} for key in "xy"]
    return {
        "etcd: put": lambda: client.put("key"),
        "etcd: get": lambda: client.call("kv/range", key=encode("key")),
        "etcd: serializable get": lambda: client.call("kv/range", key=encode("key"), serializable=True),
        "etcd: put with a lease": lambda: client.put(uuid.uuid4().hex, lease=lease),
        "etcd: Txn of two puts": lambda: client.call("kv/txn", success=puts),
        "etcd: transfer": client.transfer,
        "etcd: lease grant": client.grant,
        "etcd: renewal": lambda: client.call("lease/keepalive", ID=lease)["result"],
        "etcd: lock": lambda: client.call("lock/lock", name=encode(uuid.uuid4().hex), lease=lease),
    }


def native_calls(site: int, resources: ExitStack) -> Calls:
    # A stale read shows its client's own writes, which a follower can serve only after a while.
    client, reader = (resources.enter_context(Client(address(site))) for _ in range(2))

    def transact(reads: Sequence[str], writes: Sequence[str], **options: Any) -> None:
        def body(transaction: Any) -> None:
            transaction.get_many(reads)
            for key in writes:
                transaction.put(key, VALUE)

        client.transact(body, **options)

    one_range, two_ranges = ["a1", "a2"], ["a1", "z1"]
    ten_keys = [f"{letter}{number}" for letter in "az" for number in range(5)]
    return {
        "put": lambda: client.put("a1", VALUE),
        "get": lambda: client.get("a1"),
        "batch over two ranges": lambda: client.batch(dict.fromkeys(two_ranges, VALUE)),
        "read-only transaction": lambda: transact(two_ranges, []),
        "transfer": lambda: transact(one_range, one_range),
        "read one range, write another": lambda: transact(["z1"], ["a1"]),
        "read a third key, write two ranges": lambda: transact(["a2"], two_ranges),
        "pessimistic, two keys": lambda: transact(one_range, one_range, for_update=one_range),
        "pessimistic, two ranges": lambda: transact(two_ranges, two_ranges, for_update=two_ranges),
        "pessimistic, ten keys in two ranges": lambda: transact(ten_keys, ten_keys, for_update=ten_keys),
        "lock": lambda: resources.callback(client.lock(f"a/{uuid.uuid4()}").release),
        "get with max_age": lambda: reader.get("a1", max_age=10),
    }
