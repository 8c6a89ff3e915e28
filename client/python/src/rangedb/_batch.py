"""Batches and their conditions.

A batch is a transaction, because the call `Conditional` cannot be repeated safely after a lost response.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, TypedDict, cast

from rangedb._data import Data, Duration, Entry, Span, to_count, to_key, to_keys, to_ttl_ms, to_value
from rangedb._deleted_spans import span_to_delete
from rangedb._increments import Increment
from rangedb._writer import Function
from rangedb.errors import ConditionFailed, InvalidArgument
from rangedb.transaction import AsyncTransaction


class Condition:
    """What a batch requires of a key: its `version`, its `value`, or whether it `exists`."""

    def __init__(
        self, key: Data, *, version: int | None = None, value: Data | None = None, exists: bool | None = None
    ) -> None:
        if sum(it is not None for it in (version, value, exists)) != 1:
            raise InvalidArgument("a condition has a key and one of version, value and exists", "conditions")
        if version == 0:
            raise InvalidArgument("no value has version 0; use exists=False for an absent key", "version")
        if exists not in (None, True, False):
            raise InvalidArgument(f"exists is {exists!r}; it must be True or False", "exists")
        self.key = to_key(key)
        self._version = None if version is None else to_count(version, "version")
        self._value = None if value is None else to_value(value)
        self._exists = exists

    def _holds(self, entry: Entry | None) -> bool:
        if self._exists is not None:
            return (entry is not None) == self._exists
        return entry is not None and (entry.version == self._version or entry.value == self._value)


class Bounds(TypedDict, total=False):
    """The arguments of `delete_range`: `prefix`, or `start` and `end`."""

    prefix: Data
    start: Data
    end: Data


class _Outcome(NamedTuple):
    # Whether all conditions held.
    succeeded: bool
    # That of the writes, or without any that of the reads.
    version: int


class ConditionalResult(_Outcome):
    """Programs unpack it as `succeeded, version`, so `entries` is only an attribute. It is true if it `succeeded`."""

    # The keys that the executed branch has read, as they were before its writes.
    entries = cast("Sequence[Entry | None]", ())

    def __bool__(self) -> bool:
        return self.succeeded


class Branch:
    """Reads and writes. They are validated at once, so that a mistake in a rarely taken branch shows."""

    def __init__(
        self,
        writes: Mapping[Data, Data | Increment | None],
        ttl: Duration | None,
        reads: Iterable[Data] = (),
        delete_ranges: Sequence[Bounds] = (),
    ) -> None:
        if not hasattr(writes, "items"):
            raise InvalidArgument("the writes must be a dictionary of keys and values", "writes")
        self._writes = {
            to_key(key): value if value is None or isinstance(value, Increment) else to_value(value)
            for key, value in writes.items()
        }
        self._ttl_ms = to_ttl_ms(ttl) if any(value is not None for value in self._writes.values()) else 0
        self._reads = to_keys(reads)
        self._deleted = _to_spans(delete_ranges)

    async def apply(self, transaction: AsyncTransaction) -> list[Entry | None]:
        for span in self._deleted:
            transaction._delete_span(span)
        for key, value in self._writes.items():
            if isinstance(value, Increment):
                transaction._increment(key, value.by, self._ttl_ms)
            else:
                transaction._write(key, value, self._ttl_ms)
        return await transaction._read_many(self._reads)


def write_either(
    conditions: Sequence[Condition], then: Branch, otherwise: Branch
) -> Function[tuple[bool, list[Entry | None]]]:
    """Returns the function of a serializable transaction that applies one of two branches."""
    _check_types(conditions)

    async def run(transaction: AsyncTransaction) -> tuple[bool, list[Entry | None]]:
        succeeded = await _first_failure(transaction, conditions) is None
        return succeeded, await (then if succeeded else otherwise).apply(transaction)

    return run


def write_all(
    writes: Mapping[Data, Data | Increment | None],
    ttl: Duration | None,
    conditions: Sequence[Condition],
    delete_ranges: Sequence[Bounds] = (),
) -> Function[None]:
    """Returns the function of a transaction that applies a batch. With conditions it must be serializable."""
    if not writes and not delete_ranges:
        raise InvalidArgument("the batch is empty", "writes")
    _check_types(conditions)
    branch = Branch(writes, ttl, (), delete_ranges)

    async def run(transaction: AsyncTransaction) -> None:
        if failure := await _first_failure(transaction, conditions):
            raise failure
        await branch.apply(transaction)

    return run


def _to_spans(ranges: Sequence[Bounds]) -> list[Span]:
    names = {"prefix", "start", "end"}
    if not isinstance(ranges, Sequence) or not all(isinstance(it, Mapping) and names.issuperset(it) for it in ranges):
        raise InvalidArgument(
            'delete_ranges must be a list of {"prefix": …} or {"start": …, "end": …}', "delete_ranges"
        )
    return [span_to_delete(**bounds) for bounds in ranges]


def _check_types(conditions: Sequence[Condition]) -> None:
    if not isinstance(conditions, Sequence) or not all(isinstance(it, Condition) for it in conditions):
        raise InvalidArgument("conditions must be a list of Condition", "conditions")


async def _first_failure(transaction: AsyncTransaction, conditions: Sequence[Condition]) -> ConditionFailed | None:
    entries = await transaction._read_many([condition.key for condition in conditions])
    for index, (condition, entry) in enumerate(zip(conditions, entries)):
        if not condition._holds(entry):
            return ConditionFailed(entry.value, entry.version, index) if entry else ConditionFailed(None, 0, index)
    return None
