//! The chunks of the cache by their spans: applies changes to them, adds loaded ones, and evicts.

use super::chunk::Chunk;
use super::locks::LockKeys;
use super::ops_of;
use crate::{BatchOp, Family, WriteBatch};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// A chunk is dropped after this many changes without a read, so that writes do not maintain what is not read.
pub(super) const UNREAD_CHANGES_MAX: u32 = 1024;
/// A load is abandoned if its span gets more bytes of changes meanwhile.
const MISSED_BYTES_MAX: usize = 1 << 20;
/// The chunks that one search for a gap passes.
const GAP_SEARCH_CHUNKS_MAX: usize = 64;

struct Slot {
    /// Shared with iterators, and copied before a change if one holds it.
    chunk: Arc<Chunk>,
    /// No change with a greater number has begun to change the span.
    mark: u64,
    unread_changes: AtomicU32,
    /// Read since eviction last passed it (the CLOCK algorithm).
    is_read: AtomicBool,
}

impl Slot {
    fn new(chunk: Chunk, mark: u64) -> Self {
        let (unread_changes, is_read) = (AtomicU32::new(0), AtomicBool::new(true));
        Self { chunk: Arc::new(chunk), mark, unread_changes, is_read }
    }

    /// Stores only what changes: readers on other cores share the cache line.
    fn record_read(&self) {
        if self.unread_changes.load(Ordering::Relaxed) != 0 {
            self.unread_changes.store(0, Ordering::Relaxed);
        }
        if !self.is_read.load(Ordering::Relaxed) {
            self.is_read.store(true, Ordering::Relaxed);
        }
    }
}

/// A chunk that is being read from the engine.
struct Load {
    start: Vec<u8>,
    end: Vec<u8>,
    /// The changes of the span that have ended since the load began; `None` if it is abandoned.
    missed: Option<WriteBatch>,
}

impl Load {
    fn record(&mut self, op: BatchOp<'_>, is_applied: bool) {
        let (start, end) = (self.start.as_slice(), self.end.as_slice());
        let is_inside = match op {
            BatchOp::Put { key, .. } | BatchOp::Delete { key, .. } => start <= key && key < end,
            BatchOp::DeleteSpan { start: from, end: to, .. } => start < to && from < end,
        };
        let Some(missed) = self.missed.as_mut().filter(|_| is_inside) else { return };
        match op {
            _ if !is_applied || missed.byte_size() > MISSED_BYTES_MAX => self.missed = None,
            BatchOp::Put { family, key, value } => missed.put(family, key, value),
            BatchOp::Delete { family, key } => missed.delete(family, key),
            BatchOp::DeleteSpan { .. } => self.missed = None,
        }
    }
}

#[derive(Default)]
pub(super) struct Spans {
    /// By start. They overlap neither each other nor the span of the load.
    slots: BTreeMap<Vec<u8>, Slot>,
    bytes: usize,
    bytes_max: usize,
    /// Eviction continues behind this key.
    hand: Vec<u8>,
    load: Option<Load>,
    pub(super) locks: LockKeys,
    /// The number of the last change that has begun, and those of the changes that have not ended, in ascending order.
    begun: u64,
    running: Vec<u64>,
}

impl Spans {
    /// `bytes_max` is the limit of the chunks alone.
    pub(super) fn new(bytes_max: usize, locks: LockKeys) -> Self {
        Self { bytes_max, locks, ..Self::default() }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes + self.locks.bytes()
    }

    pub(super) fn end_lock_load(&mut self, stored: Option<Vec<Vec<u8>>>) {
        self.locks.end_load(stored, self.begun);
    }

    pub(super) const fn is_nearly_full(&self) -> bool {
        self.bytes >= self.bytes_max - self.bytes_max / 16
    }

    /// The chunk with this key, if all of its changes are at or below `settled`.
    pub(super) fn usable(&self, key: &[u8], settled: u64) -> Option<&Arc<Chunk>> {
        let slot = self.slot(key)?;
        slot.record_read();
        (slot.mark <= settled).then_some(&slot.chunk)
    }

    /// The start of the first chunk behind `key`.
    pub(super) fn next_start(&self, key: &[u8]) -> Option<&[u8]> {
        let next = self.slots.range::<[u8], _>((Excluded(key), Unbounded)).next();
        next.map(|(start, _)| start.as_slice())
    }

