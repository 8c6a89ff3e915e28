"""Three saturated `server`s with equal quotas and default settings, and more that join under load.

Each workload and each larger size has two new clusters of three servers, which get no command. One of them grows.
Both are measured in the same seconds, so that a change in the machine's speed does not alter their ratio. The three get
each number of clients in turn, the larger cluster always the most, and the smallest ratio counts. A cluster without
splits is compared in the same way, with one of its own size that may split.

For puts and gets, gigabytes of cold keys lie evenly between the keys of the load. So a server that takes a share of the
load has to receive that share of the data, while the requests are still answered from the caches."""

import json
import math
import statistics
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import islice, product

import accounts
import costs
import quotas
import splits
from processes import environment, processors
from results import Record, Results
from settings import BenchError, Settings, say
from splits import KEYS
from systems import FOUNDERS, System, server_addresses, start_one_server, started, wait_until_quiet, wait_until_ready

PART = "scale"
CLIENTS = [144, 432]
ROUNDS = 5
# For each `--api`. The Rust client needs some polls to find the gateways beside the leaders.
WARMUP_SECONDS = {"client": 5, "unary": 2}
PROGRESS_SECONDS = 5
# A range is busy if it has this part of the requests that each server would get in an even cluster.
BUSY_SHARE = 0.25
# Placement gets this many times longer for its next step while a server has no busy replica.
PATIENCE = 2
PORT_DISTANCE = 1000
# Until nodes report a new quota. Placement would take those that report it first for smaller, and move leaders.
QUOTA_LAG_SECONDS = 12
# Until placement has noticed the load of three servers. Before that, it would only even out the bytes of new ones.
SATURATING_SECONDS = 45
COLD_VALUE_BYTES = 512
# For the ranges of an import to merge, and then for its compactions.
IMPORT_SETTLE_SECONDS_MAX = 90


@dataclass(frozen=True)
class Work:
    name: str
    title: str
    arguments: str
    # The call that ends an operation.
    method: str
    may_split: bool = True
    # The load costs nearly as much for a get as the servers do, and has to fit into two processors beside the quotas.
    quota_factor: float = 1
    round_seconds: int = 4

    @property
    def is_transfer(self) -> bool:
        return self.method == "commit"


ANY_KEYS = Work("any", "transfer between any keys", "transfer", "commit")
ROWS = [
    # A flush of a write buffer halves the rate for some seconds, so the rounds must span several flushes.
    Work("put", "put", "put", "put", round_seconds=20),
    Work("get", "get", "get", "get", quota_factor=0.75),
    Work("neighbours", "transfer between neighbouring keys", "transfer --neighbours", "commit"),
    ANY_KEYS,
    replace(ANY_KEYS, name="unsplit", title="the same with splits turned off", may_split=False),
]


@dataclass(frozen=True)
class Placement:
    # For each range its id and the numbers of its servers, the leader first.
    ranges: list[str]
    busy_servers: list[int]
    # The different sets of servers that busy ranges have.
    groups: list[list[int]]
    placement_leader: int
    is_moving: bool

    def __str__(self) -> str:
        return (
            f"ranges {' '.join(self.ranges)}{' (moving)' if self.is_moving else ''}; "
            f"busy replicas on {len(self.busy_servers)} servers in {len(self.groups)} groups; "
            f"placement on {self.placement_leader}"
        )


