"""Unchanged kube-apiserver and kube-controller-manager on a store of RangeDB.

Arguments name the parts: `api` and `faults` on a store of several ranges, `move` from etcd, and `snapshot` into etcd
and back; without any, all four.
`reference` runs `api` on etcd. `time [OBJECTS [CLIENTS]]` times the creation of ConfigMaps on etcd and on RangeDB.
"""

import itertools
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from control_plane import ControlPlane, Watch
from harness import STORE, Cluster, Dev, Etcd
from launcher import scratch_folder, wait_until
from test_snapshots import fill, import_file, restored, save, state

# Secrets have no cache, so that every list and watch of them reaches the store.
FLAGS = ["--watch-cache-sizes=secrets#0", "--event-ttl=5s", "--etcd-compaction-interval=20s"]
CONSISTENT_READS = "apiserver_watch_cache_consistent_read_total"
KINDS = ("configmaps", "secrets")
WIDGETS = "/apis/test.example/v1/namespaces/{}/widgets"
DEPLOYMENTS = "/apis/apps/v1/namespaces/{}/deployments"
# Within the objects of both kinds in the namespaces `pages` and `faults`, and between keys and leases.
SPLIT_KEYS = [f"k/registry/{kind}/{space}/o-2" for kind in KINDS for space in ("pages", "faults")] + ["l"]


def say(text):
    print(f"kubernetes: {text}", flush=True)


def in_parallel(work, items, clients=8):
    with ThreadPoolExecutor(clients) as pool:
        return list(pool.map(work, items))


def path_of(namespace, kind):
    return f"/api/v1/namespaces/{namespace}/{kind}"


def named(name, count=0):
    """A ConfigMap or a Secret."""
    return {"metadata": {"name": name, "labels": {"count": str(count)}}}


def version_of(answer):
    return int(answer["metadata"]["resourceVersion"])


def versions_of(items):
    """The resource versions by name, without the object that the controllers add to each namespace."""
    return {it["metadata"]["name"]: version_of(it) for it in items if it["metadata"]["name"] != "kube-root-ca.crt"}


