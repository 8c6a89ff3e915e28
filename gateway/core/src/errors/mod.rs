//! Why a call failed.
//!
//! A call is either *refused*, for the reason that its variant names, or its outcome is [`Failure::Unknown`]. A refused
//! call has applied nothing. What only the gateway's own steps must know is a [`crate::dispatch::StepError`].

mod details;

use bytes::Bytes;
use rangedb_proto::internal::v1::{Intent, WriteIdentity};
use rangedb_proto::v1::not_authenticated::Reason;
use rangedb_proto::v1::{PipelineError, increment_refused};
use rangedb_service::calls::CallMemoryExhausted;
use rangedb_types::{RangeId, Timestamp, TransactionId};
use std::time::Duration;

/// The field of the `Invalid` for a write whose request id another write of its key has used.
pub const REUSED_ID_FIELD: &str = "request_id";

/// The final failure of an operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("{message}")]
    Invalid { field: &'static str, message: String },
    /// The object named by the caller does not exist.
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    SystemKey(String),
    /// The call has no valid credentials.
    #[error("{message}")]
    NotAuthenticated { reason: Reason, message: String },
    /// `key` is one of the keys for which the permission is missing.
    #[error("you may not {action} the key `{}`; an administrator can grant it with a role", rangedb_types::text::excerpt(.key))]
    PermissionDenied { action: &'static str, key: Bytes },
    /// The caller may not read the keys of an export. The error reveals no key, because the request named none.
    #[error("you may not read the keys of this export; an administrator can grant it with a role")]
    ExportDenied,
    #[error("your rate limit is used up; nothing was done, try again after a pause")]
    QuotaExceeded { retry_after: Duration },
    /// The gateway was started without this feature, or a storage node runs a release without it.
    #[error("{message}")]
    NotAvailable { feature: &'static str, message: String },
    /// A refusal with its own status code and message, usually of an administrative change.
    #[error("{message}")]
    ChangeRefused { code: tonic::Code, message: String },
    /// `current` is the key's value and version, if it exists. The value is empty if it is too large for an error.
    #[error("the condition does not hold")]
    ConditionFailed { current: Option<(Bytes, Timestamp)> },
    /// The value of the key is no number, or the sum does not fit. Nothing was written.
    #[error("{message}")]
    IncrementRefused { reason: increment_refused::Reason, message: String },
    #[error("the deadline passed while the call waited for range {range_id}: {why}")]
    RangeUnavailable { range_id: RangeId, why: String },
    #[error("placement could not be reached before the deadline: {why}")]
    PlacementUnavailable { why: String },
    #[error("this gateway belongs to another cluster than the call expects; nothing was done")]
    OtherCluster,
    #[error("too many requests are waiting; nothing was written, try again after a pause")]
    Overloaded,
    /// Open calls occupy a fixed capacity, and may keep it for ever. The message names the capacity and its setting.
    #[error("{message}; nothing was done")]
    AtCapacity { message: String },
    /// A storage node is out of space. Nothing was written.
    #[error("{message}")]
    StorageFull { message: String },
    /// The call may have been applied.
    #[error(transparent)]
    Unknown(UnknownOutcome),
    /// The failure of a call that another gateway has coordinated.
    #[error("{}", .error.message)]
    Relayed { code: tonic::Code, error: Box<PipelineError>, is_queued: bool },
    #[error("the write was fenced: it did not happen and never will ({message})")]
    Fenced { message: String },
    /// Another transaction wrote the key after this transaction's snapshot.
    #[error(
        "the key `{}` was written at {version}, after the transaction began; run the transaction again",
        rangedb_types::text::excerpt(.key)
    )]
    WriteConflict { key: Bytes, version: Timestamp },
    /// The transaction is the youngest of a wait-for cycle: each waits for the next, the last for the first.
    #[error("deadlock: {}; run the transaction again", .cycle.iter().map(ToString::to_string).collect::<Vec<_>>().join(" waits for "))]
    Deadlock { cycle: Vec<Timestamp> },
    #[error("the transaction was rolled back; run it again")]
    Aborted,
    #[error("the transaction exceeded its timeout; begin a new one")]
    Expired,
    /// The transaction began before the oldest version that is kept. This step did nothing, and the effects of an
    /// earlier one can no longer be found.
    #[error("the transaction is older than the versions that are kept; begin a new one")]
    TransactionTooOld,
    /// A step of a transaction found that the transaction is committed.
    #[error("the transaction was committed at {version}")]
    AlreadyCommitted { version: Timestamp },
    /// An intent of the pending transaction `id` blocks the key. The call has yielded to that transaction, or waited
    /// until its deadline.
    #[error("another transaction, {id}, holds the key `{}`; nothing was written, try again", rangedb_types::text::excerpt(.key))]
    KeyLocked { key: Bytes, id: Timestamp },
    /// The `conflict` of a client's Commit, which can no longer succeed. With `is_queued`, the transaction has waited
    /// for its turn, and should run again without a pause.
    #[error("{conflict}")]
    Lost { conflict: Box<Self>, is_queued: bool, retry_token: Bytes },
    #[error("corrupt data was found: {message}")]
    Corrupt { message: String },
    #[error("{message}")]
    TooLarge { message: String },
    /// A message of gRPC exceeds the limit of its port. It has the code that all libraries of gRPC give for that.
    #[error("{message}")]
    OversizedMessage { message: String },
    #[error(
        "this version is older than those that are kept, the oldest of which is {oldest} (gc_retention, a reclaim, a replaced cluster, the copy of a link; for watches also a recovery or a promotion); read the keys at a newer one"
    )]
    VersionTooOld { oldest: Timestamp },
    /// The client of a watch reads more slowly than keys change.
    #[error(
        "the watch ended because its client reads more slowly than keys change; begin another one after the version of the last response"
    )]
    WatchTooSlow,
    /// The key space has reached its byte limit. Nothing was written. `quota` is its prefix if it would admit a commit
    /// that does not grow it, and empty otherwise.
    #[error("{message}")]
    KeyspaceFull { message: String, quota: Bytes },
    /// Replication between clusters restricts writes of the keys. Nothing was written.
    #[error("{message}")]
    ReadOnly { message: String },
    /// A restore, a rewind or the copy of a link is replacing the keys.
    #[error("{message}")]
    PrefixClosed { message: String },
    #[error("internal error: {message}")]
    Internal { message: String },
}