class Cluster:
    def __init__(self, system: System, groups: quotas.Quotas) -> None:
        self.system, self.settings, self.groups = system, system.settings, groups
        self.servers = system.processes.running
        for name, process in self.servers.items():
            groups.add(self.group(name), process.pid)

    def group(self, server: str) -> str:
        return f"{self.settings.port_offset}-{server}"

    def limit(self, quota: float) -> None:
        for name in self.servers:
            self.groups.limit(self.group(name), quota)

    def fill(self, work: Work) -> None:
        """Without the quotas, which saves time."""
        self.limit(0)
        # The check of the transfers' total would read the cold keys.
        if not work.is_transfer:
            self.import_cold_keys()
        briefly = ["--clients", 1, "--seconds", 0.2, "--warmup", 0.01]
        self.system.bench("transfer" if work.is_transfer else "get", *self.key_flags(work), *briefly)
        self.limit(self.settings.quota)
        time.sleep(QUOTA_LAG_SECONDS)

    def import_cold_keys(self) -> None:
        system, began = self.system, time.monotonic()
        file, each = system.processes.data / "cold.tsv", math.ceil(max(self.settings.keys) / KEYS)
        with file.open("w") as output:
            keys = product(map(splits.key, range(KEYS)), range(each))
            output.writelines(f"{key}/{it:06}\t{accounts.random_text(COLD_VALUE_BYTES)}\n" for key, it in keys)
        size = file.stat().st_size
        system.cli("import", file, "--format", "tsv")
        file.unlink()
        # Ranges that remain show in the lines of progress.
        with suppress(BenchError):
            system.processes.wait_until(
                "the ranges merge", lambda: splits.count_ranges(system) == 1, IMPORT_SETTLE_SECONDS_MAX
            )
        wait_until_quiet([system.processes], IMPORT_SETTLE_SECONDS_MAX)
        say(f"imported {size / 1e9:.2f} GB of cold keys in {time.monotonic() - began:.0f} s")

    def key_flags(self, work: Work) -> list[object]:
        size = [] if work.is_transfer else ["--value-size", self.settings.value_bytes]
        return ["--prefix", splits.PREFIX, "--keys", KEYS, *size]

    def grow(self, size: int) -> None:
        joining = [f"server-{number + 1}" for number in range(len(self.servers), size)]
        for name in joining:
            start_one_server(self.settings, self.system.processes, name)
            self.groups.add(self.group(name), self.servers[name].pid)
        for name in joining:
            addresses = server_addresses(self.settings, name)
            wait_until_ready(self.system.processes, [addresses.http])
            self.groups.limit(self.group(name), self.settings.quota)
            self.system.endpoints.append(addresses.client)

    @contextmanager
    def load(self, work: Work, clients: int, seconds: float = 86_400) -> Iterator[subprocess.Popen[bytes]]:
        settings, endpoints = self.settings, self.system.endpoints
        command = [settings.load_program, "--output", "json", "--endpoints", ",".join(endpoints), "bench"]
        flags = [*work.arguments.split(), *self.key_flags(work), "--no-fill", "--clients", clients]
        flags += ["--api", settings.api, "--channels", len(endpoints)]
        flags += ["--warmup", settings.warmup or WARMUP_SECONDS[settings.api], "--seconds", seconds]
        words, variables = [str(it) for it in command + flags], environment(max(1, processors() // 2))
        with subprocess.Popen(words, stdout=subprocess.PIPE, env=variables) as process:
            try:
                yield process
            finally:
                process.kill()

    def placement(self) -> Placement:
        numbers = {server_addresses(self.settings, name).peer: place for place, name in enumerate(self.servers, 1)}
        status, ranges = (self.system.cli("admin", *it) for it in (("cluster", "status"), ("ranges", "list")))
        of_node = {node["node_id"]: numbers[node["address"]] for node in splits.nodes(self.system)}
        requests = [it["reads_per_second"] + it["writes_per_second"] for it in ranges["items"]]
        texts, busy = [], set()
        for one, count in zip(ranges["items"], requests):
            leader = of_node.get(one["leader_node_id"], 0)
            voters = {of_node[it["node_id"]] for it in one["replicas"] if it["role"] == "voter"}
            texts.append(f"{one['range_id']}:{leader}+{','.join(map(str, sorted(voters - {leader})))}")
            if count > BUSY_SHARE * sum(requests) / max(len(numbers), len(requests)):
                busy.add(tuple(sorted(voters)))
        leader = next((numbers[it["address"]] for it in status["placement"] if it["role"] == "leader"), 0)
        is_moving = bool(status["operators"]) or splits.is_changing_replicas(ranges["items"])
        return Placement(texts, sorted(set().union(*busy)), sorted(map(list, busy)), leader, is_moving)

    def uses(self, before: costs.Counters, after: costs.Counters) -> list[int]:
        """For each server the percentage of its quota, or without one of a processor."""
        return [round(100 * it / (self.settings.quota or 1)) for it in after.rates_since(before).values()]

    def follow(self, work: Work, load: subprocess.Popen[bytes], began: float) -> Iterator[Placement]:
        """Prints a line of progress before each item."""
        series = f'rangedb_gateway_requests_total{{code="ok",method="{work.method}"}}'

        def read() -> tuple[costs.Counters, costs.Counters]:
            return costs.now(self.system.processes.cpu_seconds()), costs.metric(self.system, series)

        cpu, calls = read()
        while load.poll() is None:
            time.sleep(PROGRESS_SECONDS)
            self.system.processes.check_running()
            try:
                cpu_before, calls_before, (cpu, calls), placement = cpu, calls, read(), self.placement()
            except (BenchError, OSError) as error:
                # A server that copies gigabytes within its quota may answer late.
                if time.monotonic() > began + self.settings.settle_seconds_max:
                    raise
                say(f"{work.name}: no reading of progress: {error}")
                continue
            rate, uses = sum(calls.rates_since(calls_before).values()), self.uses(cpu_before, cpu)
            say(f"{work.name}, {time.monotonic() - began:3.0f} s: {rate:,.0f}/s; use {uses} %; {placement}")
            yield placement
        raise BenchError(f"the load has ended with {load.returncode}")

    def settle(self, work: Work, clients: int, began: float, unsettled: set[Cluster]) -> float | None:
        """The seconds from `began` to the last change of the ranges. None if they still changed near the limit.

        The load lasts until no cluster is `unsettled`, because the ranges of an idle one would merge again."""
        changed, ranges = began, self.placement().ranges
        with self.load(work, clients) as load:
            for placement in self.follow(work, load, began):
                now = time.monotonic()
                if placement.is_moving or placement.ranges != ranges:
                    changed, ranges = now, placement.ranges
                is_spread = len(placement.busy_servers) == len(self.servers) or not work.may_split
                quiet = self.settings.quiet_seconds * (1 if is_spread else PATIENCE)
                if now >= changed + quiet:
                    unsettled.discard(self)
                else:
                    unsettled.add(self)
                if not unsettled or now >= began + self.settings.settle_seconds_max:
                    break
        return changed - began if now >= changed + self.settings.quiet_seconds else None

    def measure(self, work: Work, clients: int, seconds: float) -> Record:
        # A request for metrics takes a part of the quota, so it stays outside the measured time.
        syncs = sum(costs.metric(self.system, costs.SYNCS).values.values())
        with self.load(work, clients, seconds) as load:
            # The connections of the load must still be open at the second reading.
            time.sleep(self.settings.warmup or WARMUP_SECONDS[self.settings.api])
            last = time.monotonic() + seconds - 0.3
            before = costs.read(self.system)
            time.sleep(max(0, last - time.monotonic()))
            after = costs.read(self.system)
            output = load.communicate()[0]
        self.system.processes.check_running()
        if load.returncode:
            raise BenchError(f"the load has ended with {load.returncode}")
        report = json.loads(output)
        if not report["operations"]:
            raise BenchError("no operation has ended in the time of a round")
        syncs = sum(costs.metric(self.system, costs.SYNCS).values.values()) - syncs
        spent = {name: sum(it.rates_since(before[name]).values()) for name, it in after.items()}
        return {
            **{name: report[name] for name in ("ops_per_second", "clients", "seconds", "errors", "conflicts")},
            **{name: spent[name] / report["ops_per_second"] for name in ("client_frames", "peer_frames", "wakeups")},
            "servers_cpu_us": spent["cpu"] * 1e6 / report["ops_per_second"],
            "syncs": syncs / (report["operations"] + report["unmeasured_operations"]),
            "each_second": report["ops_in_each_second"],
            "p99_ms": report["latency_us"]["p99"] / 1000,
            "uses": self.uses(before["cpu"], after["cpu"]),
            "load_processors": report["client_cpu_seconds"] / seconds,
            "idle_processors": spent["idle"] / 100,
        }


def summary(figures: Record) -> str:
    return (
        "{clients} clients: {ops_per_second:,.0f}/s, p99 {p99_ms:.0f} ms, {errors} errors, {conflicts} conflicts; "
        "each {servers_cpu_us:.0f} µs, {client_frames:.2f} + {peer_frames:.2f} frames (clients + peers), "
        "{syncs:.2f} syncs, {wakeups:.1f} wake-ups; use {uses} %; "
        "processors: load {load_processors:.2f}, idle {idle_processors:.2f}"
    ).format(**figures)


def run(settings: Settings, results: Results) -> None:
    founders = len(FOUNDERS)
    if min(settings.servers) < founders:
        raise BenchError(f"RANGEDB_BENCH_SERVERS must be at least {founders}")
    if settings.api not in WARMUP_SECONDS:
        raise BenchError(f"RANGEDB_BENCH_API must be {' or '.join(WARMUP_SECONDS)}")
    if len(settings.parts) > 1 and not quotas.are_available():
        return say(f"SKIPPED: the part `{PART}` needs the right to write to {quotas.ROOT}")
    larger = sorted(set(settings.servers) - {founders}, reverse=True) or [founders]
    for work in [it for it in ROWS if it.name in settings.rows] or ROWS:
        for size in larger if work.may_split else larger[:1]:
            if work.may_split:
                sizes = sorted({founders, size}) if founders in settings.servers else [size]
                works = [work] * len(sizes)
            else:
                works, sizes = [ANY_KEYS, work], [size, size]
            with results.attempt(f"{work.name} on {size} servers"):
                records = compare(replace(settings, quota=settings.quota * work.quota_factor), works, sizes)
                for measured, record in zip(works, records):
                    if measured == work and (record["servers"] == size or size == larger[0]):
                        results.add(PART, work.name, f"{record['servers']} servers", **record)
                if not work.is_transfer:
                    check_groups(records[-1])


def check_groups(record: Record) -> None:
    """Servers that can form disjoint groups of three must have done so."""
    servers, groups = record["servers"], record["groups"]
    members = sorted(server for group in groups for server in group)
    if servers % len(FOUNDERS) == 0 and members != list(range(1, servers + 1)):
        raise BenchError(f"the busy ranges are on {groups}, and not on disjoint groups of all servers")


def compare(settings: Settings, works: list[Work], sizes: list[int]) -> list[Record]:
    """Measures one cluster, or two at once. The second one's record has its ratio to the first."""
    # The servers end first, which also ends the threads.
    with quotas.created() as groups, ThreadPoolExecutor() as threads, ExitStack() as stack:
        clusters = []
        for index, (work, size) in enumerate(zip(works, sizes)):
            folder = settings.folder / f"{PART}-{work.name}-{size}"
            own = replace(settings, folder=folder, port_offset=settings.port_offset + index * PORT_DISTANCE)
            clusters.append(Cluster(stack.enter_context(started("server", own)), groups))
        unsettled = set(clusters)
        states = list(threads.map(prepare, clusters, works, sizes, [unsettled] * len(sizes)))
        counts = sorted(settings.clients or CLIENTS, reverse=True)
        turns = [list(threads.map(measure_rounds, clusters, works, states, (it, counts[0]))) for it in counts]
    if len(sizes) == 1:
        return max(turns, key=lambda it: it[0]["ops_per_second"])
    for first, second in turns:
        second["factor"] = second["ops_per_second"] / max(1, first["ops_per_second"])
        other = f"{works[0].name} on {first['servers']} servers with {first['clients']} clients"
        say(f"{works[1].name}: {second['factor']:.2f} times the rate of {other}")
    return min(turns, key=lambda it: it[1]["factor"])


def prepare(cluster: Cluster, work: Work, size: int, unsettled: set[Cluster]) -> Record:
    """Lets the cluster grow and settle under load, and returns its state."""
    settings = cluster.settings
    clients = max(settings.clients or CLIENTS)
    try:
        if not work.may_split:
            splits.fix_ranges(cluster.system)
        cluster.fill(work)
        began = time.monotonic()
        if size > len(FOUNDERS):
            with cluster.load(work, clients) as load:
                list(islice(cluster.follow(work, load, began), SATURATING_SECONDS // PROGRESS_SECONDS))
                began = time.monotonic()
                cluster.grow(size)
        settled, placement = cluster.settle(work, clients, began, unsettled), cluster.placement()
    finally:
        unsettled.discard(cluster)
    outcome = "NOT settled" if settled is None else f"settled after {settled:.0f} s"
    say(f"{work.name}, {size} servers: {outcome}; {placement}")
    return {"servers": size, "quota": settings.quota, "settled_seconds": settled, **vars(placement)}


def measure_rounds(cluster: Cluster, work: Work, state: Record, clients: int) -> Record:
    settings, name = cluster.settings, f"{work.name}, {state['servers']} servers"
    rounds, seconds = settings.rounds or ROUNDS, math.ceil(settings.seconds or work.round_seconds)
    # The rounds follow each other in one load, so that they share its warm-up.
    figures = cluster.measure(work, clients, rounds * seconds)
    each = figures.pop("each_second")
    rates = [round(statistics.mean(each[it : it + seconds])) for it in range(0, len(each), seconds)]
    say(f"{name}, {summary(figures)}; rounds {rates}")
    if (later := cluster.placement()).ranges != state["ranges"]:
        say(f"{name}: the ranges have CHANGED during the rounds; {later}")
    if not work.may_split:
        splits.check_count(cluster.system, 1)
    return {**state, **figures, "rounds": rates, "ops_per_second": statistics.median(rates)}