def add_namespace(api, name):
    api("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    return name


def check_custom_resources(api):
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {"group": "test.example", "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"}}
    spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    definition = {"metadata": {"name": "widgets.test.example"}, "spec": spec}
    api("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    widgets = WIDGETS.format(add_namespace(api, "custom"))
    wait_until("widgets are served", lambda: api.call("GET", widgets)[0] == 200)
    for name in "abc":
        api("POST", widgets, {"apiVersion": "test.example/v1", "kind": "Widget", **named(name), "size": 1})
    api("PATCH", f"{widgets}/b", {"size": 2})
    api("DELETE", f"{widgets}/c")
    assert [(it["metadata"]["name"], it["size"]) for it in api("GET", widgets)["items"]] == [("a", 1), ("b", 2)]


def check_paged_lists(api):
    """All pages show the moment of the first one, whatever is written between them."""
    namespace = add_namespace(api, "pages")
    wait_until("the controllers run", lambda: api("GET", path_of(namespace, "configmaps"))["items"])
    for path in (path_of(namespace, kind) for kind in KINDS):
        created = versions_of(in_parallel(lambda n, path=path: api("POST", path, named(f"o-{n}")), range(100, 300)))
        pages = [api("GET", path, limit=60)]
        api("DELETE", f"{path}/o-299")
        api("PATCH", f"{path}/o-250", named("o-250", 1))
        api("POST", path, named("o-300"))
        while token := pages[-1]["metadata"].get("continue"):
            pages.append(api("GET", path, limit=60, **{"continue": token}))
        items = [item for page in pages for item in page["items"]]
        assert list(versions_of(items).items()) == sorted(created.items())
        assert len(set(created.values())) == len(created), "each write has a version of its own"
        remaining = [page["metadata"].get("remainingItemCount") for page in pages]
        assert remaining == [len(items) - 60, len(items) - 120, len(items) - 180, None], remaining


def check_watches(api):
    namespace = add_namespace(api, "watches")
    for path in (path_of(namespace, kind) for kind in KINDS):
        before = api("GET", path)["metadata"]["resourceVersion"]
        live = Watch(api, path, before)
        added, modified = api("POST", path, named("a")), api("PATCH", f"{path}/a", named("a", 1))
        api("DELETE", f"{path}/a")
        events = [it for it in live.until("DELETED", "a") if it[1] == "a"]
        assert events[:2] == [("ADDED", "a", version_of(added)), ("MODIFIED", "a", version_of(modified))], events
        assert len(events) == 3 and events[2][2] > version_of(modified), events
        resumed = Watch(api, path, version_of(added)).until("DELETED", "a")
        assert [it for it in resumed if it[1] == "a"] == events[1:], resumed


def check_conflicts(api):
    path = path_of(add_namespace(api, "conflicts"), "configmaps")
    stale = api("POST", path, named("counter"))
    assert api.call("POST", path, named("counter"))[0] == 409

    def increment(_):
        while True:
            counter = api("GET", f"{path}/counter")
            counter["metadata"]["labels"]["count"] = str(int(counter["metadata"]["labels"]["count"]) + 1)
            status, answer = api.call("PUT", f"{path}/counter", counter)
            if status != 409:
                assert status == 200, answer
                return

    in_parallel(increment, range(40), clients=4)
    assert api("GET", f"{path}/counter")["metadata"]["labels"]["count"] == "40"
    assert api.call("PUT", f"{path}/counter", stale)[0] == 409
    outdated = {"preconditions": {"resourceVersion": stale["metadata"]["resourceVersion"]}}
    assert api.call("DELETE", f"{path}/counter", outdated)[0] == 409


def add_event(api, namespace, name):
    about = {"kind": "ConfigMap", "namespace": namespace, "name": "any"}
    return api("POST", path_of(namespace, "events"), {**named(name), "involvedObject": about})


def check_expiring_events(api):
    path = path_of(add_namespace(api, "events"), "events")
    began = time.monotonic()
    watch = Watch(api, path, version_of(add_event(api, "events", "short")))
    watch.until("DELETED", "short")
    assert time.monotonic() - began >= 5, "the event has expired early"
    assert api.call("GET", f"{path}/short")[0] == 404


def check_compaction(api):
    path = path_of(add_namespace(api, "compaction"), "secrets")
    old = version_of(api("POST", path, named("a")))
    api("POST", path, named("b"))
    token = api("GET", path, limit=1)["metadata"]["continue"]
    api("PATCH", f"{path}/a", named("a", 1))
    exact = {"resourceVersion": old, "resourceVersionMatch": "Exact"}
    assert versions_of(api("GET", path, **exact)["items"]) == {"a": old}

    def is_compacted():
        time.sleep(1)
        return api.call("GET", path, limit=1, **{"continue": token})[0] == 410

    wait_until("kube-apiserver has compacted the store", is_compacted)
    assert api.call("GET", path, **exact)[0] == 410
    watch = Watch(api, path, old)
    wait_until("the watch is refused", lambda: watch.errors)
    assert set(versions_of(api("GET", path)["items"])) == {"a", "b"}


def check_consistent_lists(api, namespace):
    """A list without a version has every earlier write, and the cache answers it without asking for the objects."""
    path = path_of(add_namespace(api, namespace), "configmaps")

    def counts():
        return [api.metric(CONSISTENT_READS, resource="configmaps", fallback=it) for it in ("false", "true")]

    before, written = counts(), {}
    for name in (f"o-{number}" for number in range(15)):
        written[name] = version_of(api("POST", path, named(name)))
        # The second list must also succeed without an event that moves the cache.
        for _ in range(2):
            assert versions_of(api("GET", path)["items"]) == written
    served, fallbacks = (now - earlier for now, earlier in zip(counts(), before))
    assert served >= 30 and fallbacks == 0, f"{served} lists from the cache, {fallbacks} from the store"
    assert api.metric(CONSISTENT_READS, resource="configmaps", fallback="false", success="false") == 0


def add_deployment(api, namespace):
    template = {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "a", "image": "none"}]}}
    spec = {"replicas": 1, "selector": {"matchLabels": {"app": "a"}}, "template": template}
    api("POST", DEPLOYMENTS.format(namespace), {**named("a"), "spec": spec})


