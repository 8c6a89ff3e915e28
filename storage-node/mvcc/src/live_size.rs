//! The live size of a span: the bytes of its keys that have a value, and of these values.
//!
//! The size is measured by a scan, or derived from the size of an earlier state and the keys that were written since.
//! Invariant: the size depends on the stored state only, not on a clock. A value whose time to live is over counts
//! until its removal is written.
//!
//! The spans must have no system keys, which a dead run may hide. Placement refuses a key space that could contain one.

use crate::dead_runs::{GapSkipper, PartsToRead, Skip};
use crate::key::{bounds, decode_key, split_version, versioned_key};
use crate::lock_family::find_intent;
use crate::read::{get_committed, long_value};
use crate::record::{LockKind, WriteKind, WriteRecord};
use crate::{Result, TombstoneSet};
use bytes::Bytes;
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{Span, SpanSet, Timestamp};
use std::collections::BTreeSet;

/// A page visits at most this many keys for each entry that it may have: most keys of a span may be deleted.
const KEYS_PER_ENTRY: usize = 16;
/// Keys that are counted together.
const PAGE: usize = 4096;

/// One state of a range: a snapshot, and the range tombstones that were loaded from it.
#[derive(Clone, Copy)]
pub struct RangeContents<'a> {
    pub snapshot: &'a dyn Snapshot,
    pub tombstones: &'a TombstoneSet,
}

/// The live size of a span.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LiveSize {
    pub keys: u64,
    /// Of the keys and their present values.
    pub bytes: u64,
}

/// A key that has a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveEntry {
    pub key: Vec<u8>,
    pub version: Timestamp,
    pub expiry: Option<Timestamp>,
    /// `None` for a long value, which has a record of its own that was not read.
    pub value_bytes: Option<usize>,
    start_ts: Timestamp,
}

/// Live entries in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LivePage {
    pub entries: Vec<LiveEntry>,
    /// Where the next page begins; `None` at the end of the span.
    pub resume: Option<Vec<u8>>,
}

impl LiveSize {
    fn add(&mut self, key_bytes: usize, value_bytes: usize) {
        self.keys += 1;
        self.bytes += (key_bytes + value_bytes) as u64;
    }

    /// The size after a part of the span changed from `before` to `after`.
    const fn replace(self, before: Self, after: Self) -> Self {
        Self {
            keys: (self.keys + after.keys).saturating_sub(before.keys),
            bytes: (self.bytes + after.bytes).saturating_sub(before.bytes),
        }
    }
}

/// Returns the first live entries of a span. A page may be empty although others follow.
pub fn live_page(contents: RangeContents<'_>, span: &Span, entries_max: usize) -> Result<LivePage> {
    let RangeContents { snapshot, tombstones } = contents;
    let mut page = LivePage::default();
    let keys_max = entries_max.saturating_mul(KEYS_PER_ENTRY);
    let (mut keys, mut current) = (0, Vec::new());
    let mut gaps = GapSkipper::new(snapshot, tombstones.dead_runs());
    let skip = Skip::AbsentAt(Timestamp::MAX);
    for part in PartsToRead::new(snapshot, tombstones.dead_runs(), span, skip)? {
        let mut iter = snapshot.iterator(Family::Write, &part.lower, &part.upper)?;
        let mut valid = iter.seek_to_first()?;
        while valid {
            let (encoded, version) = split_version(Family::Write, iter.key())?;
            if current != encoded {
                if page.entries.len() >= entries_max || keys >= keys_max {
                    page.resume = Some(decode_key(Family::Write, encoded)?);
                    return Ok(page);
                }
                encoded.clone_into(&mut current);
                keys += 1;
            }
            let record = WriteRecord::decode(iter.value())?;
            page.entries.extend(live_entry(tombstones, encoded, version, &record)?);
            valid = if record.kind.is_version() {
                iter.next_prefix()?
            } else {
                gaps.advance(&mut *iter)?
            };
        }
    }
    Ok(page)
}

/// The entry of the newest version of a key; `None` if the key has no value.
fn live_entry(
    tombstones: &TombstoneSet,
    encoded: &[u8],
    version: Timestamp,
    record: &WriteRecord<'_>,
) -> Result<Option<LiveEntry>> {
    if record.kind != WriteKind::Put {
        return Ok(None);
    }
    let key = decode_key(Family::Write, encoded)?;
    if tombstones.hides(&key, version, Timestamp::MAX) {
        return Ok(None);
    }
    let value_bytes = record.short_value.map(<[u8]>::len);
    let (expiry, start_ts) = (record.expiry, record.start_ts);
    Ok(Some(LiveEntry { key, version, expiry, value_bytes, start_ts }))
}

