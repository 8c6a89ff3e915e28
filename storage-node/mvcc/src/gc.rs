//! Garbage collection: finds the versions that no read at or above the safe point can see.
//!
//! Every write adds a version, so old ones must be removed while the range serves requests. Of the versions of a key at
//! or below the safe point, a read can see only the newest, and only if that is a value which no range tombstone hides.
//! The rest is garbage. With a safe point of 50:
//!
//! ```text
//! key  version  record    result
//! a    60       put       kept: above the safe point
//! a    45       rollback  removed: a transaction this old can no longer prewrite
//! a    40       put       kept: reads from 50 to 59 see this value
//! a    20       put       removed
//! b    30       delete    removed, but only after version 10
//! b    10       put       removed
//! ```
//!
//! This module only computes mutations. A *pass* calls [`find_garbage`] for one page after another, applies the
//! removals of each, and ends with [`obsolete_tombstones`]. A pass may stop after any mutation, so the order matters:
//!
//! 1. A deletion is removed after all versions that it hides. Otherwise `b` would get the value of version 10 back.
//! 2. Likewise, a range tombstone is removed only after a complete pass has removed the versions that it hides.
//! 3. An unresolved primary keeps a write record, because intents on other keys need it as the proof of their commit.
//!    If its version is garbage, a commit-only record without the value takes its place.

use crate::expiry::entry_key;
use crate::key::{bounds, decode_key, encode_key, encode_version, split_version, versioned_key};
use crate::record::{WriteKind, WriteRecord};
use crate::{Mutation, Result, TombstoneSet};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{Span, Timestamp, TransactionId, planted};

/// Limits the work of one call of [`find_garbage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcLimits {
    /// A page that has read this many records ends before the next key.
    pub versions_max: usize,
    /// A page ends once it has this many removals, even among the versions of one key.
    pub removals_max: usize,
}

/// One page of a pass over a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GarbagePage {
    /// The mutations that remove the garbage. They must be applied in this order, in one batch or in several.
    pub removals: Vec<Mutation>,
    /// The positions in `removals` of write records that are no versions, such as rollbacks. In ascending order.
    pub non_versions: Vec<usize>,
    /// The size of the removed keys and values.
    pub bytes: u64,
    /// Where the next page starts, once the removals are applied; `None` at the end of the span.
    pub resume: Option<Vec<u8>>,
    /// True if records or range tombstones above the safe point will leave garbage for a later pass.
    pub more_later: bool,
    /// `visited` counts the write records that were read, and `pending` those among them that set `more_later`.
    pub visited: usize,
    pub pending: usize,
    /// The oldest version above the safe point. Until the safe point reaches that version, only range tombstones can
    /// make further garbage.
    pub oldest_recent: Option<Timestamp>,
    /// Primaries of transactions that may have intents on other keys; at most [`UNRESOLVED_MAX`] of them.
    pub unresolved: Vec<UnresolvedPrimary>,
}

impl GarbagePage {
    /// The version of the newest change that the removals take from the history of a span; zero if there is none.
    pub fn newest_discarded(&self, span: &Span) -> Result<Timestamp> {
        let (bounds, mut newest) = (bounds(span), Timestamp::ZERO);
        for (at, Mutation { family, key, .. }) in self.removals.iter().enumerate() {
            let is_change = match family {
                Family::Write => {
                    (&bounds.lower[..]..&bounds.upper[..]).contains(&&key[..])
                        && self.non_versions.binary_search(&at).is_err()
                }
                // A tombstone's key holds only its start, so any that starts before the span's end may overlap the
                // span.
                Family::RangeTombstone => key[..] < bounds.upper[..],
                _ => false,
            };
            if is_change {
                newest = newest.max(split_version(*family, key)?.1);
            }
        }
        Ok(newest)
    }

    fn add_pending(&mut self, is_pending: bool) {
        self.more_later |= is_pending;
        self.pending += usize::from(is_pending);
    }
}