def scale(api, namespace, replicas):
    patch = {"spec": {"replicas": replicas}}
    wait_until(
        "the deployment changes", lambda: api.call("PATCH", f"{DEPLOYMENTS.format(namespace)}/a", patch)[0] == 200
    )
    wait_for_pods(api, namespace, replicas)


def wait_for_pods(api, namespace, count):
    def has_them():
        status, pods = api.call("GET", path_of(namespace, "pods"))
        return api.check_alive() and status == 200 and len(pods["items"]) == count

    wait_until(f"the namespace {namespace} has {count} pods", has_them)


def check_controllers(api):
    namespace = add_namespace(api, "controllers")
    add_deployment(api, namespace)
    scale(api, namespace, 5)
    scale(api, namespace, 2)
    api("DELETE", f"{DEPLOYMENTS.format(namespace)}/a")
    wait_for_pods(api, namespace, 0)
    api("DELETE", f"/api/v1/namespaces/{namespace}")
    wait_until("the namespace is gone", lambda: api.call("GET", f"/api/v1/namespaces/{namespace}")[0] == 404)


def check_api(api, has_consistent_cache=True):
    checks = [check_custom_resources, check_paged_lists, check_watches, check_conflicts, check_expiring_events]
    for check in (*checks, check_controllers, check_compaction):
        check(api)
        say(f"passed {check.__name__}")
    # Kubernetes asks for progress only from etcd 3.5.13 on.
    if has_consistent_cache:
        check_consistent_lists(api, "consistent")
        say("passed check_consistent_lists")


class Writers:
    """Threads that create, change and delete objects, and remember what was acknowledged."""

    def __init__(self, api, path):
        self.api, self.path, self.acknowledged, self.is_stopped = api, path, [], False
        self.pool = ThreadPoolExecutor(2)
        self.results = [self.pool.submit(self.write, number) for number in (1, 3)]

    def write(self, number):
        for step in itertools.takewhile(lambda _: not self.is_stopped, itertools.count()):
            name = f"o-{number}-{step}"
            calls = [
                ("ADDED", "POST", self.path, named(name)),
                ("MODIFIED", "PATCH", f"{self.path}/{name}", named(name, 1)),
            ]
            for kind, *call in calls:
                status, answer = self.api.call(*call)
                if status in (200, 201):
                    self.acknowledged.append((kind, name, version_of(answer)))
            if step % 2:
                self.api.call("DELETE", f"{self.path}/{name}")
            time.sleep(0.05)

    def advance(self):
        goal = len(self.acknowledged) + 30
        wait_until(f"writes of {self.path} succeed", lambda: len(self.acknowledged) >= goal)

    def stop(self):
        self.is_stopped = True
        for result in self.results:
            result.result()


def leader_of(cluster, key):
    """The process of the node that leads the range of a native key."""
    ranges = [it for it in cluster.cli("admin", "ranges", "list") if it["start"] <= key]
    address = {it["node_id"]: it["address"] for it in cluster.cli("admin", "nodes", "list")}
    leader = address.get(max(ranges, key=lambda it: it["start"])["leader_node_id"])
    return next((node for node in cluster.nodes if leader in node.command), None)


