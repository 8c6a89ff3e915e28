"""Usage: freeze_threads.py PROCESS_ID PREFIX. Stops the threads whose names have the prefix, until stdin ends.

Prints `frozen`, or `forbidden` where a process may not trace another one.
"""

import ctypes
import sys
from pathlib import Path

PTRACE_SEIZE = 0x4206
PTRACE_INTERRUPT = 0x4207


def freeze(process_id: str, prefix: str) -> bool:
    ptrace = ctypes.CDLL(None).ptrace
    ptrace.argtypes = [ctypes.c_long] * 4
    tasks = Path("/proc", process_id, "task").iterdir()
    threads = [int(task.name) for task in tasks if name_of(task).startswith(prefix)]
    if not threads:
        sys.exit(f"there is no thread {prefix}")
    return all(ptrace(request, thread, 0, 0) == 0 for thread in threads for request in (PTRACE_SEIZE, PTRACE_INTERRUPT))


def name_of(task: Path) -> str:
    try:
        return (task / "comm").read_text()
    except OSError:
        return ""  # The thread has ended.


if __name__ == "__main__":
    print("frozen" if freeze(sys.argv[1], sys.argv[2]) else "forbidden", flush=True)
    sys.stdin.read()
