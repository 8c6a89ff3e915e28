//! Remembers the slices in which a pass has left nothing to collect, so that later passes do not read them.
//!
//! A slice is **clean** if none of its records is garbage at any safe point, unless a range tombstone hides it. That is a
//! fact about the engine's keys. So it outlasts splits, merges and changes of leader, and is lost with the process.
//!
//! Invariants:
//!
//! 1. A slice is entered before a pass reads it, and every write removes the entries of its keys after it has reached the
//!    engine ([`TrackedEngine`](super::TrackedEngine)). So the pass has seen the write, or the entry is gone.
//! 2. Entries do not overlap. Removing one is always safe: its keys are read again.

use parking_lot::Mutex;
use rangedb_engine::{BatchOp, Family, WriteBatch};
use rangedb_mvcc::bounds;
use rangedb_mvcc::gc::GarbagePage;
use rangedb_types::Span;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// The entries of one node. Each takes about 150 bytes, and its bounds twice.
const ENTRIES_MAX: usize = 16_384;

/// The clean slices of a node, and those that are being read.
pub struct CleanSlices {
    pub(super) slice_bytes: u64,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// By their encoded start.
    entries: BTreeMap<Vec<u8>, Entry>,
    last_read_id: u64,
}

struct Entry {
    span: Span,
    /// The encoded end.
    upper: Vec<u8>,
    read_id: u64,
    /// `None` while the slice is being read.
    clean_records: Option<usize>,
}

/// What a pass has found in a slice so far.
pub(super) struct SliceRead {
    lower: Vec<u8>,
    read_id: u64,
    kept_records: usize,
    is_clean: bool,
}

impl SliceRead {
    pub(super) fn add(&mut self, page: &GarbagePage) {
        let removed = page.removals.iter().filter(|it| it.family == Family::Write).count();
        self.kept_records += page.visited.saturating_sub(removed);
        self.is_clean &= page.pending == 0 && page.unresolved.is_empty();
    }
}

impl CleanSlices {
    pub fn new(slice_bytes: u64) -> Self {
        Self { slice_bytes, table: Mutex::default() }
    }

    /// The parts of a range that a pass must read, in key order, and the records of the others. A slice that overlaps
    /// `hidden` counts as unclean. The records of a slice that the range's bounds cut are left out, because too high a
    /// count would delay the next pass.
    pub(super) fn unclean_parts(&self, range: &Span, hidden: Option<&Span>) -> (Vec<Span>, usize) {
        let (range_bounds, table) = (bounds(range), self.table.lock());
        let before_end = table.entries.range(..range_bounds.upper.clone()).rev().map(|(_, it)| it);
        let (mut clean, mut records) = (Vec::new(), 0);
        for entry in before_end.take_while(|it| it.upper > range_bounds.lower) {
            if let Some(count) = entry.clean_records
                && !hidden.is_some_and(|hidden| hidden.overlaps(&entry.span))
            {
                records += if range.covers(&entry.span) { count } else { 0 };
                clean.push(entry.span.clone());
            }
        }
        drop(table);
        clean.reverse();
        (range.clone().without(&clean), records)
    }

    /// Call before the snapshot of a slice's first page is taken.
    pub(super) fn begin_read(&self, slice: &Span) -> SliceRead {
        let (slice_bounds, mut table) = (bounds(slice), self.table.lock());
        table.remove_overlapping(&slice_bounds.lower, &slice_bounds.upper);
        if table.entries.len() >= ENTRIES_MAX {
            table.entries.pop_first();
        }
        table.last_read_id += 1;
        let (read_id, lower, upper) = (table.last_read_id, slice_bounds.lower, slice_bounds.upper);
        let entry = Entry { span: slice.clone(), upper, read_id, clean_records: None };
        table.entries.insert(lower.clone(), entry);
        SliceRead { lower, read_id, kept_records: 0, is_clean: true }
    }

    /// Call once all pages of the slice were added, and their removals are applied.
    pub(super) fn end_read(&self, read: &SliceRead) {
        let mut table = self.table.lock();
        if let Some(entry) = table.entries.get_mut(&read.lower)
            && entry.read_id == read.read_id
        {
            entry.clean_records = read.is_clean.then_some(read.kept_records);
        }
    }

    /// Removes the entries of the versions that a batch has written. The removal of a record makes no garbage.
    pub(super) fn record_write(&self, batch: &WriteBatch) {
        let mut table = self.table.lock();
        for change in batch.iter() {
            match change {
                BatchOp::Put { family: Family::Write, key, .. } => table.remove_containing(key),
                BatchOp::DeleteSpan { family: Family::Write, start, end } => {
                    table.remove_overlapping(start, end);
                }
                _ => {}
            }
        }
    }

    /// Removes the entries of a bulk load into `[lower, upper)` of the write family.
    pub(super) fn record_load(&self, lower: &[u8], upper: &[u8]) {
        self.table.lock().remove_overlapping(lower, upper);
    }
}

impl Table {
    fn remove_containing(&mut self, key: &[u8]) {
        let last = self.entries.range::<[u8], _>((Unbounded, Included(key))).next_back();
        if let Some(lower) =
            last.filter(|(_, it)| key < &it.upper[..]).map(|(lower, _)| lower.clone())
        {
            self.entries.remove(&lower);
        }
    }

    fn remove_overlapping(&mut self, lower: &[u8], upper: &[u8]) {
        while let Some((start, last)) =
            self.entries.range::<[u8], _>((Unbounded, Excluded(upper))).next_back()
            && lower < &last.upper[..]
        {
            let start = start.clone();
            self.entries.remove(&start);
        }
    }
}

#[cfg(test)]
mod tests;
