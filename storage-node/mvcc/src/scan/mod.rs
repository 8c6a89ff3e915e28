//! Scans of spans at a timestamp, page by page, in either direction.
//!
//! A span may have far more intents than a page has entries, so a page is read in windows of a limited number of
//! intents. Usually one window is the whole span. [`intents`] finds the next window, [`committed`] reads its versions, and
//! [`merge`] adds the intents that the read sees. Scans pass over system keys and their intents.

mod committed;
mod delimited;
mod intents;
mod merge;

pub(crate) use intents::check_unblocked;
pub use intents::{check_no_intents, keys_of_visible_intents};

use crate::{MvccError, PageWork, ReadContext, Result, TombstoneSet};
use bytes::Bytes;
use intents::ScanWindow;
use rangedb_engine::Snapshot;
use rangedb_types::delimiter::Delimiter;
use rangedb_types::{Span, Timestamp};
use std::borrow::Cow;

/// Bounds the memory that a page spends on intents.
const WINDOW_INTENTS_MAX: usize = 1_024;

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
    /// Returns only the number of entries. `limit` does not apply.
    pub count_only: bool,
    /// Passes over the keys of the clients' locks.
    pub skips_lock_keys: bool,
    /// The keys with a common prefix become one entry, which has version zero. If the page ends inside that directory,
    /// the caller has to skip its rest. Not with `count_only`.
    pub delimiter: Option<Delimiter>,
}

impl Default for ScanOptions {
    fn default() -> Self {
        Self {
            limit: 0,
            bytes_max: rangedb_types::limits::PAGE_BYTES_MAX,
            reverse: false,
            keys_only: false,
            count_only: false,
            skips_lock_keys: false,
            delimiter: None,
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

/// Reads one page of `span`, which the caller has cut to the range. An intent that blocks the read ends the page, or
/// gives `KeyLocked` if the page has no entry yet. The page also ends when its [`PageWork`] is spent.
pub fn scan(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    span: &Span,
    context: ReadContext<'_>,
    options: &ScanOptions,
) -> Result<Page> {
    let (mut page, mut rest, mut left) = (Page::default(), Cow::Borrowed(span), *options);
    let reverse = options.reverse;
    let count_max = if options.count_only { 0 } else { options.limit };
    let scan_window = if options.delimiter.is_some() { delimited::scan } else { merge::scan };
    let mut work = PageWork::default();
    while !work.is_spent() {
        let window =
            ScanWindow::read(snapshot, tombstones, &rest, &context, reverse, WINDOW_INTENTS_MAX)?;
        let found = match window.part_of(&rest, reverse) {
            Some(part) => {
                scan_window(snapshot, tombstones, &part, window.visible, context, &left, &mut work)?
            }
            None => Page::default(),
        };
        // Counted after the versions, so that the first window always makes progress.
        work.add(&window.work);
        let bytes: usize = found.entries.iter().map(|it| it.key.len() + it.value.len()).sum();
        // Only the first entry of a page may exceed its size.
        if page.count > 0 && bytes > left.bytes_max {
            break;
        }
        page.append(found);
        let (Some((next, lock)), None) = (window.next, &page.resume) else { break };
        let is_blocked = context.is_blocked_by(&lock);
        if is_blocked && page.count == 0 {
            return Err(MvccError::KeyLocked { key: next.start, lock: Box::new(lock) });
        }
        let bound = if reverse { next.end } else { next.start };
        page.resume = Some(Bytes::copy_from_slice(&bound));
        // The next window may begin inside the last directory of this one.
        let is_listed = options.delimiter.is_some() && page.count > 0;
        if is_blocked || is_listed || (count_max > 0 && page.count >= count_max) {
            break;
        }
        *(if reverse { &mut rest.to_mut().end } else { &mut rest.to_mut().start }) = bound;
        left.limit = options.limit.saturating_sub(page.count);
        left.bytes_max = left.bytes_max.saturating_sub(bytes);
    }
    Ok(page)
}

impl Page {
    fn append(&mut self, next: Self) {
        if self.entries.is_empty() {
            self.entries = next.entries;
        } else {
            self.entries.extend(next.entries);
        }
        self.count += next.count;
        self.has_expiring |= next.has_expiring;
        self.resume = next.resume;
    }
}
