//! The deletion of a span as a part of a transaction. It is an intent in the range tombstone family until it is resolved
//! (`crate::tombstone`).
//!
//! The primary is the intent on a single key, like that of any transaction. Each range has one part of the deletion.
//!
//! Invariant: a transaction has prewritten all of its keys before it deletes a span. A later prewrite would take the
//! intent of the span for that of its key.

use super::key_status::{KeyStatus, key_status};
use super::resolve::{rollback_record, scan_intents};
use super::{ActionError, Result, Transaction, WriteOp};
use crate::key::versioned_key;
use crate::record::{LockRecord, TombstoneRecord};
use crate::{Mutation, MvccError, TombstoneSet};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{RequestId, Span, Timestamp};

/// A deletion that has passed all checks, and waits for its timestamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpanDeletion {
    /// The parts of the span on which no earlier call has placed an intent.
    missing: Vec<Span>,
    request_id: RequestId,
    /// The greatest minimum commit timestamp of the intents on the other parts.
    placed_min_commit_ts: Timestamp,
    has_writes: bool,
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
    let applied = tombstones.of_request(request_id, above).find(|it| it.span.overlaps(&span));
    // Deletions of several ranges are atomic, so any part proves the whole.
    if let Some(applied) = applied {
        return Err(ActionError::Committed { version: applied.timestamp });
    }
    if let KeyStatus::RolledBack = key_status(snapshot, &span.start, id)? {
        return Err(ActionError::Aborted { key: span.start });
    }
    let is_own = |lock: &LockRecord| lock.id().matches(id) && lock.primary == transaction.primary;
    let (mut covered, mut min_commit_ts) = (Vec::new(), Timestamp::ZERO);
    for intent in tombstones.intents_over(&span) {
        if !is_own(intent) {
            let (key, lock) = (span.start.clone(), Box::new(intent.clone()));
            return Err(ActionError::KeyLocked { key, lock });
        }
        covered.extend(intent.span.clone());
        min_commit_ts = min_commit_ts.max(intent.min_commit_ts);
    }
    let foreign = scan_intents(snapshot, &span, 1, |lock| !is_own(lock))?;
    if let Some((key, lock)) = foreign.intents.into_iter().next() {
        return Err(ActionError::KeyLocked { key, lock: Box::new(lock) });
    }
    // After a merge, earlier calls may each have covered a part. Intents must not overlap, because a split would give
    // their pieces the same key.
    let missing = span.without(&covered);
    Ok(SpanDeletion { missing, request_id, placed_min_commit_ts: min_commit_ts, has_writes: false })
}

impl SpanDeletion {
    /// Says whether the transaction may also write keys of the span.
    #[must_use]
    pub fn with_writes(self, has_writes: bool) -> Self {
        Self { has_writes, ..self }
    }

    /// True unless earlier calls have covered the whole span.
    pub const fn is_new(&self) -> bool {
        !self.missing.is_empty()
    }

    /// The mutations that place the intent, and its minimum commit timestamp. None if it is placed already.
    pub fn into_intent(
        self,
        transaction: &Transaction,
        min_commit_ts: Timestamp,
    ) -> (Vec<Mutation>, Timestamp) {
        if !self.is_new() {
            return (Vec::new(), self.placed_min_commit_ts);
        }
        let intent = transaction.lock(&WriteOp::Delete, min_commit_ts, false, None).encode();
        let place = |Span { start, end }: &Span| {
            let (request_id, has_writes) = (self.request_id, self.has_writes);
            let record = TombstoneRecord { request_id, intent: Some(&intent), has_writes, end };
            let key = versioned_key(start, transaction.id.start_ts);
            Mutation::put(Family::RangeTombstone, key, record.encode())
        };
        (self.missing.iter().map(place).collect(), min_commit_ts)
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
