"""Gives servers equal shares of one machine, with the `cpu` controller of cgroups. That needs root."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from settings import BenchError

VERSION_1 = Path("/sys/fs/cgroup/cpu")
IS_VERSION_1 = (VERSION_1 / "cpu.cfs_quota_us").exists()
ROOT = VERSION_1 if IS_VERSION_1 else VERSION_1.parent
# A server that has used its quota pauses for the rest of the period, so the usual 100 ms would be too long.
PERIOD_US = 25_000


def are_available() -> bool:
    return os.access(ROOT, os.W_OK)


class Quotas:
    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def add(self, name: str, pid: int) -> None:
        """Moves a process into a group, which has no limit at first."""
        (self.folder / name).mkdir(exist_ok=True)
        (self.folder / name / "cgroup.procs").write_text(str(pid))

    def limit(self, name: str, processors: float) -> None:
        """0 lifts the limit."""
        group, quota_us = self.folder / name, round(processors * PERIOD_US)
        if IS_VERSION_1:
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(quota_us or -1))
        else:
            (group / "cpu.max").write_text(f"{quota_us or 'max'} {PERIOD_US}")


@contextmanager
def created() -> Iterator[Quotas]:
    """This process and those that it starts get the highest weight, so that other work disturbs little. The latter
    must end in the block."""
    if not are_available():
        raise BenchError(f"quotas need the right to write to {ROOT}")
    folder = ROOT / f"rangedb-bench-{os.getpid()}"
    own_group = r"[:,]cpu(?:,\w+)*:/(.*)" if IS_VERSION_1 else r"0::/(.*)"
    home = re.findall(own_group, Path("/proc/self/cgroup").read_text())[0]
    folder.mkdir()
    try:
        if IS_VERSION_1:
            (folder / "cpu.shares").write_text("262144")
        else:
            (folder / "cgroup.subtree_control").write_text("+cpu")
            (folder / "cpu.weight").write_text("10000")
        groups = Quotas(folder)
        groups.add("load", os.getpid())
        yield groups
    finally:
        (ROOT / home / "cgroup.procs").write_text(str(os.getpid()))
        for group in [*filter(Path.is_dir, folder.iterdir()), folder]:
            group.rmdir()
