//! The version cache, with which reads pay neither for old versions nor for removed locks. It has three parts:
//!
//! * `keys`: the newest record in the write family of single keys, for gets.
//! * `spans`: the same for all keys of some spans, in chunks, for scans. Gets use them too.
//! * `locks`: the keys of the lock family.
//!
//! The cache needs keys whose prefixes (the part before the version) do not begin with one another, and concurrent
//! writes must not change the same key.
//!
//! Invariant: a read uses an entry (a single key or a chunk) only if it equals the engine at the moment that the read
//! shows. So the cache changes no result. Every change of the two families passes through [`VersionCache::track`] and
//! has a number:
//!
//! ```text
//! change 7:  marks its entries with 7 ── writes to the engine ── updates its entries ── settled = 7
//! snapshot:  reads `settled` ── is taken ── uses entries whose mark is not above what it has read
//! ```
//!
//! A change at or below `settled` is in both the snapshot and the entry. A change that has not marked the entry yet is
//! in neither. Any other change has left a greater mark.

mod chunk;
mod iter;
mod keys;
mod locks;
mod spans;
#[cfg(test)]
mod tests;

pub use iter::CachedIter;

use crate::{BatchOp, Family, Result, Snapshot, VERSION_BYTES, VersionEntry, WriteBatch};
use chunk::Chunk;
use keys::SingleKeys;
use locks::LockKeys;
use spans::Spans;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// A chunk is loaded after scans of this many keys that are not cached.
const MISSES_PER_LOAD: usize = 8;
/// The same if the chunk replaces another one. Reads of more data than fits then spend little time on loads.
const MISSES_PER_REPLACEMENT: usize = 32 * chunk::LOADED_KEYS_MAX;

const NO_PANIC: &str = "no holder of the lock panics";

pub struct VersionCache {
    keys: SingleKeys,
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
    /// The parts have fixed shares, so that scans cannot evict the keys of gets, nor the reverse.
    pub fn new(bytes_max: usize) -> Self {
        let eighth = bytes_max / 8;
        let keys = SingleKeys::new(4 * eighth);
        let spans = RwLock::new(Spans::new(3 * eighth, LockKeys::new(eighth)));
        Self { keys, spans, settled: AtomicU64::new(0), misses: AtomicUsize::new(0) }
    }

    pub fn settled(&self) -> u64 {
        self.settled.load(Ordering::Acquire)
    }

    pub fn bytes(&self) -> usize {
        self.keys.bytes() + self.read().bytes()
    }

    /// Runs `write`, which applies `batch` to the engine.
    pub fn track(&self, batch: &WriteBatch, write: impl FnOnce() -> Result<()>) -> Result<()> {
        if ops_of(batch, Family::Write).chain(ops_of(batch, Family::Lock)).next().is_none() {
            return write();
        }
        let number = self.write().begin_change(batch);
        self.keys.begin_change(number, batch);
        let result = write();
        self.keys.end_change(batch, result.is_ok());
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
        // Held to the end, so that the record and the locks are of the same moment.
        let spans = self.spans.try_read().ok()?;
        let settled = self.settled();
        let of_chunk = || Some(spans.usable(prefix, settled)?.newest(prefix));
        let newest = self.keys.newest(prefix, settled).or_else(of_chunk)?;
        spans.locks.lacks(prefix, settled).then_some(newest)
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
        self.newest(prefix).filter(|newest| answers(newest.as_ref(), version))
    }

    /// See [`Snapshot::first_versions_and_cache`]. `stored` is [`Snapshot::first_version`] without the cache.
    pub fn first_version_and_cache(
        self,
        seek: &[u8],
        mut stored: impl FnMut(&[u8]) -> Result<Option<VersionEntry>>,
    ) -> Result<Option<VersionEntry>> {
        let Some((prefix, version)) = seek.split_last_chunk::<VERSION_BYTES>() else {
            return stored(seek);
        };
        let newest = match self.newest(prefix) {
            Some(newest) => newest,
            None => {
                let newest = stored(&[prefix, &[0; VERSION_BYTES]].concat())?;
                self.cache.keys.offer(prefix, newest.clone(), self.settled);
                newest
            }
        };
        if answers(newest.as_ref(), version) { Ok(newest) } else { stored(seek) }
    }

    fn newest(self, prefix: &[u8]) -> Option<Option<VersionEntry>> {
        let of_chunk = || Some(self.cache.read().usable(prefix, self.settled)?.newest(prefix));
        self.cache.keys.newest(prefix, self.settled).or_else(of_chunk)
    }

    /// The chunk with this key, or else the smallest greater key at which there may be one.
    fn chunk(self, key: &[u8]) -> Result<Arc<Chunk>, Option<Vec<u8>>> {
        let spans = self.cache.read();
        let chunk = spans.usable(key, self.settled).cloned();
        chunk.ok_or_else(|| spans.next_start(key).map(<[u8]>::to_vec))
    }
}

/// True if the newest record of a key is also the first one at or after this version.
fn answers(newest: Option<&VersionEntry>, version: &[u8; VERSION_BYTES]) -> bool {
    newest.is_none_or(|newest| newest.version >= *version)
}

fn ops_of(batch: &WriteBatch, wanted: Family) -> impl Iterator<Item = BatchOp<'_>> {
    batch.iter().filter(move |op| op.family() == wanted)
}
