"""Reads a key for each line of its input, and prints "ok" or the error. The argument is the address of a gateway."""

import sys

import rangedb

with rangedb.Client(sys.argv[1]) as db:
    for line in sys.stdin:
        try:
            db.get(line.strip())
            print("ok", flush=True)
        except rangedb.RangeDBError as error:
            print(repr(error), flush=True)
