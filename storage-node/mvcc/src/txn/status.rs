//! Queries for the status of a transaction: at its primary, and for an async commit at the other keys.

use super::acquire::COMMIT_PRIMARY_SEQUENCE;
use super::key_status::{KeyStatus, key_status, load_intent};
use super::resolve::{roll_back_intent, rollback_record};
use super::{ActionError, Result};
use crate::Mutation;
use crate::key::{encode_key, versioned_key};
use crate::record::LockRecord;
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{Timestamp, TransactionId, planted};

/// Asks a transaction's primary for its status (TiKV: `CheckTxnStatus`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrimaryStatusQuery {
    pub id: TransactionId,
    pub primary: Vec<u8>,
    /// The time of the oracle. A transaction that has expired by then is rolled back.
    pub now: Timestamp,
    /// The timestamp of a waiting read: a pending transaction is made to commit above it.
    pub push_above: Option<Timestamp>,
    /// If the primary has no record of the transaction, a rollback record is written.
    pub rollback_if_absent: bool,
}

/// The status of a transaction at its primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PrimaryStatus {
    Committed(Timestamp),
    RolledBack,
    /// The primary has an intent. An async commit may be committed nevertheless, and is not rolled back when it
    /// expires.
    Pending(Box<LockRecord>),
    Absent,
}

/// Determines the status of a transaction at its primary. Expired transactions are rolled back, pending ones pushed, as
/// the query demands.
pub fn check_primary(
    snapshot: &dyn Snapshot,
    query: &PrimaryStatusQuery,
) -> Result<(PrimaryStatus, Vec<Mutation>)> {
    let PrimaryStatusQuery { id, primary, now, push_above, rollback_if_absent } = query;
    let mut lock = match key_status(snapshot, primary, *id)? {
        KeyStatus::Locked(lock) => lock,
        KeyStatus::Committed(version) => {
            return Ok((PrimaryStatus::Committed(version), Vec::new()));
        }
        KeyStatus::RolledBack => match load_intent(snapshot, primary)? {
            // Another Commit holds the primary. The intents of this one have replaced locks which that Commit must find.
            Some(it) if it.start_ts == id.start_ts && it.sequence == COMMIT_PRIMARY_SEQUENCE => it,
            _ => return Ok((PrimaryStatus::RolledBack, Vec::new())),
        },
        KeyStatus::Absent if *rollback_if_absent => {
            // Clients choose the id. If it is the version of a write, no transaction has it, and a rollback record would
            // replace that write.
            let is_free =
                snapshot.get(Family::Write, &versioned_key(primary, id.start_ts))?.is_none();
            let record = is_free.then(|| rollback_record(primary, id.start_ts));
            return Ok((PrimaryStatus::RolledBack, record.into_iter().collect()));
        }
        KeyStatus::Absent => return Ok((PrimaryStatus::Absent, Vec::new())),
    };
    if lock.primary != *primary {
        return Err(ActionError::NotPrimary { key: primary.clone() });
    }
    let is_async_commit = lock.secondaries.is_some();
    if !is_async_commit && lock.expires_at() < *now {
        return Ok((PrimaryStatus::RolledBack, roll_back_intent(primary, &lock)));
    }
    let mut mutations = Vec::new();
    // The commit timestamp of an async commit follows from its prewritten intents, so it cannot be pushed.
    let push_above = push_above.filter(|above| !is_async_commit && lock.min_commit_ts <= *above);
    if let Some(above) = push_above {
        lock.min_commit_ts = above.next();
        mutations.push(Mutation::put(Family::Lock, encode_key(primary), lock.encode()));
    }
    Ok((PrimaryStatus::Pending(Box::new(lock)), mutations))
}

/// The status of a transaction at a key that is not its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecondaryStatus {
    /// The key has a prewritten intent; the transaction cannot commit below `min_commit_ts`.
    Prewritten {
        min_commit_ts: Timestamp,
    },
    Pessimistic,
    Committed(Timestamp),
    RolledBack,
    Absent,
}

/// Determines the status of a transaction at several keys, in their order (TiKV: `CheckSecondaryLocks`). With
/// `rollback_if_absent`, keys without a record of the transaction get a rollback record.
pub fn check_secondaries(
    snapshot: &dyn Snapshot,
    id: TransactionId,
    keys: &[impl AsRef<[u8]>],
    rollback_if_absent: bool,
) -> Result<(Vec<SecondaryStatus>, Vec<Mutation>)> {
    let mut mutations = Vec::new();
    let mut statuses = Vec::with_capacity(keys.len());
    for key in keys.iter().map(AsRef::as_ref) {
        statuses.push(match key_status(snapshot, key, id)? {
            KeyStatus::Locked(lock) if lock.pessimistic => SecondaryStatus::Pessimistic,
            KeyStatus::Locked(lock) => {
                SecondaryStatus::Prewritten { min_commit_ts: lock.min_commit_ts }
            }
            KeyStatus::Committed(version) => SecondaryStatus::Committed(version),
            KeyStatus::RolledBack => SecondaryStatus::RolledBack,
            KeyStatus::Absent if rollback_if_absent => {
                mutations.push(rollback_record(key, id.start_ts));
                SecondaryStatus::RolledBack
            }
            KeyStatus::Absent => SecondaryStatus::Absent,
        });
    }
    Ok((statuses, mutations))
}

/// Extends the lifetime of a transaction to `lifetime_ms` after its start (TiKV: `TxnHeartBeat`). It never shortens it.
/// Fails with `Aborted` or `Committed` if the transaction has ended.
///
/// `advance` announces an Acquire that writes: the [`super::Transaction::acquired_digest`] before and after it. It is
/// refused unless the primary has one of the two, so the writes of a transaction form one sequence.
pub fn renew(
    snapshot: &dyn Snapshot,
    id: TransactionId,
    primary: &[u8],
    lifetime_ms: u64,
    advance: Option<[u64; 2]>,
) -> Result<Vec<Mutation>> {
    match key_status(snapshot, primary, id)? {
        KeyStatus::Locked(lock) if lock.primary != primary => {
            Err(ActionError::NotPrimary { key: primary.to_vec() })
        }
        KeyStatus::Locked(lock) => {
            let is_next = |digests: [u64; 2]| {
                lock.pessimistic
                    && (digests.contains(&lock.writes_digest) || planted!("old-token-accepted"))
            };
            if !advance.is_none_or(is_next) {
                return Err(ActionError::OutOfSequence { key: primary.to_vec() });
            }
            let writes_digest = advance.map_or(lock.writes_digest, |[_, after]| after);
            if lock.lifetime_ms >= lifetime_ms && lock.writes_digest == writes_digest {
                return Ok(Vec::new());
            }
            let lifetime_ms = lifetime_ms.max(lock.lifetime_ms);
            let lock = LockRecord { lifetime_ms, writes_digest, ..lock };
            Ok(vec![Mutation::put(Family::Lock, encode_key(primary), lock.encode())])
        }
        KeyStatus::Committed(version) => Err(ActionError::Committed { version }),
        KeyStatus::RolledBack | KeyStatus::Absent => {
            Err(ActionError::Aborted { key: primary.to_vec() })
        }
    }
}
