//! Pessimistic intents: the locks that a pessimistic transaction acquires while it runs.

use super::key_status::{load_intent, load_key_history};
use super::prewrite::{check_writable, value_mutations};
use super::resolve::remove_intent;
use super::{ActionError, Result, Transaction, WriteOp};
use crate::key::{encode_key, versioned_key};
use crate::read::get_newest_within;
use crate::record::{LockKind, LockRecord, encode_value};
use crate::{Mutation, TombstoneSet, Value};
use bytes::Bytes;
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{Timestamp, TransactionId, planted};

/// The sequence number of an intent whose content came with the Commit.
pub(super) const COMMIT_SEQUENCE: u32 = u32::MAX;
/// The sequence number of a prewritten primary whose Commit gives its digest to all intents.
pub(super) const COMMIT_PRIMARY_SEQUENCE: u32 = u32::MAX - 1;

/// A key that the transaction holds as soon as the mutations of [`Self::into_intent`] are applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcquiredLock {
    key: Bytes,
    /// `None`: the existing intent keeps its content.
    write_op: Option<WriteOp>,
    own: Option<LockRecord>,
    /// The newest committed value. It does not change until the transaction ends.
    pub value: Option<Value>,
    /// True if `value` lacks its bytes, because they are too many.
    pub is_omitted: bool,
    newest_commit: Timestamp,
}

/// Checks whether a pessimistic transaction may place an intent on a key, or change its existing one. A call with a
/// smaller sequence number than the intent's is late and changes nothing; a call with the same number is a repetition.
///
/// Only a transaction that has a snapshot can get `WriteConflict`.
pub fn acquire(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    txn: &Transaction,
    key: Bytes,
    write_op: WriteOp,
    value_bytes_max: usize,
) -> Result<AcquiredLock> {
    let history = load_key_history(snapshot, tombstones, &key, txn.id)?;
    let newest_commit = history.newest_commit;
    let own = check_writable(history, txn, &key)?;
    let write_op = match &own {
        Some(own) if own.sequence > txn.sequence && own.sequence < COMMIT_PRIMARY_SEQUENCE => {
            // No check replaces a write, so this call is not late: it has an old token.
            if own.kind == LockKind::Check && write_op.kind() != LockKind::Check {
                return Err(ActionError::OutOfSequence { key: key.to_vec() });
            }
            None
        }
        Some(own) if !own.pessimistic => {
            return Err(ActionError::OutOfSequence { key: key.to_vec() });
        }
        Some(own) if own.sequence == txn.sequence => {
            if !has_content(snapshot, &key, own, &write_op)? {
                return Err(ActionError::OutOfSequence { key: key.to_vec() });
            }
            None
        }
        // The key is locked already, and a check does not replace a write.
        Some(_) if write_op.kind() == LockKind::Check => None,
        _ => Some(write_op),
    };
    // No other transaction has an intent here, so the newest committed value is final.
    let (value, is_omitted) = get_newest_within(snapshot, tombstones, &key, value_bytes_max)?;
    Ok(AcquiredLock { key, write_op, own, value, is_omitted, newest_commit })
}

/// True if an intent has the content that `write_op` gives it.
pub(super) fn has_content(
    snapshot: &dyn Snapshot,
    key: &[u8],
    own: &LockRecord,
    write_op: &WriteOp,
) -> Result<bool> {
    if own.kind != write_op.kind() {
        return Ok(false);
    }
    Ok(match write_op {
        WriteOp::Put { ttl_ms, .. } if *ttl_ms != own.ttl_ms => false,
        WriteOp::Put { value, .. } => match &own.short_value {
            Some(short) => short[..] == value[..],
            None => {
                let stored = snapshot.get(Family::Data, &versioned_key(key, own.start_ts))?;
                stored.is_some_and(|stored| stored[..] == encode_value(value)[..])
            }
        },
        WriteOp::Delete | WriteOp::Check => true,
        // Links and increments take no pessimistic locks.
        WriteOp::Replicated { .. } | WriteOp::Increment(_) => false,
    })
}

/// Removes a pessimistic intent that was placed at `version`, so that the transaction can lock the key again later.
///
/// A copy of the call may have reported the lock to the client since. That has raised its `min_commit_ts`, and it stays.
pub fn unlock(
    snapshot: &dyn Snapshot,
    id: TransactionId,
    key: &[u8],
    version: Timestamp,
) -> Result<Vec<Mutation>> {
    let own = load_intent(snapshot, key)?.filter(|lock| lock.id().matches(id) && lock.pessimistic);
    let placed =
        own.filter(|lock| lock.min_commit_ts == version || planted!("late-unlock-removes-lock"));
    Ok(placed.map(|lock| remove_intent(key, &lock)).unwrap_or_default())
}

impl AcquiredLock {
    /// True if the key has no intent of the transaction yet.
    pub const fn is_new(&self) -> bool {
        self.own.is_none()
    }

    /// The last commit on the key, or the expiry of its value up to `version`. May be zero if that was before the start
    /// of the transaction.
    pub fn untouched_since(&self, version: Timestamp) -> Timestamp {
        let expiry = self.value.as_ref().and_then(|it| it.expiry).filter(|it| *it <= version);
        expiry.unwrap_or_default().max(self.newest_commit)
    }

    /// The key, unless its intent keeps its content.
    pub fn changed_key(&self) -> Option<&[u8]> {
        self.write_op.as_ref().map(|_| &self.key[..])
    }

    /// The mutations that write the pessimistic intent; none if it does not change.
    pub fn into_intent(self, txn: &Transaction, min_commit_ts: Timestamp) -> Vec<Mutation> {
        let Self { key, write_op, own, .. } = self;
        let Some(write_op) = write_op else {
            // A repetition renews the intent, and protects it from an `unlock` by another copy of the call.
            let repeated =
                own.filter(|own| own.sequence == txn.sequence && own.min_commit_ts < min_commit_ts);
            let Some(own) = repeated else { return Vec::new() };
            let lifetime_ms = own.lifetime_ms.max(txn.lifetime_ms);
            let lock = LockRecord { min_commit_ts, lifetime_ms, ..own };
            return vec![Mutation::put(Family::Lock, encode_key(&key), lock.encode())];
        };
        let mut mutations = value_mutations(&key, txn.id.start_ts, &write_op, own.as_ref());
        let mut lock = txn.lock(&write_op, min_commit_ts, true, None);
        if key == txn.primary {
            lock.writes_digest = txn.acquired_digest;
        }
        if let Some(own) = own {
            // Pushes by reads and renewals of the existing intent remain valid.
            lock.min_commit_ts = lock.min_commit_ts.max(own.min_commit_ts);
            lock.lifetime_ms = lock.lifetime_ms.max(own.lifetime_ms);
        }
        mutations.push(Mutation::put(Family::Lock, encode_key(&key), lock.encode()));
        mutations
    }
}
