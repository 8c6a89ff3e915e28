//! The deletion of a span as a part of a transaction. It is an intent in the range tombstone family until it is resolved
//! (`crate::tombstone`).
//!
//! The primary is the intent on a single key, like that of any transaction. Each range has one part of the deletion.

use super::key_status::{KeyStatus, key_status};
use super::resolve::{rollback_record, scan_intents};
use super::{ActionError, Result, Transaction, WriteOp};
use crate::condition::find_delete_range;
use crate::key::versioned_key;
use crate::record::{LockRecord, TombstoneRecord};
use crate::{Mutation, MvccError, TombstoneSet};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{RequestId, Span, Timestamp};

/// A deletion that has passed all checks, and waits for its timestamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpanDeletion {
    span: Span,
    request_id: RequestId,
    /// The intent that an earlier call has placed.
    own: Option<LockRecord>,
}

/// Checks whether a transaction may delete a span, which lies in the range. `above` precedes the first attempt of the
/// request.
///
/// Fails with `KeyLocked` if another transaction has any intent in the span, and with `Committed` if the request was
/// applied already, by this transaction or another one.
pub fn prepare_deletion(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    transaction: &Transaction,
    span: Span,
    (request_id, above): (RequestId, Timestamp),
) -> Result<SpanDeletion> {
    let id = transaction.id;
    let applied = find_delete_range(tombstones, &span, request_id, above);
    // Deletions of several ranges are atomic, so any part proves the whole.
    if let Some(applied) = applied {
        return Err(ActionError::Committed { version: applied.version });
    }
    if let KeyStatus::RolledBack = key_status(snapshot, &span.start, id)? {
        return Err(ActionError::Aborted { key: span.start });
    }
    let mut own = None;
    for intent in tombstones.intents_over(&span) {
        if !intent.id().matches(id) {
            let (key, lock) = (span.start.clone(), Box::new(intent.clone()));
            return Err(ActionError::KeyLocked { key, lock });
        }
        // After a merge, an earlier call may have covered only a part.
        if intent.span.as_ref().is_some_and(|covered| covered.covers(&span)) {
            own = Some(intent.clone());
        }
    }
    let foreign = scan_intents(snapshot, &span, 1, |lock| !lock.id().matches(id))?;
    if let Some((key, lock)) = foreign.intents.into_iter().next() {
        return Err(ActionError::KeyLocked { key, lock: Box::new(lock) });
    }
    Ok(SpanDeletion { span, request_id, own })
}

impl SpanDeletion {
    /// True if no earlier call has placed the intent.
    pub const fn is_new(&self) -> bool {
        self.own.is_none()
    }

    /// The mutations that place the intent, and its minimum commit timestamp. None if it is placed already.
    pub fn into_intent(
        self,
        transaction: &Transaction,
        min_commit_ts: Timestamp,
    ) -> (Vec<Mutation>, Timestamp) {
        if let Some(own) = self.own {
            return (Vec::new(), own.min_commit_ts);
        }
        let intent = transaction.lock(&WriteOp::Delete, min_commit_ts, false, None).encode();
        let record = TombstoneRecord {
            request_id: self.request_id,
            intent: Some(&intent),
            end: &self.span.end,
        };
        let key = versioned_key(&self.span.start, transaction.id.start_ts);
        (vec![Mutation::put(Family::RangeTombstone, key, record.encode())], min_commit_ts)
    }
}

/// Replaces an intent by the range tombstone of the commit, or by a rollback record, which refuses a late call.
pub(super) fn resolve_deletion(
    snapshot: &dyn Snapshot,
    intent: &LockRecord,
    commit_ts: Option<Timestamp>,
) -> Result<Vec<Mutation>> {
    let span = intent.span.as_ref().expect("every intent of a tombstone has its span");
    let key = versioned_key(&span.start, intent.start_ts);
    let mut mutations = vec![Mutation::remove(Family::RangeTombstone, key.clone())];
    let Some(commit_ts) = commit_ts else {
        mutations.push(rollback_record(&span.start, intent.start_ts));
        return Ok(mutations);
    };
    let stored = snapshot.get(Family::RangeTombstone, &key)?.ok_or(MvccError::Damaged {
        family: Family::RangeTombstone,
        detail: "the intent of a deletion is missing",
    })?;
    let record = TombstoneRecord { intent: None, ..TombstoneRecord::decode(&stored)? };
    let key = versioned_key(&span.start, commit_ts);
    mutations.push(Mutation::put(Family::RangeTombstone, key, record.encode()));
    Ok(mutations)
}
