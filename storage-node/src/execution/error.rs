//! The errors of request execution.

use bytes::Bytes;
use rangedb_engine::EngineError;
use rangedb_mvcc::MvccError;
pub use rangedb_mvcc::counter::IncrementRefusal;
use rangedb_mvcc::record::LockRecord;
use rangedb_mvcc::txn::ActionError;
use rangedb_query::ResultError;
use rangedb_types::text::excerpt;
use rangedb_types::{RangeDescriptor, RangeId, Replica, Timestamp};
use std::sync::Arc;

pub const KEYS_AWAITED: RequestError = RequestError::NotReady("others wait for the same keys");

/// Why a request was not executed, or that its outcome is unknown. The service converts it to the wire's `NodeError`,
/// from which the gateway chooses how to continue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RequestError {
    #[error("range {0} has no replica on this node")]
    RangeNotFound(RangeId),
    #[error("the bounds of the range have changed since the request was routed")]
    EpochMismatch { ranges: Vec<RangeDescriptor> },
    #[error("this replica does not lead the range")]
    NotLeader { leader: Option<Replica>, range: Arc<RangeDescriptor> },
    /// Nothing was done. The same request may succeed soon.
    #[error("{0}")]
    NotReady(&'static str),
    /// As `NotReady`: another call has claimed or reserved the keys.
    #[error("the keys are reserved for another call, which has had conflicts or has waited longer")]
    #[strum(serialize = "not_ready")]
    Reserved,
    /// Nothing was done: a limit was reached.
    #[error("{0}")]
    Overloaded(&'static str),
    /// As `Overloaded`, for a limit that all ranges of the node share.
    #[error("{0}")]
    #[strum(serialize = "overloaded")]
    NodeOverloaded(&'static str),
    /// Nothing was done: a majority of the range's disks is full.
    #[error(
        "the disks are full, or the memory of the engine `memory`, and accept no new data; delete data and run `rangedb-cli admin reclaim`, or add space or nodes"
    )]
    StorageFull,
    /// Nothing was done: the key space is at its byte limit. `quota` is its prefix if it would admit a commit that does not
    /// grow it, and empty otherwise.
    #[error(
        "the key space of this key has reached its byte limit and evicts nothing; delete keys, or raise the limit with `rangedb-cli admin keyspaces set`"
    )]
    KeyspaceFull { quota: Bytes },
    /// Nothing was done: a write guard refused the write.
    #[error("{0}")]
    ReadOnly(String),
    /// Nothing was done: the write guard of a job refused the write or the read.
    #[error(
        "these keys are closed while job {job_id} restores, rewinds or copies them; `admin backup status` or `admin replication status` shows its progress"
    )]
    #[strum(serialize = "read_only")]
    Closed { job_id: u64 },
    #[error("no timestamp: {0}")]
    NoTimestamp(String),
    #[error("{0}")]
    Invalid(String),
    // Gateways of 0.4.0 recognise the next four errors by their texts.
    #[error("the read version is in the future; use one that was returned")]
    #[strum(serialize = "invalid")]
    FutureVersion,
    #[error("{}", ResultError::RowTooLarge)]
    #[strum(serialize = "invalid")]
    RowTooLarge,
    /// The node cannot parse a query that its gateway has parsed.
    #[error("{0}")]
    #[strum(serialize = "invalid")]
    UnknownSql(String),
    #[error("the transaction is too old: the records of its outcome may have been removed")]
    #[strum(serialize = "outcome_unknown")]
    RecordsCollected,
    /// Nothing was done: another write of the key was applied under this request id.
    #[error("the request id or idempotency key belongs to another write; use a new one")]
    #[strum(serialize = "invalid")]
    RequestIdReused,
    #[error(
        "the read version is older than the versions that are kept (gc_retention); read at a newer one"
    )]
    TooOld { oldest: Timestamp },
    #[error("the write was fenced off or is too old; it was not applied and never will be")]
    Fenced,
    #[error("the condition does not hold")]
    ConditionFailed { current: Option<(Bytes, Timestamp)> },
    #[error(transparent)]
    IncrementRefused(IncrementRefusal),
    /// As `IncrementRefused`, for one of the keys of a transaction.
    #[error("`{}` cannot be incremented: {refusal}", excerpt(.key))]
    #[strum(serialize = "increment_refused")]
    KeyNotIncremented { key: Bytes, refusal: IncrementRefusal },
    #[error("the write was proposed and its outcome is unknown: {0}")]
    OutcomeUnknown(&'static str),
    #[error("stored data is damaged: {0}")]
    Corrupt(String),
    /// Nothing was done: a file of this node is damaged. Other replicas can execute the request.
    #[error("a file of the storage node is damaged ({0}); see `rangedb-cli admin cluster status`")]
    #[strum(serialize = "corrupt")]
    DamagedFile(String),
    /// Nothing was done: an intent blocks the request.
    #[error("another transaction, {}, has an intent on the key", .lock.start_ts)]
    KeyLocked { key: Bytes, lock: Box<LockRecord> },
    /// As `KeyLocked`, for a lock that other transactions have awaited for longer.
    #[error("another transaction, {}, has an intent on the key", .lock.start_ts)]
    #[strum(serialize = "key_locked")]
    Queued { key: Bytes, lock: Box<LockRecord> },
    #[error("the key was written at {version}, after the transaction's snapshot")]
    WriteConflict { key: Bytes, version: Timestamp },
    /// The transaction was chosen as the victim of a deadlock. Each transaction of the cycle waits for the next one.
    #[error("a deadlock: {}", .cycle.iter().map(ToString::to_string).collect::<Vec<_>>().join(" waits for "))]
    Deadlock { cycle: Vec<Timestamp> },
    #[error("the transaction was rolled back")]
    Aborted,
    #[error("the transaction was committed at {version}")]
    Committed { version: Timestamp },
    #[error("the transaction cannot commit below {min_commit_ts}")]
    CommitTooEarly { min_commit_ts: Timestamp },
    /// This attempt placed no intents. Versions that an earlier attempt may have committed are no longer kept.
    /// For the deletion of a span, that includes earlier transactions of its request.
    #[error("the transaction began longer ago than versions are kept")]
    TransactionTooOld,
    /// No intent was placed. The transaction must commit in several rounds.
    #[error("the transaction has too many keys for one round")]
    TooManyKeys,
    /// No intent was placed: the same transaction has records from a Commit with other writes.
    #[error("another Commit of this transaction has different writes")]
    WritesMismatch,
    /// The first value alone exceeds the caller's limit. Holds the size of that value in bytes.
    #[error("the answer has {0} bytes, more than the caller accepts")]
    AnswerTooLarge(u64),
}

