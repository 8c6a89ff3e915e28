"""Keys, values, spans and times to live, with their limits and conversions."""

import math
import operator
from collections.abc import Iterable
from datetime import timedelta
from typing import NamedTuple, Optional, SupportsFloat, SupportsIndex, Union

from rangedb.errors import InvalidArgument

# Keys and values as the application passes them. Text is encoded as UTF-8.
Data = Union[str, bytes]
# A length of time as the application passes it. A number counts seconds.
Duration = Union[float, timedelta]

KEY_BYTES_MAX = 8 << 10
VALUE_BYTES_MAX = 8 << 20
# Total size of the keys and values of one transaction or batch.
TRANSACTION_BYTES_MAX = 64 << 20
TTL_SECONDS_MAX = 10 * 365 * 86_400


class Entry(NamedTuple):
    """A key with its value and the version of the value, which is its commit timestamp."""

    key: bytes
    value: bytes
    version: int
    # The seconds until the key expires, counted from the read; `None` if it does not expire.
    ttl: Optional[float] = None

    @property
    def is_prefix(self) -> bool:
        """True for a directory in a range with a `delimiter`. It has an empty value and version 0."""
        return False


class CommonPrefix(Entry):
    """Stands for all keys that begin with its key. A fifth field of `Entry` would break programs that unpack it."""

    __slots__ = ()

    @property
    def is_prefix(self) -> bool:
        return True


class Directory(NamedTuple):
    """One level of the keys with a prefix."""

    prefix: bytes
    delimiter: bytes


def to_directory(start: Data, end: Data, span: Span, delimiter: Optional[Data]) -> Optional[Directory]:
    """`span` is that of the whole read."""
    separator = b"" if delimiter is None else to_bytes(delimiter, "delimiter")
    if separator and (start or end):
        raise InvalidArgument("use delimiter with prefix, not with start and end", "delimiter")
    return Directory(span.start, separator) if separator else None


class Span(NamedTuple):
    """The keys from `start` (inclusive) to `end` (exclusive; unbounded if empty)."""

    start: bytes
    end: bytes

    def __contains__(self, key: object) -> bool:
        return isinstance(key, bytes) and self.start <= key and (not self.end or key < self.end)

    def overlaps(self, other: Span) -> bool:
        return self.start in other or other.start in self

    def after(self, key: Optional[Data], reverse: bool) -> Optional[Span]:
        """The part that a scan reads after a key, which may lie outside; `None` if nothing is left."""
        last = b"" if key is None else to_bytes(key, "after")
        if not last:
            return self
        rest = Span(self.start, min(self.end or last, last)) if reverse else Span(max(self.start, key_after(last)), self.end)
        return rest if rest.start in rest else None


def to_bytes(data: Data, field: str) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, (bytes, bytearray, memoryview)):
        return bytes(data)
    raise InvalidArgument(f"the {field} is of type {type(data).__name__}; it must be str or bytes", field)


def to_key(data: Data) -> bytes:
    key = to_bytes(data, "key")
    if not 0 < len(key) <= KEY_BYTES_MAX:
        raise InvalidArgument(f"the key has {len(key)} bytes; a key has 1 to {KEY_BYTES_MAX} bytes", "key")
    return key


def to_keys(keys: Iterable[Data]) -> list[bytes]:
    if isinstance(keys, (str, bytes)) or not isinstance(keys, Iterable):
        raise InvalidArgument(f"keys is of type {type(keys).__name__}; it must be a list of keys", "keys")
    return [to_key(key) for key in keys]


def to_value(data: Data) -> bytes:
    value = to_bytes(data, "value")
    if len(value) > VALUE_BYTES_MAX:
        raise InvalidArgument(f"the value has {len(value)} bytes; a value has at most {VALUE_BYTES_MAX} bytes", "value")
    return value


def in_seconds(duration: Duration, field: str) -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, (int, float)):
        return duration
    if not isinstance(duration, SupportsFloat):
        kind = type(duration).__name__
        raise InvalidArgument(f"{field} is of type {kind}; it must be a number of seconds or a timedelta", field)
    return float(duration)


def to_count(number: int, field: str) -> int:
    """A version or a limit."""
    if not isinstance(number, SupportsIndex) or not 0 <= operator.index(number) < 1 << 64:
        raise InvalidArgument(f"{field} is {number!r}; it must be an integer that is not negative", field)
    return number


def to_ttl_ms(duration: Optional[Duration]) -> int:
    """Converts a time to live. 0 means none."""
    if duration is None:
        return 0
    ttl = in_seconds(duration, "ttl")
    if not 0 < ttl <= TTL_SECONDS_MAX:
        raise InvalidArgument(f"the time to live is {ttl} s; it must be positive and at most ten years", "ttl")
    return math.ceil(ttl * 1000)


def to_seconds(ttl_ms: int) -> Optional[float]:
    """Converts a time to live to seconds."""
    return ttl_ms / 1000 if ttl_ms else None


def to_span(start: Data, end: Data, prefix: Optional[Data]) -> Span:
    if prefix is None:
        return Span(to_bytes(start, "start"), to_bytes(end, "end"))
    if start or end:
        raise InvalidArgument("use either prefix, or start and end", "prefix")
    first = to_bytes(prefix, "prefix")
    return Span(first, prefix_end(first))


def prefix_end(prefix: bytes) -> bytes:
    """The exclusive end of the keys with this prefix; empty if the span is unbounded."""
    head = prefix.rstrip(b"\xff")
    return head[:-1] + bytes([head[-1] + 1]) if head else b""


def key_after(key: bytes) -> bytes:
    """The smallest greater key."""
    return key + b"\0"
