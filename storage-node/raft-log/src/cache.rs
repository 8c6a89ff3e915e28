//! A cache of the recent entries of every replica, so that appends to followers and the apply threads do not read the
//! disk.
//!
//! Invariants: the cached entries of a replica are a suffix of its log without gaps; the size of all entries stays
//! within the budget.

use super::metrics;
use super::{LogChange, LogError, LogState, LogWrite, RaftLog};
use delegate::delegate;
use foldhash::HashMap;
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::Entry;
use rangedb_types::{ReplicaId, invariant};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// The memory of an entry besides its payload.
const ENTRY_OVERHEAD_BYTES: u64 = size_of::<Entry>() as u64;
/// The maximum number of appends in the eviction queue. Older ones are evicted even if the budget is not used up.
const APPENDS_MAX: usize = 64 << 10;

/// A [`RaftLog`] with a cache in front of another one.
pub struct CachedLog {
    log: Arc<dyn RaftLog>,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    budget_bytes: u64,
    bytes: u64,
    /// The cached suffix of each replica's log.
    tails: HashMap<ReplicaId, VecDeque<Entry>>,
    /// The eviction queue: the replica and the last index of each append, oldest first.
    appends: VecDeque<(ReplicaId, u64)>,
}

impl CachedLog {
    pub fn new(log: Arc<dyn RaftLog>, budget_bytes: u64) -> Self {
        Self { log, cache: Mutex::new(Cache { budget_bytes, ..Cache::default() }) }
    }

    /// The memory used by cached entries.
    pub fn cached_bytes(&self) -> u64 {
        self.cache.lock().bytes
    }
}

impl RaftLog for CachedLog {
    fn write(&self, batch: LogWrite, sync: bool) -> Result<(), LogError> {
        // Payloads are shared, not copied.
        let changes = batch.changes.clone();
        self.log.write(batch, sync)?;
        let mut cache = self.cache.lock();
        for change in changes {
            match change {
                LogChange::Append { replica_id, entries } => cache.append(replica_id, entries),
                LogChange::Truncate { replica_id, position } => {
                    cache.truncate(replica_id, position.index)
                }
                LogChange::ResetTo { replica_id, .. } | LogChange::Remove { replica_id } => {
                    cache.truncate(replica_id, u64::MAX)
                }
                LogChange::SetHardState { .. } => {}
            }
        }
        cache.evict();
        metrics::CACHE_BYTES.set(i64::try_from(cache.bytes).unwrap_or(i64::MAX));
        Ok(())
    }

    fn entries(
        &self,
        replica_id: ReplicaId,
        low: u64,
        high: u64,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, LogError> {
        let (cached_from, cached) = self.cache.lock().read(replica_id, low, high, bytes_max);
        if low >= high || cached_from == low {
            metrics::CACHE_HITS.inc();
            return Ok(cached);
        }
        metrics::CACHE_MISSES.inc();
        // Reads only the part that is not cached.
        let mut entries = self.log.entries(replica_id, low, cached_from, bytes_max)?;
        let complete = entries.last().is_some_and(|entry| entry.index + 1 == cached_from);
        if complete && !cached.is_empty() {
            let mut remaining = bytes_max.saturating_sub(entries.iter().map(entry_bytes).sum());
            for entry in cached {
                let Some(rest) = remaining.checked_sub(entry_bytes(&entry)) else { break };
                remaining = rest;
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    delegate! {
        to self.log {
            fn replicas(&self) -> Vec<ReplicaId>;
            fn load(&self, replica_id: ReplicaId) -> Result<Option<LogState>, LogError>;
            fn purge(&self) -> Result<Vec<ReplicaId>, LogError>;
            fn checksum_errors(&self) -> u64;
            fn size_bytes(&self) -> u64;
            fn reserve_space(&self, bytes: u64);
            fn is_waiting_for_space(&self) -> bool;
            fn take_mean_sync_time(&self) -> Option<Duration>;
        }
    }
}

impl Cache {
    fn append(&mut self, replica_id: ReplicaId, entries: Vec<Entry>) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        let (first, last) = (first.index, last.index);
        let tail = self.tails.entry(replica_id).or_default();
        while let Some(overwritten) = tail.pop_back_if(|entry| entry.index >= first) {
            self.bytes -= memory_bytes(&overwritten);
        }
        if tail.back().is_some_and(|entry| entry.index + 1 != first) {
            // The entries in between are not cached, so the older ones have to go.
            self.bytes -= tail.drain(..).map(|entry| memory_bytes(&entry)).sum::<u64>();
        }
        self.bytes += entries.iter().map(memory_bytes).sum::<u64>();
        tail.extend(entries);
        self.appends.push_back((replica_id, last));
    }

    fn truncate(&mut self, replica_id: ReplicaId, index: u64) {
        let Some(tail) = self.tails.get_mut(&replica_id) else { return };
        while let Some(dropped) = tail.pop_front_if(|entry| entry.index <= index) {
            self.bytes -= memory_bytes(&dropped);
        }
        if tail.is_empty() {
            self.tails.remove(&replica_id);
        }
    }

    fn evict(&mut self) {
        while self.bytes > self.budget_bytes || self.appends.len() > APPENDS_MAX {
            let Some((replica_id, index)) = self.appends.pop_front() else { break };
            self.truncate(replica_id, index);
        }
        invariant!(self.bytes <= self.budget_bytes, "every cached entry can be evicted");
    }

    /// The cached part of `[low, high)` and its first index, which is `high` if nothing is cached. The part has at
    /// least one entry, even if that exceeds `bytes_max`.
    fn read(
        &self,
        replica_id: ReplicaId,
        low: u64,
        high: u64,
        bytes_max: u64,
    ) -> (u64, Vec<Entry>) {
        let Some(tail) = self.tails.get(&replica_id) else { return (high, Vec::new()) };
        let (Some(front), Some(back)) = (tail.front(), tail.back()) else {
            return (high, Vec::new());
        };
        let from = low.max(front.index);
        // If `high` is beyond the cached entries, the log itself checks it.
        if from >= high || high > back.index + 1 {
            return (high, Vec::new());
        }
        let position = |index: u64| {
            usize::try_from(index - front.index).expect("indexes of cached entries are close")
        };
        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in tail.range(position(from)..position(high)) {
            bytes += entry_bytes(entry);
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        (from, entries)
    }
}

/// The size of an entry as counted by `bytes_max`.
fn entry_bytes(entry: &Entry) -> u64 {
    u64::from(entry.compute_size())
}

/// The size of an entry as counted by the budget.
fn memory_bytes(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len()) as u64 + ENTRY_OVERHEAD_BYTES
}
