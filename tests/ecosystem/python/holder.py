"""A process that holds a lock, and pauses itself between the guard of a transaction and its commit.

    python holder.py Client|AsyncClient ADDRESS NAME KEY

It prints its token. After SIGCONT it prints the outcome of that transaction, of a later write, and of the block.
"""

import asyncio
import os
import signal
import sys

import rangedb

kind, address, name, key = sys.argv[1:]
pauses = []


def write_and_pause(txn):
    txn.put(key, "paused holder")
    pauses.append(txn)
    os.kill(os.getpid(), signal.SIGSTOP)


def hold(ttl, lines):
    with rangedb.Client(address) as client, client.lock(name, ttl=ttl) as lock:
        lines.append(lock.token)
        for write in (lambda: lock.transact(write_and_pause), lambda: lock.put(key, "paused holder")):
            try:
                write()
            except rangedb.LockLost:
                lines.append("refused")


async def hold_in_event_loop(ttl, lines):
    async def run(txn):
        write_and_pause(txn)

    async with rangedb.AsyncClient(address) as client, client.lock(name, ttl=ttl) as lock:
        lines.append(lock.token)
        for write in (lock.transact(run), lock.put(key, "paused holder")):
            try:
                await write
            except rangedb.LockLost:
                lines.append("refused")


# A slow machine may lose the lock before the pause.
for seconds in (2, 4, 8, 16):
    output = []
    try:
        if kind == "Client":
            hold(seconds, output)
        else:
            asyncio.run(hold_in_event_loop(seconds, output))
    except rangedb.LockLost:
        output.append("lost")
    if pauses:
        print(*output)
        break