/// Measures a span by a scan. Reads the long values.
pub fn live_size(contents: RangeContents<'_>, span: &Span) -> Result<LiveSize> {
    let (mut size, mut rest) = (LiveSize::default(), span.clone());
    loop {
        let page = live_page(contents, &rest, PAGE)?;
        for entry in &page.entries {
            size.add(entry.key.len(), value_bytes(contents.snapshot, entry)?);
        }
        match page.resume {
            Some(resume) => rest.start = resume,
            None => return Ok(size),
        }
    }
}

/// The bytes of the keys and values that transactions have put into a span and not committed. Reads the long values.
pub fn intent_bytes(snapshot: &dyn Snapshot, span: &Span) -> Result<u64> {
    let mut bytes = 0;
    find_intent(snapshot, &bounds(span), false, |encoded, lock| -> Result<Option<()>> {
        if lock.kind == LockKind::Put {
            bytes += decode_key(Family::Lock, encoded)?.len();
            bytes += match &lock.short_value {
                Some(value) => value.len(),
                None => long_value(snapshot, encoded, lock.start_ts)?.len(),
            };
        }
        Ok(None)
    })?;
    Ok(bytes as u64)
}

fn value_bytes(snapshot: &dyn Snapshot, entry: &LiveEntry) -> Result<usize> {
    match entry.value_bytes {
        Some(bytes) => Ok(bytes),
        None => {
            let encoded = crate::key::encode_key(&entry.key);
            Ok(long_value(snapshot, &encoded, entry.start_ts)?.len())
        }
    }
}

/// The live size of `span` in the state `after`, given its size in the state `before`. `written` has the keys of the
/// write family that were written in between, and `deleted` the spans that were deleted, in any order; both may have
/// more. The range had the same bounds in both states.
pub fn updated_live_size(
    mut size: LiveSize,
    (before, after): (RangeContents<'_>, RangeContents<'_>),
    span: &Span,
    (written, deleted): (&[Bytes], &[Span]),
) -> Result<LiveSize> {
    let mut cleared: SpanSet = SpanSet::default();
    deleted.iter().filter_map(|it| it.intersect(span)).for_each(|part| cleared.insert(&part));
    for part in cleared.iter() {
        size = size.replace(live_size(before, &part)?, live_size(after, &part)?);
    }
    let mut keys = BTreeSet::new();
    for write_key in written {
        let (encoded, _) = split_version(Family::Write, write_key)?;
        let key = decode_key(Family::Write, encoded)?;
        if span.contains(&key) && !cleared.contains(&key) {
            keys.insert(key);
        }
    }
    let keys: Vec<Vec<u8>> = keys.into_iter().collect();
    for part in keys.chunks(PAGE) {
        size = size.replace(size_of_keys(before, part)?, size_of_keys(after, part)?);
    }
    Ok(size)
}

/// The live size of some keys, which must be sorted.
fn size_of_keys(contents: RangeContents<'_>, keys: &[Vec<u8>]) -> Result<LiveSize> {
    let RangeContents { snapshot, tombstones } = contents;
    let seeks: Vec<Vec<u8>> = keys.iter().map(|key| versioned_key(key, Timestamp::MAX)).collect();
    let borrowed: Vec<&[u8]> = seeks.iter().map(Vec::as_slice).collect();
    let found = snapshot.first_versions(Family::Write, &borrowed)?;
    let mut size = LiveSize::default();
    for ((key, seek), found) in keys.iter().zip(&seeks).zip(found) {
        let Some(found) = found else { continue };
        let record = WriteRecord::decode(&found.value)?;
        if !record.kind.is_version() {
            // The newest record only concerns a transaction. This is rare.
            if let Some(value) = get_committed(snapshot, tombstones, key, Timestamp::MAX)? {
                size.add(key.len(), value.bytes.len());
            }
            continue;
        }
        let (encoded, _) = split_version(Family::Write, seek)?;
        let version = crate::key::decode_version(found.version);
        if let Some(entry) = live_entry(tombstones, encoded, version, &record)? {
            size.add(key.len(), value_bytes(snapshot, &entry)?);
        }
    }
    Ok(size)
}

#[cfg(test)]
mod tests;
