"""Batches and their conditions.

A batch is a transaction, because the call `Conditional` cannot be repeated safely after a lost response.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rangedb._data import Data, Duration, Entry, to_count, to_key, to_value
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
        self.key = to_key(key)
        self._version = None if version is None else to_count(version, "version")
        self._value = None if value is None else to_value(value)
        self._exists = exists

    def _holds(self, entry: Entry | None) -> bool:
        if self._exists is not None:
            return (entry is not None) == self._exists
        return entry is not None and (entry.version == self._version or entry.value == self._value)


class ConditionalResult(NamedTuple):
    # Whether all conditions held.
    succeeded: bool
    # That of the writes, or without any that of the reads.
    version: int


def write_either(
    conditions: Sequence[Condition],
    then: Mapping[Data, Data | None],
    otherwise: Mapping[Data, Data | None],
    ttl: Duration | None,
) -> Function[bool]:
    """Returns the function of a serializable transaction that applies one of two batches."""
    first, second = _write_if(then, ttl, conditions), _write_if(otherwise, ttl, ())

    async def run(transaction: AsyncTransaction) -> bool:
        try:
            await first(transaction)
        except ConditionFailed:
            await second(transaction)
            return False
        return True

    return run


def write_all(
    writes: Mapping[Data, Data | None], ttl: Duration | None, conditions: Sequence[Condition]
) -> Function[None]:
    """Returns the function of a transaction that applies a batch. With conditions it must be serializable."""
    if not writes:
        raise InvalidArgument("the batch is empty", "writes")
    return _write_if(writes, ttl, conditions)


def _write_if(
    writes: Mapping[Data, Data | None], ttl: Duration | None, conditions: Sequence[Condition]
) -> Function[None]:
    if not isinstance(conditions, Sequence) or not all(isinstance(it, Condition) for it in conditions):
        raise InvalidArgument("conditions must be a list of Condition", "conditions")

    async def run(transaction: AsyncTransaction) -> None:
        entries = await transaction._read_many([condition.key for condition in conditions])
        for index, (condition, entry) in enumerate(zip(conditions, entries)):
            if not condition._holds(entry):
                raise ConditionFailed(entry.value, entry.version, index) if entry else ConditionFailed(None, 0, index)
        for key, value in writes.items():
            if value is None:
                transaction.delete(key)
            else:
                transaction.put(key, value, ttl=ttl)

    return run
