//! The actions of transactions on keys. Each is a function of a snapshot and its arguments, and returns mutations and
//! a result.
//!
//! The actions define the meaning of intents, commits and rollback records (`docs/internals/transactions.md`).
//! Invariants: every action is idempotent, and a repetition returns the result of the first execution; a transaction
//! with a rollback record on a key never gets an intent or a version there; a key has at most one intent; a step
//! changes only intents that name its primary.
//!
//! The caller holds a latch over all keys of an action from the snapshot until the mutations are applied.

mod acquire;
mod check_reads;
mod commit_locks;
mod delete_span;
mod increment;
mod key_status;
mod prewrite;
mod resolve;
mod run;
mod status;
mod two_way;

pub use acquire::{AcquiredLock, acquire, unlock};
pub use check_reads::{CheckedReads, check_reads, check_unwritten};
pub use commit_locks::{PreparedLocks, prepare_locks};
pub use delete_span::{SpanDeletion, prepare_deletion};
pub use increment::Increment;
pub use key_status::load_intent;
pub use prewrite::{PreparedWrite, WriteOp, commit_intent, prepare_checked_write, prepare_write};
pub use resolve::{
    FinalOutcome, IntentPage, commit, intents_below, mark_cached, mark_resolved, resolve,
    resolve_keys, roll_back, scan_intents,
};
pub use run::{is_untouched_in_cache, untouched_keys};
pub use status::{
    PrimaryStatus, PrimaryStatusQuery, SecondaryStatus, check_primary, check_secondaries, renew,
};
pub use two_way::{ConflictRule, Link};

use crate::MvccError;
use crate::counter::IncrementRefusal;
use crate::record::LockRecord;
use rangedb_types::{Timestamp, TransactionId, planted};

/// The properties that all intents of one call share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    pub id: TransactionId,
    /// Versions of other transactions above it are conflicts. Zero: there are no conflicts. Otherwise it is not below
    /// the start timestamp.
    pub snapshot_ts: Timestamp,
    /// The key whose record decides whether the transaction is committed.
    pub primary: Vec<u8>,
    /// The time to live after the start timestamp, in oracle time, unless the transaction is renewed.
    pub lifetime_ms: u64,
    /// The number of the call within the transaction.
    pub sequence: u32,
    /// Of a pessimistic transaction: the digest of all its Acquires that write, up to this call. Zero if it began below
    /// feature level 6.
    pub acquired_digest: u64,
    /// Its one-phase commit and its prewrites get aligned timestamps ([`Timestamp::is_aligned`]).
    pub is_aligned: bool,
    /// Set if it applies changes of another cluster.
    pub link: Option<Link>,
}

impl Transaction {
    /// The rule that decides about its writes, if it belongs to a two-way link. Such writes need [`prepare_write`].
    pub fn two_way(&self) -> Option<ConflictRule> {
        self.link?.two_way
    }

    /// Checks that the step may use an intent with its start timestamp. A caller that goes on after a lost answer, or
    /// with an old token, has another primary than the intent, or other writes than the primary.
    fn check_own(&self, key: &[u8], own: &LockRecord) -> Result<()> {
        let has_other_primary = own.primary != self.primary && !planted!("other-primary-accepted");
        let has_other_writes = own.pessimistic
            && key == self.primary
            && own.writes_digest != self.acquired_digest
            && !planted!("old-token-accepted");
        if has_other_primary || has_other_writes {
            return Err(ActionError::OutOfSequence { key: key.to_vec() });
        }
        Ok(())
    }
}

/// Why an action was refused. Nothing was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ActionError {
    #[error("another transaction, {}, has an intent on the key", .lock.start_ts)]
    KeyLocked { key: Vec<u8>, lock: Box<LockRecord> },
    /// The key has a newer version than the transaction's snapshot.
    #[error("the key was written at {version}, after the transaction's snapshot")]
    WriteConflict { key: Vec<u8>, version: Timestamp },
    /// The transaction was rolled back and can never commit.
    #[error("the transaction was rolled back")]
    Aborted { key: Vec<u8> },
    /// The transaction is committed already.
    #[error("the transaction was committed at {version}")]
    Committed { version: Timestamp },
    /// Another attempt of the same transaction, with different writes, was committed or is being committed.
    #[error("another Commit of this transaction has different writes; begin a new transaction")]
    WritesMismatch { key: Vec<u8> },
    /// The Commit of a pessimistic transaction writes a key that has no record of the transaction.
    #[error("the Commit of a pessimistic transaction may only write keys that it has locked")]
    NotLocked { key: Vec<u8> },
    /// The intent on the key names another key as the primary.
    #[error("the key is not the transaction's primary")]
    NotPrimary { key: Vec<u8> },
    /// The records of the key come from a call that the step's token does not cover, or the transaction is being
    /// committed.
    #[error(
        "the token lacks a call of its transaction: use the newest one, repeat the failed call unchanged, or roll back"
    )]
    OutOfSequence { key: Vec<u8> },
    /// The commit timestamp is below the intent's `min_commit_ts`, for example because a read has pushed it.
    #[error("the transaction cannot commit below {min_commit_ts}")]
    CommitTooEarly { min_commit_ts: Timestamp },
    #[error("{refusal}")]
    IncrementRefused { key: Vec<u8>, refusal: IncrementRefusal },
    #[error(transparent)]
    Mvcc(#[from] MvccError),
}

impl From<rangedb_engine::EngineError> for ActionError {
    fn from(error: rangedb_engine::EngineError) -> Self {
        Self::Mvcc(error.into())
    }
}

/// The result of an action.
pub type Result<T, E = ActionError> = std::result::Result<T, E>;