def check_faults(api, cluster):
    """Each gateway is killed once, together with the node that leads a range of the objects."""
    namespace = add_namespace(api, "faults")
    add_deployment(api, namespace)
    paths = [path_of(namespace, kind) for kind in KINDS]
    watches = [Watch(api, path, version_of(api("GET", path))) for path in paths]
    writers = [Writers(api, path) for path in paths]
    try:
        for index, kind in enumerate(KINDS):
            in_parallel(Writers.advance, writers)
            key = f"{STORE}k/registry/{kind}/{namespace}/o-3"
            node = wait_until("the range has a leader", lambda key=key: leader_of(cluster, key))
            node.kill()
            cluster.servers[index].kill()
            say(f"killed {node.name} and {cluster.servers[index].name}")
            in_parallel(Writers.advance, writers)
            scale(api, namespace, 3 + index)
            node.start()
            cluster.restart_server(index)
            wait_until(
                "all nodes are up", lambda: all(it["state"] == "up" for it in cluster.cli("admin", "nodes", "list"))
            )
    finally:
        in_parallel(Writers.stop, writers)
    all_versions = []
    for path, watch, written in zip(paths, watches, writers):
        api("POST", path, named("last"))
        events, replayed = watch.until("ADDED", "last"), {}
        for kind, name, version in events:
            assert (name in replayed) == (kind != "ADDED"), f"{kind} {name} at {version} follows a gap"
            replayed[name] = version
            if kind == "DELETED":
                del replayed[name]
        replayed.pop("kube-root-ca.crt", None)
        versions = [version for _, _, version in events]
        assert versions == sorted(versions), "events are in order"
        assert not set(written.acknowledged) - set(events), "the watch has every acknowledged write"
        assert versions_of(api("GET", path)["items"]) == replayed
        all_versions += versions
    assert len(set(all_versions)) == len(all_versions), "no version is used twice"
    check_consistent_lists(api, "consistent-after-faults")
    say(f"passed check_faults with {len(all_versions)} events")


def on_several_ranges(folder, parts):
    with Cluster(folder / "rangedb") as cluster:
        cluster.cli("admin", "config", "set", "range_merge_size", "0B")
        for key in SPLIT_KEYS:
            split = ["admin", "ranges", "split", "--at", STORE + key, "--wait", "--timeout", "2m"]
            wait_until(f"the store is split at {key}", lambda split=split: cluster.cli(*split, check=False) is not None)
        with ControlPlane(folder / "kubernetes", cluster.endpoints, *FLAGS) as api:
            if "api" in parts:
                check_api(api)
            if "faults" in parts:
                check_faults(api, cluster)
        starts = {it["start"] for it in cluster.cli("admin", "ranges", "list")}
        assert starts >= {STORE + key for key in SPLIT_KEYS}, starts


def check_move(folder):
    """The steps of docs/develop/etcd.md."""
    with Etcd(folder / "etcd") as etcd, Cluster(folder / "new", nodes=1, gateways=1, creates_store=False) as cluster:
        copy = ["admin", "etcd", "import", "--from", etcd.endpoints[0], STORE, "--timeout", "1m"]
        control_plane = ControlPlane(folder / "moved", etcd.endpoints, *FLAGS, "--event-ttl=90s")
        paths = [*(path_of("pages", kind) for kind in KINDS), WIDGETS.format("custom"), path_of("pages", "pods")]
        with control_plane as api:
            check_custom_resources(api)
            check_paged_lists(api)
            cluster.cli(*copy)
            add_deployment(api, "pages")
            scale(api, "pages", 3)
            api("DELETE", f"{paths[0]}/o-100")
            event = add_event(api, "pages", "moved")
            objects = [api("GET", path)["items"] for path in paths]
        imported = cluster.cli(*copy, "--finish")
        say(f"imported {imported}")
        wait_until("the store serves", lambda: cluster.etcdctl.run("get", "a").returncode == 0)
        stored = [system.etcdctl.json("get", "/registry/", "--prefix")["kvs"] for system in (etcd, cluster)]
        lasting = [[it for it in kvs if "lease" not in it] for kvs in stored]
        assert lasting[0] == lasting[1] and len(lasting[0]) > 500
        etcd.servers[0].kill()

        control_plane.endpoints = cluster.endpoints
        with control_plane as api:
            wait_until("widgets are served", lambda: api.call("GET", paths[2])[0] == 200)
            assert [api("GET", path)["items"] for path in paths] == objects, "objects and versions are kept"
            moved = f"{path_of('pages', 'events')}/moved"
            assert api("GET", moved) == event
            secret = objects[1][0]
            secret["metadata"]["labels"]["count"] = "7"
            changed = api("PUT", f"{paths[1]}/{secret['metadata']['name']}", secret)
            assert version_of(changed) > int(imported["revision"])
            old = Watch(api, paths[1], version_of(secret))
            wait_until("a watch from before the move must list again", lambda: old.errors)
            scale(api, "pages", 4)
            check_consistent_lists(api, "consistent")
            wait_until("the moved event expires", lambda: time.sleep(1) or api.call("GET", moved)[0] == 404)
    say("passed check_move")


