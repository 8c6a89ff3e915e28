"""Runs the tests of two public client libraries from their source packages, against etcd and against RangeDB.

`aetcd` uses gRPC, and `etcd3gw` JSON. Some of their tests connect to localhost:2379, so `run.sh` starts this in a
network namespace of its own. The argument is the folder with the unpacked packages. A test that passes only on etcd
fails the run, unless `DIFFERENCES` explains it.
"""

import os
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

from harness import ETCD_PROGRAMS, Dev, Etcd
from launcher import ENVIRONMENT, scratch_folder

ADDRESS = "127.0.0.1:2379"
# The arguments of pytest for the tests that need a server.
SUITES = {"aetcd": ["tests/integration", "--asyncio-mode=auto"], "etcd3gw": ["etcd3gw/tests/test_etcd3gw.py"]}
ALARMS = "alarms cannot be activated"
DIFFERENCES = {
    "aetcd": {
        "test_create_alarm_all_members": ALARMS,
        "test_create_alarm_specific_member": ALARMS,
        "test_list_alarms": ALARMS,
        "test_disarm_alarm": ALARMS,
        "test_hash": "Hash is not offered",
    },
    "etcd3gw": {},
}


def run_suite(source, arguments, system):
    """The failure of each test that ran: None if it passed."""
    report = system.folder / "report.xml"
    command = [sys.executable, "-m", "pytest", "-o", "addopts=", "--timeout=120", f"--junitxml={report}", *arguments]
    environment = ENVIRONMENT | {"PATH": f"{ETCD_PROGRAMS}{os.pathsep}{os.environ['PATH']}"}
    with system, (system.folder / "pytest.log").open("w") as log:
        subprocess.run(command, cwd=source, env=environment, stdout=log, stderr=log, timeout=900)
    results = {}
    for case in ElementTree.parse(report).iter("testcase"):
        if case.find("skipped") is None:
            problems = [it.get("message") for it in case if it.tag in ("failure", "error")]
            results[case.get("name")] = results.get(case.get("name")) or next(iter(problems), None)
    return results


def compare(name, folder):
    """Prints the counts and the differences. Returns what was not expected."""
    source = next(it for it in Path(sys.argv[1]).glob(f"{name}-*") if it.is_dir())
    etcd, rangedb = (
        run_suite(source, SUITES[name], kind(folder / f"{name}-{kind.__name__}", address=ADDRESS))
        for kind in (Etcd, Dev)
    )
    passed = [{test for test, failure in results.items() if failure is None} for results in (etcd, rangedb)]
    print(f"{source.name}: of {len(etcd)} tests, {len(passed[0])} pass on etcd and {len(passed[1])} on RangeDB")
    assert len(passed[0]) > len(etcd) / 2, f"the tests do not work on etcd: {etcd}"
    unexpected = []
    for test in sorted(etcd):
        reason, differs = DIFFERENCES[name].get(test), test in passed[0] - passed[1]
        if test not in passed[0]:
            print(f"  {test} fails on etcd{'' if test in passed[1] else ' too'}: {etcd[test][:200]}")
        elif differs and reason:
            print(f"  {test}: {reason}")
        elif differs or reason:
            unexpected.append(f"{name} {test}: {rangedb.get(test, 'did not run') or 'passes now'}")
    return unexpected


def main():
    with scratch_folder() as folder:
        unexpected = [line for name in SUITES for line in compare(name, folder)]
        assert not unexpected, "\n".join(unexpected)


if __name__ == "__main__":
    main()
