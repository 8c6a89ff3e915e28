"""The increments of a transaction before its commit. A read adds them to the stored values as the servers would."""

import re
from typing import NamedTuple

from rangedb._data import Entry, to_seconds
from rangedb.errors import InvalidArgument, NotANumber, Overflow

_NUMBER = re.compile(rb"0|-?[1-9][0-9]{0,18}")


class Increment:
    """In the place of a value in a batch: adds to the number in the key, as `Transaction.increment` does."""

    def __init__(self, by: int = 1) -> None:
        self.by = to_delta(by)


class OwnIncrement(NamedTuple):
    """All increments of one key. The time to live is that of the first, which may create the key."""

    delta: int
    ttl_ms: int

    def zero(self, key: bytes) -> Entry:
        """Stands for the key if it is absent."""
        return Entry(key, b"0", 0, to_seconds(self.ttl_ms))

    def added_to(self, entry: Entry, keys_only: bool) -> Entry:
        return entry._replace(value=b"" if keys_only else add_to_value(entry.key, entry.value, self.delta), version=0)


def to_delta(by: int) -> int:
    if not isinstance(by, int) or not _fits(by):
        raise InvalidArgument(f"cannot add {by!r}; it must be a signed 64-bit integer", "by")
    return int(by)


def with_increment(key: bytes, stored: bytes | None, own: OwnIncrement | None) -> bytes | None:
    return add_to_value(key, stored, own.delta) if own else stored


def add_to_value(key: bytes, value: bytes | None, delta: int) -> bytes:
    if value is not None and not (_NUMBER.fullmatch(value) and _fits(int(value))):
        raise NotANumber(f"the value of {key!r} is not a 64-bit integer in decimal")
    return b"%d" % add(key, int(value or 0), delta)


def add(key: bytes, number: int, delta: int) -> int:
    if not _fits(number + delta):
        raise Overflow(f"the sum for {key!r} does not fit into 64 bits")
    return number + delta


def _fits(number: int) -> bool:
    return -(1 << 63) <= number < 1 << 63
