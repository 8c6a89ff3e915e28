//! Checks many keys of one commit together.
//!
//! [`prepare_write`](super::prepare_write) opens an iterator and makes two lookups for each key. Most keys of a large
//! commit have no intent and no recent record, which one iterator for each family shows for all of them.

use super::Transaction;
use crate::key::{SpanBounds, bounds, decode_version, versioned_key};
use crate::record::WriteRecord;
use crate::{Result, TombstoneSet};
use rangedb_engine::{Family, Snapshot, VersionEntry};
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
    let is_untouched = |newest: Option<VersionEntry>| -> Result<bool> {
        let Some(newest) = newest else { return Ok(true) };
        let record = WriteRecord::decode(&newest.value)?;
        let is_old = decode_version(newest.version) < txn.id.start_ts;
        Ok(is_old && record.kind.is_version() && record.expiry.is_none())
    };
    snapshot.first_versions(Family::Write, &seeks)?.into_iter().map(is_untouched).collect()
}
