"""A store beyond etcd's 8 GiB, with one replica, serves paged lists and writes within small memory limits.

RANGEDB_TEST_MIB is the size of its values: 12 GiB by default, in two million keys. The values cannot be compressed, so
the temporary folder needs a little more than that. Use optimised programs.
"""

import concurrent.futures
import json
import os
import re
import shutil
import subprocess
import time
from pathlib import Path

from compare import Server
from harness import Cluster
from launcher import ENVIRONMENT, program, scratch_folder

MIB = int(os.environ.get("RANGEDB_TEST_MIB") or 12 << 10)
VALUE_BYTES = 6442
# The keys are written below so many prefixes, as Kubernetes has one for each kind of object.
KINDS = 20
KEYS_OF_KIND = -(-(MIB << 20) // VALUE_BYTES // KINDS)
ALL = {"key": b"/registry/", "range_end": b"/registry0"}
PAGE_KEYS = 500
# The other pages ask only for keys, because decoding the values here would take most of the time. The servers read them
# all the same.
PAGES_PER_FULL_PAGE = 10
LIMITS_MIB = {"placement": 256, "node-0": 2048, "gateway-0": 512}
RESOURCE_EXHAUSTED = 8


class LimitedCluster(Cluster):
    def launch(self, name, *command):
        settings = self.folder / f"{name}.toml"
        # Kubernetes gives a list a minute.
        patience = 'request_timeout = "60s"' if name.startswith("gateway") else ""
        settings.write_text(f'memory_limit = "{LIMITS_MIB[name]}MiB"\n{patience}\n')
        return super().launch(name, *command, "--config", settings)

    def bench(self, work, kind, *flags):
        command = [program("rangedb-cli"), "--endpoints", self.endpoints[0].removeprefix("http://"), "--timeout", "60s"]
        command += ["--output", "json", "bench", work, "--target", "etcd", "--prefix", f"/registry/{kind:02}/"]
        command += ["--keys", KEYS_OF_KIND, "--value-size", VALUE_BYTES, "--warmup", 0.01, *flags]
        done = subprocess.run([str(it) for it in command], env=ENVIRONMENT, capture_output=True, text=True)
        assert done.returncode == 0, f"bench {work}: {done.stderr}"
        report = json.loads(done.stdout.splitlines()[-1])
        assert report["errors"] == 0 and report["operations"] > 0, report
        return report["operations"]


def key(index):
    return f"/registry/{index // KEYS_OF_KIND:02}/{index % KEYS_OF_KIND:010}".encode()


def list_all(server):
    """Lists as Kubernetes does, and checks every key and count. Returns the seconds of the first page."""
    total, request, began = KINDS * KEYS_OF_KIND, ALL | {"limit": PAGE_KEYS}, time.monotonic()
    for number, first in enumerate(range(0, total, PAGE_KEYS)):
        is_full = number % PAGES_PER_FULL_PAGE == 0
        page = server.call("kv/range", request | {"keys_only": not is_full})
        assert page["status"] == 200, page
        if number == 0:
            request["revision"], first_seconds = page["header"]["revision"], time.monotonic() - began
        end = min(total, first + PAGE_KEYS)
        assert [it["key"] for it in page["kvs"]] == [key(index) for index in range(first, end)], f"page {number}"
        assert (page["count"], page.get("more", False)) == (total - first, end < total), f"page {number}"
        assert all(it["mod_revision"] <= request["revision"] for it in page["kvs"]), f"page {number}"
        assert all(len(it.get("value", b"")) == VALUE_BYTES * is_full for it in page["kvs"]), f"page {number}"
        request["key"] = page["kvs"][-1]["key"] + b"\0"
    return first_seconds


def peak_mib(process):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.process.pid}/status").read_text())[1]) >> 10


def main():
    with scratch_folder() as folder, LimitedCluster(folder, nodes=1, gateways=1) as cluster:
        needed = (MIB << 20) * 5 // 4
        assert shutil.disk_usage(folder).free > needed, f"{folder} needs {needed >> 20} MiB; TMPDIR moves it"
        began = time.monotonic()
        for kind in range(KINDS):
            cluster.bench("get", kind, "--seconds", 0.05, "--clients", 1)
            print(f"{(kind + 1) * KEYS_OF_KIND:,} keys after {time.monotonic() - began:.0f} s", flush=True)

        server, began, writes = Server(cluster.endpoints[0]), time.monotonic(), 0
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            listing, kind = pool.submit(list_all, server), 0
            while not writes or not listing.done():
                writes += cluster.bench("update", kind % KINDS, "--no-fill", "--seconds", 2, "--rate", 200)
                kind += 7
            first_seconds = listing.result()
        seconds = time.monotonic() - began
        print(f"listed in {seconds:.0f} s, the first page in {first_seconds:.1f} s, beside {writes:,} updates")

        if LIMITS_MIB["gateway-0"] < MIB:
            refusal = server.call("kv/range", ALL)
            assert refusal.get("code") == RESOURCE_EXHAUSTED, f"a list without a limit: {refusal!r:.300}"
            print(f"a list without a limit: {refusal['message']}")
        assert "header" in server.call("kv/put", {"key": b"last", "value": b"1"})
        assert server.call("kv/range", {"key": b"last"})["kvs"][0]["value"] == b"1"

        disk_mib = int(subprocess.run(["du", "-sm", folder], capture_output=True).stdout.split()[0])
        print(
            f"{MIB:,} MiB of values in {len(cluster.cli('admin', 'ranges', 'list'))} ranges, {disk_mib:,} MiB on disk"
        )
        peaks = {it.name: peak_mib(it) for it in cluster.processes if it.check_alive()}
        for name, peak in peaks.items():
            print(f"{name}: at most {peak} MiB resident, of {LIMITS_MIB[name]}")
        assert all(peak <= LIMITS_MIB[name] for name, peak in peaks.items()), "a process has exceeded its memory limit"


if __name__ == "__main__":
    main()
