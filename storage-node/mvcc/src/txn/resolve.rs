//! Commits and rollbacks, and the resolution of intents once the outcome of their transaction is known.

use super::delete_span::resolve_deletion;
use super::key_status::{KeyStatus, key_status};
use super::prewrite::{commit_intent, has_long_value};
use super::{ActionError, Result};
use crate::key::{bounds, decode_key, decode_version, encode_key, versioned_key};
use crate::lock_family::find_intent;
use crate::record::{LockKind, LockRecord, WriteKind, WriteRecord};
use crate::{Mutation, TombstoneSet};
use rangedb_engine::{Engine, Family, Snapshot};
use rangedb_types::{Span, Timestamp, TransactionId};

/// Commits a transaction on one key. `unresolved`: the key is the primary, and intents on other keys are resolved
/// later, in these spans or, if there are none, anywhere; [`mark_resolved`] must follow.
///
/// Fails with `Committed` if the key was committed before, which callers treat as success, and with `Aborted` if the
/// intent is gone or was never prewritten.
pub fn commit(
    snapshot: &dyn Snapshot,
    id: TransactionId,
    key: &[u8],
    commit_ts: Timestamp,
    unresolved: Option<&[Span]>,
) -> Result<Vec<Mutation>> {
    let aborted = || ActionError::Aborted { key: key.to_vec() };
    match key_status(snapshot, key, id)? {
        KeyStatus::Locked(lock) if lock.pessimistic => Err(aborted()),
        KeyStatus::Locked(lock) if unresolved.is_some() && lock.primary != key => {
            Err(ActionError::NotPrimary { key: key.to_vec() })
        }
        KeyStatus::Locked(lock) if commit_ts < lock.min_commit_ts => {
            Err(ActionError::CommitTooEarly { min_commit_ts: lock.min_commit_ts })
        }
        KeyStatus::Locked(lock) => Ok(commit_intent(key, &lock, commit_ts, unresolved)),
        KeyStatus::Committed(version) => Err(ActionError::Committed { version }),
        KeyStatus::RolledBack | KeyStatus::Absent => Err(aborted()),
    }
}

/// Rolls a transaction back on its primary, and writes a rollback record there. Fails if the transaction has committed,
/// or if the key is not its primary.
pub fn roll_back(snapshot: &dyn Snapshot, id: TransactionId, key: &[u8]) -> Result<Vec<Mutation>> {
    match key_status(snapshot, key, id)? {
        KeyStatus::Locked(lock) if lock.primary != key => {
            Err(ActionError::NotPrimary { key: key.to_vec() })
        }
        KeyStatus::Locked(lock) => Ok(roll_back_intent(key, &lock)),
        KeyStatus::Committed(version) => Err(ActionError::Committed { version }),
        KeyStatus::RolledBack => Ok(Vec::new()),
        KeyStatus::Absent => Ok(vec![rollback_record(key, id.start_ts)]),
    }
}

/// One page of the intents in a span.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IntentPage {
    /// The mutations that resolve the intents; empty if they are only listed.
    pub mutations: Vec<Mutation>,
    pub intents: Vec<(Vec<u8>, LockRecord)>,
    /// Where the next page starts.
    pub resume: Option<Vec<u8>>,
}

/// The final outcome of a transaction, as one primary has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinalOutcome {
    pub id: TransactionId,
    /// `None` from a gateway of the previous release.
    pub primary: Option<Vec<u8>>,
    /// `None` if the transaction was rolled back.
    pub commit_ts: Option<Timestamp>,
}

impl FinalOutcome {
    /// True if the intent shares this outcome. Others with the same start timestamp have another primary, or belong to
    /// another Commit. An id without a digest does not tell which Commit has succeeded.
    pub fn decides(&self, lock: &LockRecord) -> bool {
        let is_attempt_known = self.id.writes_digest != 0 || lock.id().writes_digest == 0;
        lock.id().matches(self.id)
            && self.primary.as_ref().is_none_or(|primary| *primary == lock.primary)
            && (self.commit_ts.is_none() || is_attempt_known)
    }
}

/// Resolves the intents of a transaction in a span, at most `limit` single keys a page.
pub fn resolve(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    final_outcome: &FinalOutcome,
    span: &Span,
    limit: usize,
) -> Result<IntentPage> {
    let commit_ts = final_outcome.commit_ts;
    let mut page = scan_intents(snapshot, span, limit, |lock| final_outcome.decides(lock))?;
    for (key, lock) in &page.intents {
        page.mutations.extend(resolve_intent(key, lock, commit_ts));
    }
    for intent in tombstones.intents_over(span).filter(|intent| final_outcome.decides(intent)) {
        page.mutations.extend(resolve_deletion(snapshot, intent, commit_ts)?);
    }
    Ok(page)
}

