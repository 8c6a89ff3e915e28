"""Client for RangeDB, a distributed transactional key-value database.

`Client` has the common operations, and `AsyncClient` the same for asyncio. `rangedb.v1` contains the complete
generated interface.
"""

from rangedb._batch import Condition, ConditionalResult
from rangedb._data import Entry
from rangedb._increments import Increment
from rangedb._misuse import ANY_VERSION
from rangedb._query import AsyncRows, QueryResult, Rows
from rangedb._range import AsyncEntries, Entries, EntryList
from rangedb._watch import AsyncWatch, Change, Watch
from rangedb.async_client import AsyncClient
from rangedb.client import Client
from rangedb.election import AsyncElection, AsyncLeaders, AsyncLeadership, Election, Leader, Leadership
from rangedb.errors import (
    ConditionFailed,
    Conflict,
    InvalidArgument,
    KeyspaceFull,
    LockLost,
    LockTimeout,
    NotANumber,
    NotAuthenticated,
    NotSupported,
    OutcomeUnknown,
    Overflow,
    Overloaded,
    PermissionDenied,
    QuotaExceeded,
    RangeDBError,
    RangeDBWarning,
    ReadOnly,
    StorageFull,
    Unavailable,
    VersionTooOld,
)
from rangedb.lock import AsyncLock, Lock
from rangedb.transaction import AsyncTransaction, Isolation, Transaction

__all__ = [
    "ANY_VERSION",
    "AsyncClient",
    "AsyncElection",
    "AsyncEntries",
    "AsyncLeaders",
    "AsyncLeadership",
    "AsyncLock",
    "AsyncRows",
    "AsyncTransaction",
    "AsyncWatch",
    "Change",
    "Client",
    "Condition",
    "ConditionFailed",
    "ConditionalResult",
    "Conflict",
    "Election",
    "Entries",
    "Entry",
    "EntryList",
    "Increment",
    "InvalidArgument",
    "Isolation",
    "KeyspaceFull",
    "Leader",
    "Leadership",
    "Lock",
    "LockLost",
    "LockTimeout",
    "NotANumber",
    "NotAuthenticated",
    "NotSupported",
    "OutcomeUnknown",
    "Overflow",
    "Overloaded",
    "PermissionDenied",
    "QueryResult",
    "QuotaExceeded",
    "RangeDBError",
    "RangeDBWarning",
    "ReadOnly",
    "Rows",
    "StorageFull",
    "Transaction",
    "Unavailable",
    "VersionTooOld",
    "Watch",
]
