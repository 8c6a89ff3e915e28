"""A test of `make test-long PART=load`: three nodes with very many ranges serve all keys, survive the kill and
the return of one, and stay within their memory limit. Times and rates are printed, and not checked."""

import time

import splits
from results import Results
from settings import BenchError, Settings, say
from splits import name_of
from systems import System, http_address, started, wait_until_ready

PART = "many-ranges"
IDLE_SECONDS = 5
MEMORY_LIMIT_BYTES = 4 << 30
NODES = ("node-1", "node-2", "node-3")
WAIT_SECONDS_MAX = 600
PATIENT = ("--timeout", f"{WAIT_SECONDS_MAX}s")


def run(settings: Settings, results: Results) -> None:
    count, node_settings = settings.many_ranges, f'memory_limit = "{MEMORY_LIMIT_BYTES >> 20}MiB"'

    def add(title: str, figure: float) -> None:
        results.add_figure(PART, title, name_of(count), figure)

    with results.attempt(name_of(count)), started("separate", settings, node_settings) as system:
        processes = system.processes
        splits.fix_ranges(system)
        write_all(system, count, "before the splits")
        empty = sum(processes.memory_bytes(name, "VmRSS") for name in NODES)
        add("splits a second", splits.split(system, count, count))
        splits.wait_until_even(system, WAIT_SECONDS_MAX)
        add("processors in use when idle", idle_processors(system))
        grown = sum(processes.memory_bytes(name, "VmRSS") for name in NODES) - empty
        add("memory of an idle replica, KiB", grown / 1024 / (3 * count))
        check_all(system, count, "before the splits")

        busiest = max(splits.nodes(system), key=lambda node: node["leaders"])
        name = next(name for name in NODES if busiest["address"] in processes.running[name].args)
        peaks = [processes.memory_bytes(name, "VmHWM")]
        say(f"killing {name}, which leads {busiest['leaders']:,} ranges")
        with processes.killed(name):
            began = time.monotonic()
            processes.wait_until(
                "all ranges have a leader",
                lambda: splits.leaders(system, without=busiest["address"]) >= count,
                WAIT_SECONDS_MAX,
            )
            add("until all have a leader again after the kill of a node, s", time.monotonic() - began)
            write_all(system, count, "without a node")
            check_all(system, count, "without a node")
        began = time.monotonic()
        wait_until_ready(processes, [http_address(settings, name)], seconds=WAIT_SECONDS_MAX)
        add("until that node is ready again, s", time.monotonic() - began)

        # Now every write needs the node that has returned.
        other = next(it for it in NODES if it != name)
        peaks.append(processes.memory_bytes(other, "VmHWM"))
        with processes.killed(other):
            check_all(system, count, "without a node")
            write_all(system, count, "after its return")
            check_all(system, count, "after its return")
            peaks += [processes.memory_bytes(it, "VmHWM") for it in NODES if it != other]
            splits.check_count(system, count)
        add("most memory of a node, MiB", max(peaks) / (1 << 20))
        if max(peaks) > MEMORY_LIMIT_BYTES:
            raise BenchError(f"a node has used more than its memory_limit of {MEMORY_LIMIT_BYTES >> 20:,} MiB")


def idle_processors(system: System) -> float:
    time.sleep(IDLE_SECONDS)
    before = sum(system.processes.cpu_seconds().values())
    time.sleep(IDLE_SECONDS)
    return (sum(system.processes.cpu_seconds().values()) - before) / IDLE_SECONDS


def records(count: int, text: str) -> str:
    """One key for each range."""
    return "".join(f"{splits.key(number)}\t{number} {text}\n" for number in range(count))


def write_all(system: System, count: int, text: str) -> None:
    say(f"writing all keys: {text}")
    path = system.processes.data / "written.tsv"
    path.write_text(records(count, text))
    system.cli("import", path, "--format", "tsv", "--header", "no", *PATIENT)
    system.processes.check_running()


def check_all(system: System, count: int, text: str) -> None:
    say(f"reading all keys: {text}")
    path = system.processes.data / "read.tsv"
    path.unlink(missing_ok=True)
    system.cli("export", path, "--prefix", splits.PREFIX, *PATIENT)
    system.processes.check_running()
    wrong = set(path.read_text().splitlines()) ^ set(records(count, text).splitlines())
    if wrong:
        raise BenchError(f"{len(wrong):,} records are missing or unexpected, such as {min(wrong)!r}")
