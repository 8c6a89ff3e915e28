"""Queries by index and by scan, an aggregate beside an export, and what an index costs. One `server` with one replica.

The rows are imported up to each size in turn, without an index. Every answer is checked against the generated rows."""

from __future__ import annotations

import http.client
import json
import statistics
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import TypeVar

from processes import COMMAND_SECONDS_MAX, Processes, environment
from records import PATIENT, check_count
from results import Record, Results
from settings import BenchError, Settings
from systems import System, address, wait_until_quiet, wait_until_ready

Result = TypeVar("Result")

PART = "queries"
PREFIX = "orders/"
ROWS_PER_CUSTOMER = 10
STATES = ("open", "paid", "sent", "returned")
LOOKUPS = 21
PUT_ROUNDS = 3
PUTS_MAX = 40_000
PUTS_IN_FLIGHT = 256
EQUALITY = f'SELECT _key, total FROM "{PREFIX}" WHERE customer = $1'
AGGREGATE = f'SELECT state, sum(total) FROM "{PREFIX}" GROUP BY state'
# The key, the customer, the state and the total of a row of about 100 bytes.
LINE = b'%b%010d\t{"customer":%d,"state":"%b","total":%d,"note":"leave it with the neighbours at number %d"}\n'
# The orders of a customer lie within so many neighbouring rows.
BLOCK_ROWS = 1_000_000


def run(settings: Settings, results: Results) -> None:
    with results.attempt("the queries"), Processes(settings.folder / PART) as processes:
        orders = Orders(System("server", settings, processes, [address(settings, 8411)]), results)
        orders.start()
        orders.measure_puts()
        sizes = sorted(settings.query_rows)
        for first, end in zip([0, *sizes], sizes):
            orders.load(PREFIX, range(first, end), "--format", "tsv")
            orders.measure(end)


def timed(work: Callable[[], Result]) -> tuple[Result, float]:
    began = time.monotonic()
    return work(), time.monotonic() - began


class Orders:
    def __init__(self, system: System, results: Results) -> None:
        self.system = system
        self.results = results
        self.http = address(system.settings, 8410)
        self.block = min(BLOCK_ROWS, *system.settings.query_rows)
        self.customers = max(1, self.block // ROWS_PER_CUSTOMER)

    def start(self) -> None:
        settings, processes = self.system.settings, self.system.processes
        listen = ["--peer-address", address(settings, 8412), "--client-address", self.system.endpoints[0]]
        own = ["--http-listen", self.http, "--data-dir", processes.data / "server"]
        processes.start("server-1", settings.programs / "rangedb-cli", "server", "--cluster-init", *listen, *own)
        wait_until_ready(processes, [self.http])

    def load(self, prefix: str, numbers: range, *flags: object) -> float:
        """Imports rows in key order, and returns the seconds of the import."""
        path, start, states = self.system.processes.data / "orders.tsv", prefix.encode(), [it.encode() for it in STATES]
        block, customers = self.block, self.customers
        with path.open("wb") as file:
            file.writelines(
                LINE % (start, n, n // block * customers + n * 7919 % customers, states[n % 4], n % 1000, n % 97)
                for n in numbers
            )
        report, seconds = timed(partial(self.system.cli, "import", path, *flags, *PATIENT))
        path.unlink()
        check_count("the import", report["records"], len(numbers))
        return seconds

    def measure_puts(self) -> None:
        """Single puts of rows, in turn below a prefix without an index and one with an index."""
        count = min(PUTS_MAX, self.block)
        self.create_index("indexed/")
        seconds: dict[str, list[float]] = {"plain/": [], "indexed/": []}
        for number in range(PUT_ROUNDS):
            for prefix, rounds in seconds.items():
                rows = range(number * count, (number + 1) * count)
                rounds.append(self.load(prefix, rows, "--format", "tsv", "--in-flight", PUTS_IN_FLIGHT))
        plain, indexed = (count / statistics.median(rounds) for rounds in seconds.values())
        self.add("puts", f"puts without an index, {PUTS_IN_FLIGHT} at a time, a second", plain)
        self.add("puts", "puts with one index, a second", indexed)
        self.add("puts", "fewer puts with one index, %", 100 * (1 - indexed / plain))
        self.system.cli("admin", "indexes", "drop", "by-customer", "--yes")

    def measure(self, rows: int) -> None:
        column = f"{rows:,} rows"
        wait_until_quiet([self.system])
        summed, query_seconds = timed(partial(self.query, AGGREGATE))
        exported, export_seconds = timed(self.sum_in_client)
        if dict(summed["rows"]) != exported:
            raise BenchError(f"the query has the sums {summed['rows']}, and the export {exported}")
        self.add(column, "sums of four groups by a query, s", query_seconds)
        self.add(column, "the same by an export into Python, s", export_seconds)
        self.add(column, "the query is faster by a factor of", export_seconds / query_seconds)

        self.add(column, "building an index, s", timed(partial(self.create_index, PREFIX))[1])
        wait_until_quiet([self.system])
        customers = [number * (rows // ROWS_PER_CUSTOMER) // LOOKUPS for number in range(LOOKUPS)]
        lookups = [timed(partial(self.query, EQUALITY, customer)) for customer in customers]
        scanned, scan_seconds = timed(partial(self.query, EQUALITY, customers[0], no_index=True))
        if not scanned["rows"] or sorted(scanned["rows"]) != sorted(lookups[0][0]["rows"]):
            raise BenchError(f"the scan finds {scanned['rows']}, and the index {lookups[0][0]['rows']}")
        index_seconds = statistics.median(seconds for _, seconds in lookups)
        self.add(column, f"equality with {ROWS_PER_CUSTOMER} rows by scan, ms", 1000 * scan_seconds)
        self.add(column, "the same by index, ms", 1000 * index_seconds)
        self.add(column, "the index is faster by a factor of", scan_seconds / index_seconds)
        examined = max(answer["statistics"]["rows_examined"] for answer, _ in lookups)
        self.add(column, "rows examined with the index", examined)
        self.system.cli("admin", "indexes", "drop", "by-customer", "--yes")

    def create_index(self, prefix: str) -> None:
        definition = ["by-customer", "--prefix", prefix, "--field", "customer"]
        self.system.cli("admin", "indexes", "create", *definition, "--wait", *PATIENT)

    def query(self, sql: str, *parameters: object, no_index: bool = False) -> Record:
        body = json.dumps({"sql": sql, "parameters": parameters, "no_index": no_index})
        with closing(http.client.HTTPConnection(self.http, timeout=COMMAND_SECONDS_MAX)) as connection:
            connection.request("POST", "/query?timeout_ms=600000", body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            answer: Record = json.load(response)
        if response.status != 200:
            raise BenchError(f"`{sql}` failed: {answer}")
        return answer

    def sum_in_client(self) -> Counter[str]:
        """Parses the rows while the export is still writing them."""
        command = [str(self.system.settings.programs / "rangedb-cli"), "--endpoints", self.system.endpoints[0]]
        command += ["export", "--prefix", PREFIX, "--format", "tsv", *PATIENT]
        sums: Counter[str] = Counter()
        with subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE, text=True) as export:
            while export.stdout and (lines := export.stdout.readlines(1 << 16)):
                # One document for many rows is several times faster than one for each.
                for row in json.loads("[" + ",".join(line.partition("\t")[2] for line in lines) + "]"):
                    sums[row["state"]] += row["total"]
        if export.returncode != 0:
            raise BenchError(f"the export has ended with {export.returncode}")
        return sums

    def add(self, column: str, title: str, figure: float) -> None:
        self.results.add_figure(PART, title, column, figure)