/// The maximum number of unresolved primaries in a page.
pub const UNRESOLVED_MAX: usize = 256;

/// The committed primary of a transaction that may have intents on other keys. It was committed at or below the safe
/// point, so the gateway that had to resolve the other keys has most likely failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnresolvedPrimary {
    pub key: Vec<u8>,
    pub id: TransactionId,
    pub version: Timestamp,
    /// The spans that contain the transaction's other intents; empty if the spans are unknown.
    pub spans: Vec<Span>,
}

/// The progress of the pass within one key. Its versions are visited from the newest to the oldest.
struct KeyProgress {
    encoded: Vec<u8>,
    /// The newest version at or below the safe point was visited: all older ones are garbage.
    found_visible: bool,
    /// If the newest version at or below the safe point is a deletion: its removal and its size. The removal is held
    /// back until those of all older versions are in the page.
    deletion: Option<(Mutation, u64)>,
    versions: usize,
}

/// Finds one page of garbage in `span`. `tombstones` are those of the whole range.
pub fn find_garbage(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    span: &Span,
    safe_point: Timestamp,
    limits: GcLimits,
) -> Result<GarbagePage> {
    let bounds = bounds(span);
    let mut iter = snapshot.iterator(Family::Write, &bounds.lower, &bounds.upper)?;
    let more_later = tombstones.any_after(safe_point);
    let mut page = GarbagePage { more_later, ..GarbagePage::default() };
    let mut progress: Option<KeyProgress> = None;
    let mut valid = iter.seek_to_first()?;
    while valid {
        let (encoded, version) = split_version(Family::Write, iter.key())?;
        if progress.as_ref().is_none_or(|progress| progress.encoded != encoded) {
            finish_key(&mut progress, &mut page);
            if page.visited >= limits.versions_max || page.removals.len() >= limits.removals_max {
                page.resume = Some(decode_key(Family::Write, encoded)?);
                return Ok(page);
            }
            let encoded = encoded.to_vec();
            let key = KeyProgress { encoded, found_visible: false, deletion: None, versions: 0 };
            progress = Some(key);
        }
        let key = progress.as_mut().expect("set above");
        let record = WriteRecord::decode(iter.value())?;
        page.visited += 1;
        key.versions += 1;
        if version > safe_point {
            page.oldest_recent = Some(page.oldest_recent.map_or(version, |it| it.min(version)));
            page.add_pending(
                key.versions > 1 || record.kind != WriteKind::Put || record.unresolved,
            );
        } else {
            if record.unresolved && page.unresolved.len() < UNRESOLVED_MAX {
                let (key, id) = (decode_key(Family::Write, &key.encoded)?, record.id());
                let spans = record.decode_spans()?;
                page.unresolved.push(UnresolvedPrimary { key, id, version, spans });
            }
            let before = page.removals.len();
            visit(snapshot, key, version, &record, tombstones, safe_point, &mut page)?;
            let bytes = (iter.key().len() + iter.value().len()) as u64;
            if page.removals.len() > before {
                page.bytes += bytes;
            } else if let Some((_, deletion_bytes)) = &mut key.deletion {
                *deletion_bytes = bytes;
            }
            if page.removals.len() >= limits.removals_max {
                // The page is full in the middle of a key, so the next page visits that key again. A deletion stays
                // until a page reaches the key's oldest version.
                page.resume = Some(decode_key(Family::Write, &key.encoded)?);
                return Ok(page);
            }
        }
        valid = iter.next()?;
    }
    finish_key(&mut progress, &mut page);
    Ok(page)
}

