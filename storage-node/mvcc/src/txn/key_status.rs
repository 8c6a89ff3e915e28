//! The status of a transaction on one key, derived from the key's intent and write records.

use crate::condition::visit_records;
use crate::key::encode_key;
use crate::record::{LockRecord, WriteKind};
use crate::{Result, TombstoneSet};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{Timestamp, TransactionId};

/// The status of one attempt of a transaction on one key.
pub(super) enum KeyStatus {
    Locked(LockRecord),
    Committed(Timestamp),
    /// The attempt can never commit on the key.
    RolledBack,
    /// The key has no record of the transaction; its prewrite may still arrive.
    Absent,
}

/// The outcome of a transaction, by a write record of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyOutcome {
    Committed(Timestamp),
    RolledBack,
    /// Another attempt of the same transaction, with different writes, was committed on the key. This attempt can never
    /// commit there.
    WritesMismatch,
}

/// What the records of a key say about one transaction.
pub(super) struct KeyHistory {
    /// The intent on the key, of any transaction.
    pub(super) lock: Option<LockRecord>,
    pub(super) outcome: Option<KeyOutcome>,
    /// The newest version that another transaction or write made, including deletions of spans.
    pub(super) newest_foreign: Timestamp,
    /// The same, including the commits of transactions that only locked or checked the key.
    pub(super) newest_commit: Timestamp,
}

/// The status of one attempt of a transaction on a key.
pub(super) fn key_status(
    snapshot: &dyn Snapshot,
    key: &[u8],
    id: TransactionId,
) -> Result<KeyStatus> {
    match load_intent(snapshot, key)?.filter(|lock| lock.start_ts == id.start_ts) {
        Some(lock) if lock.id().matches(id) => return Ok(KeyStatus::Locked(lock)),
        // The intent of another attempt. It will be replaced by a version or a rollback record, and both exclude this
        // attempt.
        Some(_) => return Ok(KeyStatus::RolledBack),
        None => {}
    }
    Ok(match load_key_history(snapshot, &TombstoneSet::empty(), key, id)?.outcome {
        Some(KeyOutcome::Committed(version)) => KeyStatus::Committed(version),
        Some(KeyOutcome::RolledBack | KeyOutcome::WritesMismatch) => KeyStatus::RolledBack,
        None => KeyStatus::Absent,
    })
}

/// Reads a key's intent, and its write records down to the start timestamp of the transaction.
pub(super) fn load_key_history(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    key: &[u8],
    id: TransactionId,
) -> Result<KeyHistory> {
    let lock = load_intent(snapshot, key)?.or_else(|| tombstones.intent_over(key).cloned());
    let mut newest_foreign = tombstones.newest(key, Timestamp::MAX).unwrap_or_default();
    let (mut newest_commit, mut outcome) = (newest_foreign, None);
    visit_records(snapshot, key, id.start_ts.prev(), |version, record| {
        // A version of another attempt of the same transaction counts as foreign.
        if record.kind.is_version() && !record.id().matches(id) {
            newest_foreign = newest_foreign.max(version);
        }
        if record.kind != WriteKind::Rollback {
            newest_commit = newest_commit.max(version);
        }
        if record.start_ts == id.start_ts {
            outcome = Some(match record.kind {
                WriteKind::Rollback => KeyOutcome::RolledBack,
                WriteKind::Put | WriteKind::Delete | WriteKind::Expire | WriteKind::CommitOnly => {
                    if record.id().matches(id) {
                        KeyOutcome::Committed(version)
                    } else {
                        KeyOutcome::WritesMismatch
                    }
                }
            });
        }
        true
    })?;
    Ok(KeyHistory { lock, outcome, newest_foreign, newest_commit })
}

/// The intent on a key, of any transaction.
pub fn load_intent(snapshot: &dyn Snapshot, key: &[u8]) -> Result<Option<LockRecord>> {
    let lock = snapshot.get(Family::Lock, &encode_key(key))?;
    lock.map(|lock| LockRecord::decode(&lock)).transpose()
}
