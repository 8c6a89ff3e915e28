//! The version cache: for some spans of keys, the newest record of every key of the write family; and the keys of the
//! lock family. Reads then pay neither for old versions nor for removed locks.
//!
//! The cache needs keys whose prefixes (the part before the version) do not begin with one another, and concurrent
//! writes must not change the same key.
//!
//! Invariant: a read uses a chunk only if the chunk equals the engine at the moment that the read shows. So the cache
//! changes no result. Every change of the two families passes through [`VersionCache::track`] and has a number:
//!
//! ```text
//! change 7:  marks its chunks with 7 ── writes to the engine ── updates its chunks ── settled = 7
//! snapshot:  reads `settled` ── is taken ── uses chunks whose mark is not above what it has read
//! ```
//!
//! A change at or below `settled` is in both the snapshot and the chunk. A change that has not marked the chunk yet is
//! in neither. Any other change has left a greater mark.

mod chunk;
mod iter;
mod locks;
mod spans;
#[cfg(test)]
mod tests;

pub use iter::CachedIter;

use crate::{BatchOp, Family, Result, Snapshot, VERSION_BYTES, VersionEntry, WriteBatch};
use chunk::Chunk;
use spans::Spans;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// A chunk is loaded after reads of this many keys that are not cached.
const MISSES_PER_LOAD: usize = 8;
/// The same if the chunk replaces another one. Reads of more data than fits then spend little time on loads.
const MISSES_PER_REPLACEMENT: usize = 32 * chunk::LOADED_KEYS_MAX;

const NO_PANIC: &str = "no holder of the lock panics";

pub struct VersionCache {
    spans: RwLock<Spans>,
    /// All changes up to this number have ended.
    settled: AtomicU64,
    /// Keys that were read outside of the cached spans since the last load.
    misses: AtomicUsize,
}

/// The cache as one snapshot may use it.
#[derive(Clone, Copy)]
pub struct CacheView<'a> {
    pub cache: &'a VersionCache,
    /// [`VersionCache::settled`] from before the snapshot was taken.
    pub settled: u64,
}

impl VersionCache {
    pub fn new(bytes_max: usize) -> Self {
        let spans = RwLock::new(Spans::new(bytes_max));
        Self { spans, settled: AtomicU64::new(0), misses: AtomicUsize::new(0) }
    }

    pub fn settled(&self) -> u64 {
        self.settled.load(Ordering::Acquire)
    }

    pub fn bytes(&self) -> usize {
        self.read().bytes()
    }

    /// Runs `write`, which applies `batch` to the engine.
    pub fn track(&self, batch: &WriteBatch, write: impl FnOnce() -> Result<()>) -> Result<()> {
        if ops_of(batch, Family::Write).chain(ops_of(batch, Family::Lock)).next().is_none() {
            return write();
        }
        let number = self.write().begin_change(batch);
        let result = write();
        let mut spans = self.write();
        let settled = spans.end_change(number, batch, result.is_ok());
        self.settled.store(settled, Ordering::Release);
        result
    }

    /// Runs `change`, which changes keys of `[start, end)` in any way.
    pub fn track_span(
        &self,
        family: Family,
        (start, end): (&[u8], &[u8]),
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut batch = WriteBatch::new();
        batch.delete_span(family, start, end);
        self.track(&batch, change)
    }

    /// See [`crate::Engine::cached_version`].
    pub fn newest_now(&self, prefix: &[u8]) -> Option<Option<VersionEntry>> {
        let spans = self.spans.try_read().ok()?;
        let settled = self.settled();
        let chunk = spans.usable(prefix, settled)?;
        spans.locks.lacks(prefix, settled).then(|| chunk.newest(prefix))
    }

    /// Loads the keys of the lock family if that is due after a read of so many keys.
    pub fn load_locks(
        &self,
        keys: usize,
        snapshot: impl FnOnce() -> Arc<dyn Snapshot>,
    ) -> Result<()> {
        if !self.read().locks.is_load_due(keys) {
            return Ok(());
        }
        let Some(bytes_max) = self.write().locks.begin_load() else { return Ok(()) };
        let (stored, result) = match locks::read_keys(&*snapshot(), bytes_max) {
            Ok(stored) => (stored, Ok(())),
            Err(error) => (None, Err(error)),
        };
        self.write().end_lock_load(stored);
        result
    }

    /// See [`crate::Engine::cache_versions`].
    pub fn record_read(
        &self,
        (start, end): (&[u8], &[u8]),
        keys: usize,
        snapshot: impl FnOnce() -> Arc<dyn Snapshot>,
    ) -> Result<()> {
        let spans = self.read();
        let Some(gap) = spans.first_gap(start, keys).filter(|gap| *gap < end) else {
            return Ok(());
        };
        let due = if spans.is_nearly_full() { MISSES_PER_REPLACEMENT } else { MISSES_PER_LOAD };
        if self.misses.fetch_add(keys, Ordering::Relaxed) + keys < due {
            return Ok(());
        }
        let gap = gap.to_vec();
        drop(spans);
        let Some(end) = self.write().begin_load(&gap, end) else { return Ok(()) };
        self.misses.store(0, Ordering::Relaxed);
        // A change that this snapshot lacks ends after `begin_load`, and is then applied to the chunk.
        let (chunk, result) = match Chunk::load(&*snapshot(), &gap, end) {
            Ok(chunk) => (Some(chunk), Ok(())),
            Err(error) => (None, Err(error)),
        };
        self.write().end_load(chunk);
        result
    }

    fn read(&self) -> RwLockReadGuard<'_, Spans> {
        self.spans.read().expect(NO_PANIC)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Spans> {
        self.spans.write().expect(NO_PANIC)
    }
}

impl CacheView<'_> {
    /// True if the lock family is known to lack these keys.
    pub fn has_no_locks(self, keys: &[&[u8]]) -> bool {
        let spans = self.cache.read();
        keys.iter().all(|key| spans.locks.lacks(key, self.settled))
    }

    /// See [`Snapshot::lock_candidates`].
    pub fn lock_candidates(self, lower: &[u8], upper: &[u8]) -> Option<Vec<Vec<u8>>> {
        self.cache.read().locks.between(lower, upper, self.settled)
    }

    /// [`Snapshot::first_version`] of the write family; `None` if the cache does not know it.
    pub fn first_version(self, seek: &[u8]) -> Option<Option<VersionEntry>> {
        let (prefix, version) = seek.split_last_chunk::<VERSION_BYTES>()?;
        let newest = self.cache.read().usable(prefix, self.settled)?.newest(prefix);
        newest.as_ref().is_none_or(|newest| newest.version >= *version).then_some(newest)
    }

    /// The chunk with this key, or else the smallest greater key at which there may be one.
    fn chunk(self, key: &[u8]) -> Result<Arc<Chunk>, Option<Vec<u8>>> {
        let spans = self.cache.read();
        let chunk = spans.usable(key, self.settled).cloned();
        chunk.ok_or_else(|| spans.next_start(key).map(<[u8]>::to_vec))
    }
}

fn ops_of(batch: &WriteBatch, wanted: Family) -> impl Iterator<Item = BatchOp<'_>> {
    batch.iter().filter(move |op| op.family() == wanted)
}
