//! Garbage collection: finds the versions that no read at or above the safe point can see.
//!
//! Of the versions of a key at or below the safe point, only the newest is visible, and only if it is a value that
//! no range tombstone hides. A deletion is removed after everything that it hides, never before. A version of an
//! unresolved primary is replaced by a commit-only record, which proves the commit until all other keys of the
//! transaction are resolved. A range tombstone is removed once a complete pass over its span has removed what it hides.

use crate::expiry::entry_key;
use crate::key::{bounds, decode_key, encode_key, split_version, versioned_key};
use crate::record::{WriteKind, WriteRecord};
use crate::{Mutation, Result, TombstoneSet};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{Span, Timestamp, TransactionId, planted};

/// The limits of one page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcLimits {
    /// The maximum number of versions to read.
    pub versions_max: usize,
    /// The maximum number of versions to remove.
    pub removals_max: usize,
}

/// One page of a pass over a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GarbagePage {
    /// Must be applied in this order, in one batch or in several.
    pub removals: Vec<Mutation>,
    /// The positions in `removals` of write records that are no versions, such as rollbacks. In ascending order.
    pub non_versions: Vec<usize>,
    /// The size of the removed keys and values.
    pub bytes: u64,
    /// Where the next page starts, once the removals are applied; `None` at the end of the span.
    pub resume: Option<Vec<u8>>,
    /// Versions or range tombstones above the safe point will make other versions garbage later.
    pub more_later: bool,
    /// The number of records that were read, and of those among them for which `more_later` is set.
    pub visited: usize,
    pub pending: usize,
    /// The oldest version above the safe point. Until that reaches it, only range tombstones make further garbage.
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
                // The key does not tell where the tombstone ends.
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
    /// The spans that contain those intents; empty if they are unknown.
    pub spans: Vec<Span>,
}

/// The progress of the pass within one key. Its versions are visited from the newest to the oldest.
struct KeyProgress {
    encoded: Vec<u8>,
    /// The newest version at or below the safe point was visited: all older ones are garbage.
    found_visible: bool,
    /// The removal of that version, if it is a deletion, and its size. It is applied after the older versions.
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
                // A key with very many versions: its deletion is left to the page that reaches the oldest one.
                page.resume = Some(decode_key(Family::Write, &key.encoded)?);
                return Ok(page);
            }
        }
        valid = iter.next()?;
    }
    finish_key(&mut progress, &mut page);
    Ok(page)
}

/// Decides whether one version at or below the safe point is garbage.
fn visit(
    snapshot: &dyn Snapshot,
    progress: &mut KeyProgress,
    version: Timestamp,
    record: &WriteRecord<'_>,
    tombstones: &TombstoneSet,
    safe_point: Timestamp,
    page: &mut GarbagePage,
) -> Result<()> {
    let mut key = progress.encoded.clone();
    key.extend_from_slice(&crate::key::encode_version(version));
    let removal = Mutation::remove(Family::Write, key);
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
                let mut data_key = progress.encoded.clone();
                data_key.extend_from_slice(&crate::key::encode_version(record.start_ts));
                let value = snapshot.get(Family::Data, &data_key)?;
                page.bytes += value.map_or(0, |value| (data_key.len() + value.len()) as u64);
                page.removals.push(Mutation::remove(Family::Data, data_key));
            }
            // With a long time to live, the entries of replaced versions would outgrow the data.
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

/// All older versions of the key are removed, so its deletion can be removed as well.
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

/// The part of `span` that starts at the resume key of a page.
pub fn remaining_span(span: &Span, key: Vec<u8>) -> Span {
    debug_assert!(span.contains(&key) && !encode_key(&key).is_empty());
    Span { start: key, end: span.end.clone() }
}

#[cfg(test)]
mod tests;
