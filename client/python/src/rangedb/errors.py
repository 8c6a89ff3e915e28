"""The exceptions of this package, and the classification of failed gRPC calls.

`proto/rangedb/v1/errors.proto` describes the error details that servers send.
"""

import re
from typing import NamedTuple, Optional, cast

import grpc

from rangedb.status_pb2 import Status
from rangedb.v1 import errors_pb2 as wire


class RangeDBError(Exception):
    """A call failed. If `retryable` is true, nothing was applied and the call can be repeated after a pause."""

    retryable = False


class RangeDBWarning(RuntimeWarning):
    """A lock was dropped, or delays a transaction. `warnings.simplefilter` can make it an error."""


class InvalidArgument(RangeDBError, ValueError):
    """The request is invalid. `field` is the invalid part, if known."""

    def __init__(self, message: str, field: str = "") -> None:
        super().__init__(message)
        self.field = field


class NotAuthenticated(RangeDBError):
    """The credentials are missing or invalid. If `expired` is true, they were valid before."""

    def __init__(self, message: str, expired: bool = False) -> None:
        super().__init__(message)
        self.expired = expired


class PermissionDenied(RangeDBError):
    """The caller has no permission. Keys that start with `_/` are reserved for the system."""


class NotSupported(RangeDBError):
    """The server does not support this call."""


class ConditionFailed(RangeDBError):
    """The condition of a write does not hold. `value` and `version` are the current ones; `None` and 0 if the key does
    not exist. For a batch, `index` is the position of the first such condition."""

    def __init__(self, value: Optional[bytes], version: int, index: int = 0) -> None:
        super().__init__(value, version)
        self.index = index
        self.value = value
        self.version = version

    def __str__(self) -> str:
        return "the condition of the write does not hold: " + (
            f"the key has version {self.version}" if self.version else "the key does not exist"
        )


class Conflict(RangeDBError):
    """A concurrent transaction conflicts with this one. Nothing was applied; run the transaction again."""

    retryable = True
    # The gateway has made the transaction wait for its turn, so it runs again without a pause.
    _has_queued: bool = False
    # For the next Begin, if a Commit has lost the conflict.
    _retry_token: bytes = b""


class Unavailable(RangeDBError):
    """No gateway or no leader of the range was reachable in time. Nothing was applied."""

    retryable = True


