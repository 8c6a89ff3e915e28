"""Client for RangeDB, a distributed transactional key-value database.

`Client` has the common operations. `rangedb.v1` contains the complete generated interface.
"""

from rangedb._data import Entry
from rangedb._watch import Change, Watch
from rangedb.client import Client
from rangedb.errors import (
    ConditionFailed,
    Conflict,
    InvalidArgument,
    KeyspaceFull,
    NotAuthenticated,
    NotSupported,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    QuotaExceeded,
    RangeDBError,
    StorageFull,
    Unavailable,
    VersionTooOld,
)
from rangedb.transaction import Isolation, Transaction

__all__ = [
    "Change",
    "Client",
    "ConditionFailed",
    "Conflict",
    "Entry",
    "InvalidArgument",
    "Isolation",
    "KeyspaceFull",
    "NotAuthenticated",
    "NotSupported",
    "OutcomeUnknown",
    "Overloaded",
    "PermissionDenied",
    "QuotaExceeded",
    "RangeDBError",
    "StorageFull",
    "Transaction",
    "Unavailable",
    "VersionTooOld",
    "Watch",
]
