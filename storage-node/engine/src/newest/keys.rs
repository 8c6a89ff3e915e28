//! The newest records of single keys that gets have read, in shards with locks of their own.
//!
//! A get offers what it has found in its snapshot, which a change may have overtaken. A key without an entry has no mark
//! of its own to show that. So a change also marks the key's *stripe*, which stands for all keys with some bits of its
//! hash.
//!
//! Invariant: the mark of a stripe is at least the number of every change that may have written one of its keys.

use super::{NO_PANIC, ops_of};
use crate::{BatchOp, Family, VERSION_BYTES, VersionEntry, WriteBatch};
use bytes::Bytes;
use indexmap::IndexMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{RwLock, RwLockWriteGuard};
use twox_hash::XxHash64;

const SHARDS_MAX: usize = 64;
const SHARD_BYTES_MIN: usize = 64 << 10;
const STRIPES_PER_SHARD: usize = 128;
/// The estimated memory of an entry besides its prefix and value, in a table that is half empty.
const ENTRY_OVERHEAD_BYTES: usize = 224;

struct Entry {
    /// `None` if the key has no record.
    newest: Option<VersionEntry>,
    /// No change with a greater number has begun to change the key.
    mark: u64,
    /// Read since eviction last passed it (the CLOCK algorithm).
    is_read: AtomicBool,
}

struct Shard {
    /// By prefix. Their order does not depend on the seed of the hash, so the simulation can repeat every eviction.
    entries: IndexMap<Box<[u8]>, Entry, foldhash::fast::RandomState>,
    stripes: [u64; STRIPES_PER_SHARD],
    bytes: usize,
    bytes_max: usize,
    /// The index at which eviction continues.
    hand: usize,
}

pub(super) struct SingleKeys {
    shards: Box<[RwLock<Shard>]>,
}

impl SingleKeys {
    pub(super) fn new(bytes_max: usize) -> Self {
        let count = (bytes_max / SHARD_BYTES_MIN).clamp(1, SHARDS_MAX);
        Self { shards: (0..count).map(|_| RwLock::new(Shard::new(bytes_max / count))).collect() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().expect(NO_PANIC).bytes).sum()
    }

    /// The newest record of a key, if all of its changes are at or below `settled`. It does not wait for a lock.
    pub(super) fn newest(&self, prefix: &[u8], settled: u64) -> Option<Option<VersionEntry>> {
        let shard = self.place(prefix).0.try_read().ok()?;
        let entry = shard.entries.get(prefix)?;
        // Stores only what changes: readers on other cores share the cache line.
        if !entry.is_read.load(Ordering::Relaxed) {
            entry.is_read.store(true, Ordering::Relaxed);
        }
        (entry.mark <= settled).then(|| entry.newest.clone())
    }

    /// Keeps the newest record of a key in a snapshot with all changes up to `settled`, unless a later change may have
    /// written the key.
    pub(super) fn offer(&self, prefix: &[u8], newest: Option<VersionEntry>, settled: u64) {
        let (mut shard, stripe) = self.lock(prefix);
        let (mark, bytes) = (shard.stripes[stripe], size(prefix, newest.as_ref()));
        if mark > settled || bytes > shard.bytes_max || shard.entries.contains_key(prefix) {
            return;
        }
        let entry = Entry { newest, mark, is_read: AtomicBool::new(false) };
        shard.entries.insert(prefix.into(), entry);
        shard.bytes += bytes;
        shard.evict();
    }

    /// Marks the keys that the change with this number will write, and drops those of the spans that it deletes.
    pub(super) fn begin_change(&self, number: u64, batch: &WriteBatch) {
        for op in ops_of(batch, Family::Write) {
            match op {
                BatchOp::Put { key, .. } | BatchOp::Delete { key, .. } => self.mark(key, number),
                BatchOp::DeleteSpan { start, end, .. } => {
                    for shard in &self.shards {
                        shard.write().expect(NO_PANIC).remove_span(start, end, number);
                    }
                }
            }
        }
    }