class Overloaded(Unavailable):
    """A queue of the server is full or its memory limit is reached. Nothing was applied.

    The server requests a pause of at least `retry_after` seconds before the next call.
    """

    def __init__(self, message: str, retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class QuotaExceeded(Overloaded):
    """The caller has used up its rate limit. Nothing was applied."""


class StorageFull(RangeDBError):
    """The disks of the cluster are full. Nothing was applied. Reads and deletes are still possible."""


class KeyspaceFull(RangeDBError):
    """The key belongs to a key space with a byte limit, which is full and evicts nothing. Nothing was applied."""


class ReadOnly(RangeDBError):
    """The keys are a standby's copy of another cluster, or the call deletes a range of keys that are replicated both
    ways. Nothing was applied."""


class VersionTooOld(RangeDBError):
    """The changes after a version are no longer kept. `oldest_version` is the oldest version that a watch can begin
    with. To miss nothing, begin a watch without a version and read the keys again."""

    def __init__(self, message: str, oldest_version: int) -> None:
        super().__init__(message, oldest_version)
        self.oldest_version = oldest_version

    def __str__(self) -> str:
        return str(self.args[0])


class NotANumber(RangeDBError):
    """The value of an incremented key is not a signed 64-bit integer in decimal. Nothing was applied."""


class Overflow(RangeDBError):
    """The sum of an increment does not fit into a signed 64-bit integer. Nothing was applied."""


class _LockError(RangeDBError):
    _text: str

    def __init__(self, name: bytes) -> None:
        super().__init__(name)
        self.name = name

    def __str__(self) -> str:
        return self._text.format(repr(self.name.decode(errors="replace")))


class LockLost(_LockError):
    """The lock `name` is no longer held: it has expired or was released, and others may have held it since.

    A guarded write that raises it was not applied. A release raises it if the lock was lost before.
    """

    _text = "the lock {} is no longer held; this call has written nothing"


class LockTimeout(_LockError):
    """Another holder had the lock `name` until the timeout."""

    retryable = True
    _text = "another holder had the lock {} until the timeout"


class OutcomeUnknown(RangeDBError):
    """A write may or may not have been applied, and its outcome could not be determined yet.

    `Client.commit_status(error)` returns the outcome once the cluster is reachable. Repeating the write instead may
    apply it twice.
    """

    def __init__(self, status_request: bytes) -> None:
        super().__init__(status_request)
        # Serialized, so that the exception can be pickled.
        self.status_request = status_request
        # The cluster to which the write was sent, if it is known. No other one can tell the outcome.
        self._cluster: Optional[str] = None

    def _in_cluster(self, cluster: Optional[str]) -> OutcomeUnknown:
        self._cluster = cluster
        return self

    def __str__(self) -> str:
        return "the outcome of the write is unknown; call Client.commit_status(error) to determine it"


class Failure(NamedTuple):
    """The classification of a failed attempt."""

    error: RangeDBError
    # A retry would fail again.
    final: bool = False
    # If the call is a write, it may have been applied.
    maybe_applied: bool = False
    # The connection failed, so nothing was sent.
    refused: bool = False
    # The peer has closed the connection, as a gateway with TLS does with a client without it.
    disconnected: bool = False


# Codes that gRPC generates itself if a connection breaks or a deadline expires, or if a response exceeds a limit of the
# client. The server may have executed the call.
_LOST = (
    grpc.StatusCode.RESOURCE_EXHAUSTED,
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.INTERNAL,
    grpc.StatusCode.UNKNOWN,
)
# The kinds of details that have only a message, and that a retry would meet again.
_FINAL_KINDS: dict[str | None, type[RangeDBError]] = {
    "storage_full": StorageFull,
    "keyspace_full": KeyspaceFull,
    "read_only": ReadOnly,
    "not_implemented": NotSupported,
    **dict.fromkeys(("system_key_refused", "permission_denied"), PermissionDenied),
    **dict.fromkeys(("write_conflict", "transaction_aborted", "transaction_expired", "deadlock"), Conflict),
}
# Start of the gRPC message for failed connections. If a later version of gRPC changes the text, such writes are treated
# as possibly applied, which is slower but equally safe.
_NO_CONNECTION = "failed to connect to all addresses"
# Parts of the messages of gRPC for a peer that was not reached at all, or does not answer.
_NO_PEER = re.compile("refused|timed out|timeout|resol|unreachable|no route", re.IGNORECASE)
# gRPC reports the HTTP status of a proxy only in its message.
_HTTP_413 = "http2 header with status: 413"
_TOO_LARGE = (
    "a proxy refused the request as too large (HTTP 413); raise its limit, which is client_max_body_size in nginx"
)


def classify(failed: grpc.RpcError) -> Failure:
    """Classifies a failed call by its error detail, or by its status code if there is none."""
    # Exceptions raised by gRPC calls also implement grpc.Call.
    call = cast(grpc.Call, failed)
    code, message = call.code(), call.details() or ""
    detail = _detail_of(call)
    if detail is not None:
        failure = _classify_detail(detail, code, message)
        if isinstance(failure.error, Conflict):
            failure.error._has_queued = any(key == "rangedb-queued" for key, _ in call.trailing_metadata() or ())
            failure.error._retry_token = detail.retry_token
        return failure
    if _HTTP_413 in message:
        return Failure(InvalidArgument(_TOO_LARGE, "proxy"), final=True)
    disconnected = code is grpc.StatusCode.UNAVAILABLE and not _NO_PEER.search(message)
    if code is grpc.StatusCode.UNAVAILABLE and message.startswith(_NO_CONNECTION):
        return Failure(Unavailable(message), refused=True, disconnected=disconnected)
    if code in _LOST:
        return Failure(Unavailable(f"{code.name}: {message}"), maybe_applied=True, disconnected=disconnected)
    return Failure(_error_of_code(code, message), final=True)


def is_too_large(failed: grpc.RpcError) -> bool:
    """Whether a response exceeds the limit of the gateway, or that of gRPC, which says so only in its message."""
    call = cast(grpc.Call, failed)
    if call.code() is not grpc.StatusCode.RESOURCE_EXHAUSTED:
        return False
    detail = _detail_of(call)
    return "larger than max" in (call.details() or "") if detail is None else detail.WhichOneof("kind") is None


def _detail_of(call: grpc.Call) -> Optional[wire.ErrorDetail]:
    for key, value in call.trailing_metadata() or ():
        if key == "grpc-status-details-bin":
            detail = wire.ErrorDetail()
            for packed in Status.FromString(cast(bytes, value)).details:
                if packed.Unpack(detail):
                    return detail
    return None


def _classify_detail(detail: wire.ErrorDetail, code: grpc.StatusCode, message: str) -> Failure:
    kind = detail.WhichOneof("kind")
    if kind in _FINAL_KINDS:
        return Failure(_FINAL_KINDS[kind](message), final=True)
    if kind == "invalid_request":
        return Failure(InvalidArgument(message, detail.invalid_request.field), final=True)
    if kind == "condition_failed":
        failed = detail.condition_failed
        return Failure(ConditionFailed(failed.value if failed.found else None, failed.version), final=True)
    if kind == "increment_refused":
        overflow = detail.increment_refused.reason == wire.IncrementRefused.REASON_OVERFLOW
        return Failure(Overflow(message) if overflow else NotANumber(message), final=True)
    if kind in ("range_unavailable", "placement_unavailable"):
        return Failure(Unavailable(message))
    if kind == "overloaded":
        return Failure(Overloaded(message, detail.overloaded.retry_after_ms / 1000))
    if kind == "quota_exceeded":
        return Failure(QuotaExceeded(message, detail.quota_exceeded.retry_after_ms / 1000))
    if kind == "not_authenticated":
        expired = detail.not_authenticated.reason == wire.NotAuthenticated.REASON_EXPIRED
        return Failure(NotAuthenticated(message, expired), final=True)
    if kind == "version_too_old":
        return Failure(VersionTooOld(message, detail.version_too_old.oldest_version), final=True)
    if kind == "key_locked":
        return Failure(Conflict(message))
    if kind == "transaction_committed":
        # Committed by an earlier attempt of this call, so the version must be requested.
        return Failure(Conflict(message), final=True, maybe_applied=True)
    if kind == "outcome_unknown" or detail.retry == wire.RETRY_ADVICE_OUTCOME_UNKNOWN:
        # The message is advice for callers without a client.
        return Failure(Unavailable("the cluster did not confirm the call in time"), maybe_applied=True)
    if detail.retry == wire.RETRY_ADVICE_SAFE:
        return Failure(Unavailable(message))
    return Failure(_error_of_code(code, message), final=True)


def _error_of_code(code: grpc.StatusCode, message: str) -> RangeDBError:
    if code in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.OUT_OF_RANGE):
        return InvalidArgument(message)
    if code is grpc.StatusCode.PERMISSION_DENIED:
        return PermissionDenied(message)
    if code is grpc.StatusCode.UNAUTHENTICATED:
        return NotAuthenticated(message)
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return NotSupported(message or "there is no RangeDB gateway at this address")
    return RangeDBError(f"{code.name}: {message}")