/// What a caller needs to find out whether its call was applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnknownOutcome {
    #[error(
        "the outcome of the write is unknown; ask CommitStatus or retry with the same request id"
    )]
    Write { request_id: Bytes, seen: Timestamp },
    #[error("the outcome of the transaction is unknown; ask CommitStatus with its id and this key")]
    Transaction { id: Timestamp, primary: Bytes, retry_token: Bytes },
    /// A forwarded call whose ids only its receiver knows.
    #[error(
        "the outcome of the call is unknown, because the server that coordinated it did not answer; read its keys before you repeat it"
    )]
    Forwarded,
}

impl Failure {
    pub fn invalid(field: &'static str, message: impl Into<String>) -> Self {
        Self::Invalid { field, message: message.into() }
    }

    /// For a call that deletes, rewinds, reclaims, grants or offers keys. An empty prefix is usually a variable that was
    /// not set, so all keys must be asked for by name.
    pub fn check_prefix(field: &'static str, prefix: &[u8], all_keys: bool) -> Result<(), Self> {
        let message = match (prefix.is_empty(), all_keys) {
            (true, false) => "the prefix is empty; for all keys, set `all_keys`",
            (false, true) => "give either a prefix or `all_keys`",
            _ => return Ok(()),
        };
        Err(Self::invalid(field, message))
    }

    pub fn relayed(error: PipelineError, is_queued: bool) -> Self {
        Self::Relayed { code: error.code.into(), error: Box::new(error), is_queued }
    }

    /// A storage node violated the protocol.
    pub fn unexpected_answer() -> Self {
        let message = "a storage node sent an unexpected answer".to_owned();
        Self::Internal { message }
    }

    /// The write with this identity may have been applied.
    pub fn outcome_unknown(write: WriteIdentity) -> Self {
        Self::unknown_write(write.request_id, Timestamp(write.seen_version))
    }

    pub const fn unknown_write(request_id: Bytes, seen: Timestamp) -> Self {
        Self::Unknown(UnknownOutcome::Write { request_id, seen })
    }

    pub const fn unknown_transaction(id: Timestamp, primary: Bytes) -> Self {
        Self::Unknown(UnknownOutcome::Transaction { id, primary, retry_token: Bytes::new() })
    }

    /// True if another transaction was in the way, so that a new attempt may succeed.
    pub const fn is_conflict(&self) -> bool {
        matches!(self, Self::WriteConflict { .. } | Self::KeyLocked { .. } | Self::Aborted)
    }

    /// True for the conflict of a Commit that has waited for its turn.
    pub const fn is_queued(&self) -> bool {
        matches!(self, Self::Lost { is_queued: true, .. } | Self::Relayed { is_queued: true, .. })
    }

    /// An intent of another transaction, which is still pending, blocks the operation.
    pub fn key_locked(intent: &Intent) -> Self {
        let id = TransactionId::from(intent.id.unwrap_or_default());
        Self::KeyLocked { key: intent.key.clone(), id: id.start_ts }
    }
}

impl From<CallMemoryExhausted> for Failure {
    fn from(exhausted: CallMemoryExhausted) -> Self {
        if exhausted.is_final() {
            let message = format!("{exhausted}, by the gateway's memory_limit");
            return Self::TooLarge { message };
        }
        Self::Overloaded
    }
}
