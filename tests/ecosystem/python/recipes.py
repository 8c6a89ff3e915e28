"""Loads the code of docs/develop/recipes.md, and runs its endless loops as processes that a test can kill.

python recipes.py ADDRESS mirror|workers|relay ARGUMENT…
"""

import os
import sys
import threading
import time
from pathlib import Path
from types import ModuleType

from documents import MANUAL
from rangedb import Client, Increment

PAGE = MANUAL / "docs/develop/recipes.md"
JOB_SECONDS = 0.05


def load(client):
    page = ModuleType("page")
    page.db = client
    for block in PAGE.read_text(encoding="utf-8").split("```python\n")[1:]:
        exec(block.partition("```")[0], vars(page))
    return page


def say(line):
    """One write, so that the lines of several threads do not mix."""
    os.write(1, f"{line}\n".encode())


def mirror(page, prefix, path):
    page.mirror(prefix, path)


def workers(page, queue, count, timeout, gate=None):
    """Each job increments a key of its own. With `gate`, jobs last until that file exists."""

    def handle(payload):
        say(f"began {payload.decode()}")
        time.sleep(JOB_SECONDS)
        while gate and not Path(gate).exists():
            time.sleep(JOB_SECONDS)
        return {f"finished/{queue}/{payload.decode()}": Increment(1)}

    for _ in range(int(count)):
        threading.Thread(target=page.work, args=(queue, handle, float(timeout))).start()
    say("ready")
    threading.Event().wait()


def relay(page):
    """The receiver fails at the first delivery of each message."""
    seen = set()

    def send(message):
        if message["id"] not in seen:
            seen.add(message["id"])
            raise ConnectionError("the receiver is down")
        say(f"sent {message['id']} {message['item']}")

    page.relay(send, timeout=0.2)


if __name__ == "__main__":
    address, role, *arguments = sys.argv[1:]
    {"mirror": mirror, "workers": workers, "relay": relay}[role](load(Client(address)), *arguments)
