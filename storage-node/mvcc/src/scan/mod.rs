//! Scans of spans at a timestamp, page by page, in either direction.
//!
//! [`committed`] reads the committed versions; [`own_writes`] adds the intents of a pessimistic transaction that
//! reads its own writes. Scans pass over system keys and their intents.

mod committed;
mod own_writes;

use crate::key::{SpanBounds, bounds, decode_key};
use crate::record::LockRecord;
use crate::{MvccError, ReadContext, Result, TombstoneSet};
use bytes::Bytes;
use rangedb_engine::{Family, Snapshot};
use rangedb_types::key::is_system_key;
use rangedb_types::{Span, Timestamp};

/// The limits and the direction of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanOptions {
    /// The maximum number of entries; 0 means no limit.
    pub limit: usize,
    /// The maximum size of keys and values. The first entry is returned whatever its size.
    pub bytes_max: usize,
    /// Scans from the end of the span to its start.
    pub reverse: bool,
    /// Returns empty values without reading them.
    pub keys_only: bool,
    /// Returns only the number of entries. A page ends after [`COUNT_PER_PAGE`] of them.
    pub count_only: bool,
}

/// The maximum number of entries that one page counts. It bounds the time that a page takes.
pub const COUNT_PER_PAGE: usize = 100_000;

impl Default for ScanOptions {
    fn default() -> Self {
        Self {
            limit: 0,
            bytes_max: rangedb_types::limits::PAGE_BYTES_MAX,
            reverse: false,
            keys_only: false,
            count_only: false,
        }
    }
}

/// A key with its value and the value's version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub key: Bytes,
    pub value: Bytes,
    pub version: Timestamp,
    /// As [`Value::expiry`](crate::Value::expiry).
    pub expiry: Option<Timestamp>,
}

/// One page of a scan's result.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// In the order of the scan.
    pub entries: Vec<Entry>,
    /// The number of entries of the page, also if only they are counted.
    pub count: usize,
    /// Some of them have a time to live.
    pub has_expiring: bool,
    /// Where the next page continues: its start (forward) or its end (reverse). `None` if the span has no more
    /// entries. A page that has passed many keys that the read does not see may have a resume key and no entries.
    pub resume: Option<Bytes>,
}

/// Reads one page of `span`, which the caller has cut to the range.
///
/// # Errors
/// `KeyLocked` if an intent blocks the read before the first entry (a page that has entries ends before the
/// intent instead); engine errors and damage.
pub fn scan(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    span: &Span,
    context: ReadContext<'_>,
    options: &ScanOptions,
) -> Result<Page> {
    if context.reader.is_zero() {
        committed::scan(snapshot, tombstones, span, context, options)
    } else if options.count_only {
        let (limit, keys_only, count_only) = (COUNT_PER_PAGE, true, false);
        let listed = ScanOptions { limit, keys_only, count_only, ..*options };
        let page = own_writes::scan(snapshot, tombstones, span, context, &listed)?;
        Ok(Page { entries: Vec::new(), ..page })
    } else {
        own_writes::scan(snapshot, tombstones, span, context, options)
    }
}

/// Checks that no intent in a span blocks a read of the latest versions.
///
/// # Errors
/// `KeyLocked`; engine errors and damage.
pub fn check_no_intents(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    span: &Span,
    context: ReadContext<'_>,
) -> Result<()> {
    let context = ReadContext { read_ts: Timestamp::MAX, ..context };
    match first_blocked(snapshot, tombstones, span, &context, false)? {
        Some((blocked, lock)) => {
            Err(MvccError::KeyLocked { key: blocked.start, lock: Box::new(lock) })
        }
        None => Ok(()),
    }
}

/// The first part of a span, in the direction of the scan, that an intent keeps the read from seeing: a key, or the span
/// of a deletion.
pub(crate) fn first_blocked(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    span: &Span,
    context: &ReadContext<'_>,
    reverse: bool,
) -> Result<Option<(Span, LockRecord)>> {
    let of_key = first_blocking_lock(snapshot, &bounds(span), context, reverse)?;
    let of_key = of_key.map(|(key, lock)| (Span::of_key(&key), lock));
    let Some((part, lock)) = first_deletion(tombstones, span, context, reverse) else {
        return Ok(of_key);
    };
    let is_first = of_key.as_ref().is_none_or(|(key, _)| {
        if reverse { part.end.is_empty() || part.end >= key.end } else { part.start <= key.start }
    });
    Ok(if is_first { Some((part, lock.clone())) } else { of_key })
}

/// The first part of a span, in the direction of the scan, with a deletion that blocks the read.
fn first_deletion<'a>(
    tombstones: &'a TombstoneSet,
    span: &'a Span,
    context: &ReadContext<'_>,
    reverse: bool,
) -> Option<(Span, &'a LockRecord)> {
    let blocking = tombstones.intents_over(span).filter(|intent| context.is_blocked_by(intent));
    let parts = blocking.filter_map(|lock| Some((span.intersect(lock.span.as_ref()?)?, lock)));
    if reverse {
        // An empty end is the greatest one.
        parts.max_by(|(a, _), (b, _)| (a.end.is_empty(), &a.end).cmp(&(b.end.is_empty(), &b.end)))
    } else {
        parts.min_by(|(a, _), (b, _)| a.start.cmp(&b.start))
    }
}

/// The first key, in the direction of the scan, whose intent blocks the read.
fn first_blocking_lock(
    snapshot: &dyn Snapshot,
    bounds: &SpanBounds,
    context: &ReadContext<'_>,
    reverse: bool,
) -> Result<Option<(Vec<u8>, LockRecord)>> {
    if let Some(mut keys) = snapshot.lock_candidates(&bounds.lower, &bounds.upper) {
        if reverse {
            keys.reverse();
        }
        for key in keys {
            let Some(record) = snapshot.get(Family::Lock, &key)? else { continue };
            if let Some(found) = blocking_lock(&key, &record, context)? {
                return Ok(Some(found));
            }
        }
        return Ok(None);
    }
    let mut iter = snapshot.iterator(Family::Lock, &bounds.lower, &bounds.upper)?;
    let mut valid = if reverse { iter.seek_to_last()? } else { iter.seek_to_first()? };
    while valid {
        if let Some(found) = blocking_lock(iter.key(), iter.value(), context)? {
            return Ok(Some(found));
        }
        valid = if reverse { iter.prev()? } else { iter.next()? };
    }
    Ok(None)
}

/// Decodes an entry of the lock family, if it blocks a read of a span.
fn blocking_lock(
    encoded: &[u8],
    record: &[u8],
    context: &ReadContext<'_>,
) -> Result<Option<(Vec<u8>, LockRecord)>> {
    let lock = LockRecord::decode(record)?;
    if !context.is_blocked_by(&lock) {
        return Ok(None);
    }
    let key = decode_key(Family::Lock, encoded)?;
    Ok((!is_system_key(&key)).then_some((key, lock)))
}
