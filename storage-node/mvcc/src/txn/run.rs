//! Checks the keys of one commit together, or in the version cache.
//!
//! [`prepare_write`](super::prepare_write) opens an iterator and makes two lookups for each key. Most keys of a large
//! commit have no intent and no recent record, which one iterator for each family shows for all of them.

use super::Transaction;
use crate::key::{SpanBounds, bounds, decode_version, encode_key, versioned_key};
use crate::record::WriteRecord;
use crate::{Result, TombstoneSet};
use rangedb_engine::{Engine, Family, Snapshot, VersionEntry};
use rangedb_types::{Span, Timestamp};

/// For each key, whether the transaction may write it without further checks: it has no intent, no record since the
/// transaction began, and no value that expires. False says nothing about a key.
pub fn untouched_keys(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    txn: &Transaction,
    keys: &[&[u8]],
) -> Result<Vec<bool>> {
    let (Some(first), Some(last)) = (keys.iter().min(), keys.iter().max()) else {
        return Ok(Vec::new());
    };
    let span = Span { start: first.to_vec(), end: Span::of_key(last).end };
    let SpanBounds { lower, upper } = bounds(&span);
    let has_any = |family| -> Result<bool> {
        Ok(snapshot.iterator(family, &lower, &upper)?.seek_to_first()?)
    };
    // An iterator would step over every intent that was removed since the last compaction.
    let may_have_intents = match snapshot.lock_candidates(&lower, &upper) {
        Some(candidates) => !candidates.is_empty(),
        None => has_any(Family::Lock)?,
    };
    if txn.two_way().is_some()
        || tombstones.any_after(txn.id.start_ts)
        || tombstones.intents_over(&span).next().is_some()
        || may_have_intents
    {
        return Ok(vec![false; keys.len()]);
    }
    // The search for a record would step over the deletions in a collected run.
    let has_dead_run = tombstones.dead_runs().is_some_and(|runs| runs.overlaps(&bounds(&span)));
    if !has_dead_run && !has_any(Family::Write)? {
        return Ok(vec![true; keys.len()]);
    }
    let seeks: Vec<_> = keys.iter().map(|key| versioned_key(key, Timestamp::MAX)).collect();
    let seeks: Vec<_> = seeks.iter().map(Vec::as_slice).collect();
    let found = snapshot.first_versions(Family::Write, &seeks)?;
    found.into_iter().map(|newest| is_untouched(newest, txn)).collect()
}

/// [`untouched_keys`] of one key from the version cache of the engine, which does not block. `tombstones` must not
/// change during the call.
pub fn is_untouched_in_cache(
    engine: &dyn Engine,
    tombstones: &TombstoneSet,
    txn: &Transaction,
    key: &[u8],
) -> bool {
    let Some(newest) = engine.cached_version(&encode_key(key)) else { return false };
    txn.two_way().is_none()
        && tombstones.intent_over(key).is_none()
        && tombstones.newest(key, Timestamp::MAX).is_none_or(|deleted| deleted < txn.id.start_ts)
        && is_untouched(newest, txn).unwrap_or(false)
}

/// True if a key has no record, or its newest one is a version from before the transaction that does not expire.
fn is_untouched(newest: Option<VersionEntry>, txn: &Transaction) -> Result<bool> {
    let Some(newest) = newest else { return Ok(true) };
    let record = WriteRecord::decode(&newest.value)?;
    let is_old = decode_version(newest.version) < txn.id.start_ts;
    Ok(is_old && record.kind.is_version() && record.expiry.is_none())
}