    /// Where a read of so many keys from `start` on leaves the chunks.
    pub(super) fn first_gap<'a>(
        &'a self,
        mut start: &'a [u8],
        mut keys: usize,
    ) -> Option<&'a [u8]> {
        for _ in 0..GAP_SEARCH_CHUNKS_MAX {
            let Some(Slot { chunk, .. }) = self.slot(start) else { return Some(start) };
            let cached = chunk.records.len() - chunk.position(start);
            keys = keys.checked_sub(cached).filter(|rest| *rest > 0)?;
            start = &chunk.end;
        }
        None
    }

    /// Marks the chunks that a batch will change, and returns the number of the change.
    pub(super) fn begin_change(&mut self, batch: &WriteBatch) -> u64 {
        self.begun += 1;
        self.running.push(self.begun);
        ops_of(batch, Family::Lock).for_each(|op| self.locks.announce(op));
        if self.slots.is_empty() {
            return self.begun;
        }
        for op in ops_of(batch, Family::Write) {
            match op {
                BatchOp::Put { key, .. } | BatchOp::Delete { key, .. } => {
                    if let Some((_, slot)) = slot_mut(&mut self.slots, key) {
                        slot.mark = self.begun;
                    }
                }
                BatchOp::DeleteSpan { start, end, .. } => self.remove_overlapping(start, end),
            }
        }
        self.begun
    }

    /// Updates the chunks, or drops them if the outcome of the batch is unknown. Returns the number up to which all
    /// changes have ended.
    pub(super) fn end_change(&mut self, number: u64, batch: &WriteBatch, is_applied: bool) -> u64 {
        ops_of(batch, Family::Lock).for_each(|op| self.locks.apply(op, number, is_applied));
        if !self.slots.is_empty() || self.load.is_some() {
            for op in ops_of(batch, Family::Write) {
                if let Some(load) = &mut self.load {
                    load.record(op, is_applied);
                }
                self.apply(op, is_applied);
            }
            self.evict();
        }
        self.running.retain(|running| *running != number);
        self.running.first().map_or(self.begun, |oldest| oldest - 1)
    }

    /// Reserves the uncached span that begins at `start`, and returns its end. `None` if there is none, or another
    /// load runs.
    pub(super) fn begin_load(&mut self, start: &[u8], end: &[u8]) -> Option<Vec<u8>> {
        if self.load.is_some() || self.slot(start).is_some() {
            return None;
        }
        let end = self.next_start(start).map_or(end, |next| next.min(end)).to_vec();
        let missed = Some(WriteBatch::new());
        self.load = Some(Load { start: start.to_vec(), end: end.clone(), missed });
        Some(end)
    }

    /// Adds the chunk, which begins where the reserved span does; `None` if it could not be read.
    pub(super) fn end_load(&mut self, chunk: Option<Chunk>) {
        let Load { start, missed, .. } = self.load.take().expect("a load has begun");
        let (Some(mut chunk), Some(missed)) = (chunk, missed) else { return };
        for op in missed.iter() {
            let (BatchOp::Put { key, .. }
            | BatchOp::Delete { key, .. }
            | BatchOp::DeleteSpan { start: key, .. }) = op;
            if key < chunk.end.as_slice() && !chunk.apply(op) {
                return;
            }
        }
        // Changes that are running could not mark it.
        self.insert(start, Slot::new(chunk, self.begun));
        self.evict();
    }

    fn apply(&mut self, op: BatchOp<'_>, is_applied: bool) {
        let key = match op {
            BatchOp::Put { key, .. } | BatchOp::Delete { key, .. } => key,
            BatchOp::DeleteSpan { start, end, .. } => return self.remove_overlapping(start, end),
        };
        let Some((start, slot)) = slot_mut(&mut self.slots, key) else { return };
        *slot.unread_changes.get_mut() += 1;
        let is_wanted = is_applied && *slot.unread_changes.get_mut() <= UNREAD_CHANGES_MAX;
        let chunk = Arc::make_mut(&mut slot.chunk);
        self.bytes -= chunk.bytes();
        if !(is_wanted && chunk.apply(op)) {
            let start = start.clone();
            self.slots.remove(&start);
            return;
        }
        let upper = chunk.split_if_large();
        self.bytes += chunk.bytes();
        if let Some(upper) = upper {
            let (start, mut upper) = (chunk.end.clone(), Slot::new(upper, slot.mark));
            *upper.unread_changes.get_mut() = *slot.unread_changes.get_mut();
            self.insert(start, upper);
        }
    }

    fn evict(&mut self) {
        while self.bytes > self.bytes_max {
            let behind = (Excluded(self.hand.as_slice()), Unbounded);
            let next = self.slots.range::<[u8], _>(behind).next();
            let Some((start, slot)) = next.or_else(|| self.slots.first_key_value()) else { return };
            let (start, was_read) = (start.clone(), slot.is_read.swap(false, Ordering::Relaxed));
            if !was_read {
                self.remove(&start);
            }
            self.hand = start;
        }
    }

    fn slot(&self, key: &[u8]) -> Option<&Slot> {
        let (_, slot) = self.slots.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        (key < slot.chunk.end.as_slice()).then_some(slot)
    }

    fn insert(&mut self, start: Vec<u8>, slot: Slot) {
        self.bytes += slot.chunk.bytes();
        self.slots.insert(start, slot);
    }

    fn remove(&mut self, start: &[u8]) {
        if let Some(slot) = self.slots.remove(start) {
            self.bytes -= slot.chunk.bytes();
        }
    }

    fn remove_overlapping(&mut self, start: &[u8], end: &[u8]) {
        let below = self.slots.range::<[u8], _>((Unbounded, Excluded(end))).rev();
        let overlapping = below.take_while(|(_, slot)| start < slot.chunk.end.as_slice());
        let starts: Vec<Vec<u8>> = overlapping.map(|(start, _)| start.clone()).collect();
        for start in starts {
            self.remove(&start);
        }
    }
}

fn slot_mut<'a>(
    slots: &'a mut BTreeMap<Vec<u8>, Slot>,
    key: &[u8],
) -> Option<(&'a Vec<u8>, &'a mut Slot)> {
    let found = slots.range_mut::<[u8], _>((Unbounded, Included(key))).next_back();
    found.filter(|(_, slot)| key < slot.chunk.end.as_slice())
}
