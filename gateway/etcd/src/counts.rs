//! The numbers of keys that paged lists have left, so that only the first page of a list counts its span.
//!
//! Invariant: an entry is never outdated, because the keys at a version do not change.

use crate::keys::KeySpan;
use parking_lot::Mutex;
use rangedb_types::Timestamp;
use std::collections::VecDeque;

/// Beyond this number of unfinished lists the oldest entry is dropped. Each has two keys of at most 8 KiB.
const ENTRIES_MAX: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct Counts(Mutex<VecDeque<(Timestamp, KeySpan, u64)>>);

impl Counts {
    pub fn insert(&self, version: Timestamp, span: KeySpan, count: u64) {
        let mut entries = self.0.lock();
        if entries.len() == ENTRIES_MAX {
            entries.pop_front();
        }
        entries.push_back((version, span, count));
    }

    /// Removes and returns the number of keys that the span has at the version, if it is known.
    pub fn take(&self, version: Timestamp, span: &KeySpan) -> Option<u64> {
        let mut entries = self.0.lock();
        let index = entries.iter().rposition(|entry| entry.0 == version && entry.1 == *span)?;
        entries.remove(index).map(|entry| entry.2)
    }
}