    /// Updates the entries, or drops them if the outcome of the batch is unknown. The change must not be settled yet.
    pub(super) fn end_change(&self, batch: &WriteBatch, is_applied: bool) {
        for op in ops_of(batch, Family::Write) {
            let (key, value) = match op {
                BatchOp::Put { key, value, .. } => (key, Some(value)),
                BatchOp::Delete { key, .. } => (key, None),
                // The marks of the stripes have kept its keys out.
                BatchOp::DeleteSpan { .. } => continue,
            };
            if let Some((prefix, version)) = key.split_last_chunk::<VERSION_BYTES>() {
                self.lock(prefix).0.apply(prefix, *version, value, is_applied);
            }
        }
    }

    fn mark(&self, key: &[u8], number: u64) {
        let Some((prefix, _)) = key.split_last_chunk::<VERSION_BYTES>() else { return };
        let (mut shard, stripe) = self.lock(prefix);
        // Concurrent changes do not arrive in the order of their numbers.
        shard.stripes[stripe] = shard.stripes[stripe].max(number);
        if let Some(entry) = shard.entries.get_mut(prefix) {
            entry.mark = entry.mark.max(number);
        }
    }

    /// The shard and the stripe of a key.
    fn place(&self, prefix: &[u8]) -> (&RwLock<Shard>, usize) {
        let hash = XxHash64::oneshot(0, prefix) as usize;
        (&self.shards[hash / STRIPES_PER_SHARD % self.shards.len()], hash % STRIPES_PER_SHARD)
    }

    fn lock(&self, prefix: &[u8]) -> (RwLockWriteGuard<'_, Shard>, usize) {
        let (shard, stripe) = self.place(prefix);
        (shard.write().expect(NO_PANIC), stripe)
    }
}

impl Shard {
    fn new(bytes_max: usize) -> Self {
        let (entries, stripes) = (IndexMap::default(), [0; STRIPES_PER_SHARD]);
        Self { entries, stripes, bytes: 0, bytes_max, hand: 0 }
    }

    /// Applies the put of a record, or its deletion if there is no value.
    fn apply(
        &mut self,
        prefix: &[u8],
        version: [u8; VERSION_BYTES],
        value: Option<&[u8]>,
        is_applied: bool,
    ) {
        let Some((at, _, entry)) = self.entries.get_full_mut(prefix) else { return };
        let cached = entry.newest.as_ref().map(|newest| newest.version);
        match value {
            _ if !is_applied => self.remove(at),
            // Versions are not always written in their order. The newest one sorts first.
            Some(value) if cached.is_none_or(|cached| version <= cached) => {
                self.bytes -= size(prefix, entry.newest.as_ref());
                entry.newest = Some(VersionEntry { version, value: Bytes::copy_from_slice(value) });
                self.bytes += size(prefix, entry.newest.as_ref());
            }
            // The record that takes the place of the newest one is not known here.
            None if cached == Some(version) => self.remove(at),
            _ => {}
        }
        self.evict();
    }

    fn remove_span(&mut self, start: &[u8], end: &[u8], number: u64) {
        self.stripes = self.stripes.map(|mark| mark.max(number));
        self.entries.retain(|prefix, entry| {
            // A bound may lie among the versions of a key.
            let overlaps = **prefix < *end && (*start <= **prefix || start.starts_with(prefix));
            if overlaps {
                self.bytes -= size(prefix, entry.newest.as_ref());
            }
            !overlaps
        });
        self.evict();
    }

    /// Brings the entries within the limit, and the table near their number.
    ///
    /// A new entry is the last one, which the hand leaves out. It moves into the place of the evicted one, just behind the
    /// hand, and so stays for a whole round.
    fn evict(&mut self) {
        while self.bytes > self.bytes_max {
            if self.hand + 1 >= self.entries.len() {
                self.hand = 0;
            }
            if !std::mem::take(self.entries[self.hand].is_read.get_mut()) {
                self.remove(self.hand);
            }
            self.hand += 1;
        }
        if self.entries.capacity() > 3 * (self.entries.len() + 1) {
            self.entries.shrink_to(self.entries.len() + self.entries.len() / 4);
        }
    }

    fn remove(&mut self, at: usize) {
        if let Some((prefix, entry)) = self.entries.swap_remove_index(at) {
            self.bytes -= size(&prefix, entry.newest.as_ref());
        }
    }
}

fn size(prefix: &[u8], newest: Option<&VersionEntry>) -> usize {
    prefix.len() + newest.map_or(0, |newest| newest.value.len()) + ENTRY_OVERHEAD_BYTES
}
