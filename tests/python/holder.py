"""A process that holds a lock, and pauses itself between the guard of a transaction and its commit.

    python holder.py Client|AsyncClient ADDRESS NAME KEY

It prints its token. After SIGCONT it prints the outcome of that transaction, and of a later write.
"""

import asyncio
import os
import signal
import sys

import rangedb

kind, address, name, key = sys.argv[1:]
TTL = 2


def write_and_pause(txn):
    txn.put(key, "paused holder")
    os.kill(os.getpid(), signal.SIGSTOP)


def hold():
    with rangedb.Client(address) as client, client.lock(name, ttl=TTL) as lock:
        print(lock.token)
        for write in (lambda: lock.transact(write_and_pause), lambda: lock.put(key, "paused holder")):
            try:
                write()
            except rangedb.LockLost:
                print("refused")


async def hold_in_event_loop():
    async def run(txn):
        write_and_pause(txn)

    async with rangedb.AsyncClient(address) as client, client.lock(name, ttl=TTL) as lock:
        print(lock.token)
        for write in (lock.transact(run), lock.put(key, "paused holder")):
            try:
                await write
            except rangedb.LockLost:
                print("refused")


if kind == "Client":
    hold()
else:
    asyncio.run(hold_in_event_loop())