/// Adds the removals for one write record at or below the safe point, if the record is garbage.
fn visit(
    snapshot: &dyn Snapshot,
    progress: &mut KeyProgress,
    version: Timestamp,
    record: &WriteRecord<'_>,
    tombstones: &TombstoneSet,
    safe_point: Timestamp,
    page: &mut GarbagePage,
) -> Result<()> {
    let key_at = |version| [&progress.encoded[..], &encode_version(version)].concat();
    let removal = Mutation::remove(Family::Write, key_at(version));
    let hidden = || -> Result<bool> {
        let key = decode_key(Family::Write, &progress.encoded)?;
        Ok(tombstones.hides(&key, version, safe_point))
    };
    match record.kind {
        // Intents on other keys still need the outcome of the transaction.
        WriteKind::CommitOnly if record.unresolved => {}
        WriteKind::Rollback | WriteKind::CommitOnly => {
            page.non_versions.push(page.removals.len());
            page.removals.push(removal);
        }
        WriteKind::Delete | WriteKind::Expire if !progress.found_visible => {
            progress.found_visible = !planted!("gc-revives-deleted-key");
            progress.deletion = Some((remove_or_reduce(removal, record), 0));
        }
        WriteKind::Delete | WriteKind::Expire => {
            page.removals.push(remove_or_reduce(removal, record));
        }
        WriteKind::Put if !progress.found_visible && !hidden()? => {
            progress.found_visible = true;
            page.add_pending(progress.versions > 1);
        }
        WriteKind::Put => {
            progress.found_visible = true;
            if record.short_value.is_none() {
                let data_key = key_at(record.start_ts);
                let value = snapshot.get(Family::Data, &data_key)?;
                page.bytes += value.map_or(0, |value| (data_key.len() + value.len()) as u64);
                page.removals.push(Mutation::remove(Family::Data, data_key));
            }
            // The expiry entry goes with its version. With a long time to live, the entries of replaced versions would
            // otherwise outgrow the data.
            if let Some(expiry) = record.expiry.filter(|expiry| *expiry > safe_point) {
                page.removals
                    .push(Mutation::remove(Family::Expiry, entry_key(expiry, &removal.key)));
            }
            page.removals.push(remove_or_reduce(removal, record));
        }
    }
    Ok(())
}

/// Removes a version, or reduces that of an unresolved primary to a commit-only record.
fn remove_or_reduce(removal: Mutation, record: &WriteRecord<'_>) -> Mutation {
    if !record.unresolved {
        return removal;
    }
    let reduced = WriteRecord { kind: WriteKind::CommitOnly, short_value: None, ..*record };
    Mutation { value: Some(reduced.encode().into()), ..removal }
}

/// Adds the held-back removal of a key's deletion, now that the page removes all older versions of the key.
fn finish_key(progress: &mut Option<KeyProgress>, page: &mut GarbagePage) {
    if let Some((deletion, bytes)) = progress.take().and_then(|progress| progress.deletion) {
        page.removals.push(deletion);
        page.bytes += bytes;
    }
}

/// The removals of the range tombstones of a range that are obsolete once a complete pass at `safe_point` is applied.
pub fn obsolete_tombstones(tombstones: &TombstoneSet, safe_point: Timestamp) -> Vec<Mutation> {
    let obsolete = tombstones.since(Timestamp::ZERO).take_while(|it| it.timestamp <= safe_point);
    let keys = obsolete.map(|tombstone| versioned_key(&tombstone.span.start, tombstone.timestamp));
    keys.map(|key| Mutation::remove(Family::RangeTombstone, key)).collect()
}

/// The smallest span around those range tombstones. A pass must read all of it before it removes them.
pub fn obsolete_span(tombstones: &TombstoneSet, safe_point: Timestamp) -> Option<Span> {
    let obsolete = tombstones.since(Timestamp::ZERO).take_while(|it| it.timestamp <= safe_point);
    obsolete.map(|tombstone| tombstone.span.clone()).reduce(Span::hull)
}

/// The part of `span` that starts at the resume key of a page.
pub fn remaining_span(span: &Span, key: Vec<u8>) -> Span {
    debug_assert!(span.contains(&key) && !encode_key(&key).is_empty());
    Span { start: key, end: span.end.clone() }
}

#[cfg(test)]
mod tests;