def check_snapshots(folder):
    """A large store of several ranges goes into etcd, and from there into a new store."""
    paths = [*(path_of("saved", kind) for kind in KINDS), WIDGETS.format("custom")]
    with Cluster(folder / "first", nodes=1, gateways=1) as first:
        first.cli("admin", "config", "set", "range_merge_size", "0B")
        first.split_at(f"{STORE}kmany/5")
        control_plane = ControlPlane(folder / "kubernetes", first.endpoints, has_controllers=False)
        with control_plane as api:
            check_custom_resources(api)
            add_namespace(api, "saved")
            in_parallel(lambda number: api("POST", paths[number % 2], named(f"o-{number}")), range(100))
            objects = [api("GET", path)["items"] for path in paths]
        fill(first, 100_000, large_values=20)
        wanted, ours = state(first), save(first, folder / "ours")
    say(f"saved {len(wanted[0])} keys and {len(wanted[1])} leases in {ours.stat().st_size} bytes")
    with restored(folder / "etcd", ours) as etcd:
        assert state(etcd) == wanted and len(wanted[0]) > 100_000
        theirs = save(etcd, folder / "theirs")
        control_plane.endpoints = etcd.endpoints
        with control_plane as api:
            wait_until("widgets are served", lambda: api.call("GET", paths[2])[0] == 200)
            assert [api("GET", path)["items"] for path in paths] == objects, "objects and versions are kept"
            check_watches(api)
        # bbolt takes apart all levels of the tree that the gateway has written.
        emptied = etcd.etcdctl.json("del", "", "--prefix")["header"]["revision"]
        etcd.etcdctl("compact", "--physical", emptied)
        save(etcd, folder / "emptied")
    with Cluster(folder / "second", nodes=1, gateways=1, creates_store=False) as second:
        import_file(second, theirs)
        assert state(second) == wanted
    say("passed check_snapshots")


def time_creation(folder, objects=10_000, clients=32):
    """Prints a table. kube-apiserver has its default settings, and no controllers run."""
    systems = {
        "etcd 3.5.1, one member": lambda: Etcd(folder / "one/store"),
        "RangeDB, `dev`": lambda: Dev(folder / "dev/store"),
        "etcd 3.5.1, three members": lambda: Etcd(folder / "three/store", members=3),
        "RangeDB, three storage nodes": lambda: Cluster(folder / "cluster/store"),
    }
    print(f"| {objects:,} ConfigMaps of 1 KiB, {clients} clients | seconds |\n|---|---|")
    for name, create in systems.items():
        with create() as system, ControlPlane(system.folder / "kube", system.endpoints, has_controllers=False) as api:
            path = path_of(add_namespace(api, "timed"), "configmaps")
            bodies = [{**named(f"o-{number}"), "data": {"text": "x" * 1024}} for number in range(objects)]
            began = time.monotonic()
            in_parallel(lambda body, api=api, path=path: api("POST", path, body), bodies, clients)
            seconds = time.monotonic() - began
            assert len(api("GET", path)["items"]) == objects
            print(f"| {name} | {seconds:.1f} |", flush=True)


def main(parts):
    with scratch_folder() as folder:
        if parts[0] == "time":
            return time_creation(folder, *map(int, parts[1:]))
        if not set(parts) <= {"api", "faults", "move", "snapshot", "reference"}:
            sys.exit(__doc__)
        if "reference" in parts:
            with Etcd(folder / "reference") as etcd, ControlPlane(folder / "on-etcd", etcd.endpoints, *FLAGS) as api:
                check_api(api, has_consistent_cache=False)
        if {"api", "faults"} & set(parts):
            on_several_ranges(folder, parts)
        if "move" in parts:
            check_move(folder)
        if "snapshot" in parts:
            check_snapshots(folder / "snapshots")


if __name__ == "__main__":
    main(sys.argv[1:] or ["api", "faults", "move", "snapshot"])
