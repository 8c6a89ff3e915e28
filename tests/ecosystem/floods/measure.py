"""A caller below its share waits about as long beside any flood as beside one of `Batch`.

Each flood writes the same batches to a new server, which has one processor. `RANGEDB_TEST_SECONDS` is the length of a
measurement.
"""

import http.client
import os
import re
import sys
import time
from pathlib import Path
from statistics import median

from launcher import WAIT_SECONDS, Launcher, fetch, program, scratch_folder, wait_until

ROUNDS = 3
RATIO_MAX = 4
SECONDS = int(os.environ.get("RANGEDB_TEST_SECONDS", "15"))
# The concurrent batches, the keys of each, the keys of all, and the bytes of a value. With smaller batches,
# Python and Node cannot send more than the server can write.
LOAD = CLIENTS, BATCH_KEYS, KEYS, VALUE_BYTES = 1500, 40, 100_000_000, 64
# Without logins, a caller is an address. The floods have 127.0.0.1.
MODEST_ADDRESS = "127.0.0.2"
SERVED = r'rangedb_gateway_requests_total\{code="ok",method="(?:batch|commit)"\}'
REFUSED = r"rangedb_gateway_refused_total\{.*\}"
PROCESSORS = sorted(os.sched_getaffinity(0))


def floods(server):
    """The command of each flood. They run until they are killed."""
    bench = [program("rangedb-cli"), "bench", "batch", "--endpoints", server.address, "--seconds", 3600]
    bench += ["--clients", CLIENTS, "--batch-keys", BATCH_KEYS, "--keys", KEYS, "--value-size", VALUE_BYTES]
    return {
        "Batch": bench,
        "Rust": [*bench, "--api", "client"],
        "Python": [sys.executable, Path(__file__).with_name("flood.py"), server.address, *LOAD],
        "TypeScript": ["node", "flood.mjs", "client", f"http://{server.http}", *LOAD],
        "Go": ["./flood", server.address, *LOAD],
        "REST": ["node", "flood.mjs", "rest", f"http://{server.http}", *LOAD],
    }


def count(server, series):
    metrics = wait_until("the server tells its metrics", lambda: fetch(f"http://{server.http}/metrics"))
    return sum(float(value) for value in re.findall(rf"^{series} (\S+)$", metrics, re.MULTILINE))


def time_put(connection):
    began = time.monotonic()
    connection.request("PUT", "/keys/modest", b"value", {"Timeout-Ms": "60000"})
    response = connection.getresponse()
    text = response.read()
    assert response.status == 200, f"the modest caller has lost a put: {text}"
    return time.monotonic() - began


def measure(name):
    """The median seconds of a put beside a flood."""
    with scratch_folder() as folder:
        launcher = Launcher(folder)
        try:
            os.sched_setaffinity(0, PROCESSORS[:1])
            server = launcher.start_server()
            os.sched_setaffinity(0, PROCESSORS[1:] or PROCESSORS)
            server.wait_for_ready_line()
            modest = http.client.HTTPConnection(server.http, timeout=WAIT_SECONDS, source_address=(MODEST_ADDRESS, 0))
            # The gateway learns how long a call takes without load.
            for _ in range(20):
                time_put(modest)
            modest.close()
            flood = launcher.launch("flood", *floods(server)[name])
            # The first burst arrives before the gateway has a limit.
            wait_until(
                "the flood is steady", lambda: flood.check_alive() and count(server, SERVED) > 2 * CLIENTS, pause=1
            )
            before, began, times = [count(server, it) for it in (SERVED, REFUSED)], time.monotonic(), []
            while time.monotonic() - began < SECONDS:
                times.append(time_put(modest))
            after, seconds = [count(server, it) for it in (SERVED, REFUSED)], time.monotonic() - began
            served, refused = ((new - old) / seconds for old, new in zip(before, after))
            print(f"{name}: {median(times):.3f} s a put; {served:.0f} batches and {refused:.0f} refusals a second")
            assert flood.check_alive() and served > 0, "no batch of the flood was served"
            launcher.check_no_panic()
            return median(times)
        finally:
            launcher.kill()


def main():
    sys.stdout.reconfigure(line_buffering=True)
    names = ["Batch", "Rust", "Python", "TypeScript", "Go", "REST"]
    rounds = [{name: measure(name) for name in names} for _ in range(ROUNDS)]
    medians = {name: median(it[name] for it in rounds) for name in names}
    ratios = {name: round(seconds / medians["Batch"], 2) for name, seconds in medians.items()}
    for name in names:
        print(f"median beside {name}: {medians[name]:.3f} s, {ratios[name]} times that beside Batch")
    assert max(ratios.values()) <= RATIO_MAX, f"more than {RATIO_MAX} times: {ratios}"


if __name__ == "__main__":
    main()