impl RequestError {
    /// True if a write guard protects the keys.
    pub const fn is_guarded(&self) -> bool {
        matches!(self, Self::ReadOnly(_) | Self::Closed { .. })
    }

    /// The label of this error in metrics.
    pub fn label(&self) -> &'static str {
        self.into()
    }
}

impl From<MvccError> for RequestError {
    fn from(error: MvccError) -> Self {
        match error {
            MvccError::KeyLocked { key, lock } => Self::KeyLocked { key: key.into(), lock },
            MvccError::Engine(EngineError::Corruption { detail }) => Self::DamagedFile(detail),
            error => Self::Corrupt(error.to_string()),
        }
    }
}

impl From<ActionError> for RequestError {
    fn from(error: ActionError) -> Self {
        match error {
            ActionError::KeyLocked { key, lock } => Self::KeyLocked { key: key.into(), lock },
            ActionError::WriteConflict { key, version } => {
                Self::WriteConflict { key: key.into(), version }
            }
            ActionError::Aborted { .. } => Self::Aborted,
            ActionError::WritesMismatch { .. } => Self::WritesMismatch,
            ActionError::Committed { version } => Self::Committed { version },
            ActionError::CommitTooEarly { min_commit_ts } => Self::CommitTooEarly { min_commit_ts },
            ActionError::OutOfSequence { .. } | ActionError::NotLocked { .. } => {
                Self::Invalid(error.to_string())
            }
            ActionError::NotPrimary { .. } => {
                let message =
                    "this key is not the transaction's primary, which is its smallest written key";
                Self::Invalid(message.to_owned())
            }
            ActionError::IncrementRefused { key, refusal } => {
                Self::KeyNotIncremented { key: key.into(), refusal }
            }
            ActionError::Mvcc(error) => error.into(),
        }
    }
}