/// [`resolve`] for single keys. If the transaction was rolled back, keys without an intent get a rollback record, which
/// keeps a late prewrite out.
pub fn resolve_keys(
    snapshot: &dyn Snapshot,
    final_outcome: &FinalOutcome,
    keys: &[impl AsRef<[u8]>],
) -> Result<Vec<Mutation>> {
    let FinalOutcome { id, commit_ts, .. } = *final_outcome;
    let mut mutations = Vec::new();
    for key in keys.iter().map(AsRef::as_ref) {
        match key_status(snapshot, key, id)? {
            KeyStatus::Locked(lock) if final_outcome.decides(&lock) => {
                mutations.extend(resolve_intent(key, &lock, commit_ts));
            }
            KeyStatus::Absent if commit_ts.is_none() => {
                mutations.push(rollback_record(key, id.start_ts));
            }
            _ => {}
        }
    }
    Ok(mutations)
}

fn resolve_intent(key: &[u8], lock: &LockRecord, commit_ts: Option<Timestamp>) -> Vec<Mutation> {
    match commit_ts {
        // A late call acquired the key, which a copy of the Commit may have prewritten: the commit does not include it.
        Some(at)
            if lock.pessimistic || (lock.kind == LockKind::Check && at < lock.min_commit_ts) =>
        {
            remove_intent(key, lock)
        }
        Some(commit_ts) => commit_intent(key, lock, commit_ts, None),
        None => roll_back_intent(key, lock),
    }
}

/// The intents of a span whose transactions started at or below `start_ts_max`, at most `limit` a page.
pub fn intents_below(
    snapshot: &dyn Snapshot,
    span: &Span,
    start_ts_max: Timestamp,
    limit: usize,
) -> Result<IntentPage> {
    scan_intents(snapshot, span, limit, |lock| lock.start_ts <= start_ts_max)
}

/// The first intents of a span that pass a filter.
pub fn scan_intents(
    snapshot: &dyn Snapshot,
    span: &Span,
    limit: usize,
    filter: impl Fn(&LockRecord) -> bool,
) -> Result<IntentPage> {
    let mut intents = Vec::new();
    let resume = find_intent(snapshot, &bounds(span), false, |encoded, lock| -> Result<_> {
        if filter(&lock) {
            let key = decode_key(Family::Lock, encoded)?;
            if intents.len() == limit {
                return Ok(Some(key));
            }
            intents.push((key, lock));
        }
        Ok(None)
    })?;
    Ok(IntentPage { intents, resume, ..IntentPage::default() })
}

/// Removes an intent and its long value, and writes a rollback record.
pub(super) fn roll_back_intent(key: &[u8], lock: &LockRecord) -> Vec<Mutation> {
    let mut mutations = remove_intent(key, lock);
    mutations.push(rollback_record(key, lock.start_ts));
    mutations
}

pub(super) fn remove_intent(key: &[u8], lock: &LockRecord) -> Vec<Mutation> {
    let mut mutations = vec![Mutation::remove(Family::Lock, encode_key(key))];
    if has_long_value(lock) {
        mutations.push(Mutation::remove(Family::Data, versioned_key(key, lock.start_ts)));
    }
    mutations
}

/// Marks the write record of a committed primary as resolved: the transaction has no intents left, so garbage
/// collection may remove the record.
pub fn mark_resolved(
    snapshot: &dyn Snapshot,
    id: TransactionId,
    primary: &[u8],
    commit_ts: Timestamp,
) -> Result<Vec<Mutation>> {
    let key = versioned_key(primary, commit_ts);
    let Some(stored) = snapshot.get(Family::Write, &key)? else { return Ok(Vec::new()) };
    Ok(mark_record(key, &stored, id)?.into_iter().collect())
}

/// [`mark_resolved`] from the version cache of the engine, which does not block. `None` unless the cache has the
/// unresolved version as the newest record of the primary.
pub fn mark_cached(
    engine: &dyn Engine,
    id: TransactionId,
    primary: &[u8],
    commit_ts: Timestamp,
) -> Option<Mutation> {
    let newest = engine.cached_version(&encode_key(primary)).flatten();
    let entry = newest.filter(|entry| decode_version(entry.version) == commit_ts)?;
    mark_record(versioned_key(primary, commit_ts), &entry.value, id).ok().flatten()
}

/// Replaces a stored write record, if it is an unresolved one of the transaction.
fn mark_record(key: Vec<u8>, stored: &[u8], id: TransactionId) -> Result<Option<Mutation>> {
    let record = WriteRecord::decode(stored)?;
    if !record.id().matches(id) || !record.unresolved {
        return Ok(None);
    }
    let record = WriteRecord { unresolved: false, intent_spans: &[], ..record };
    Ok(Some(Mutation::put(Family::Write, key, record.encode())))
}

/// The record that keeps every attempt of a transaction from writing the key, whatever its writes are.
pub(super) fn rollback_record(key: &[u8], start_ts: Timestamp) -> Mutation {
    let record = WriteRecord::new(WriteKind::Rollback, start_ts);
    Mutation::put(Family::Write, versioned_key(key, start_ts), record.encode())
}
