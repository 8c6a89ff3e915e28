//! The interface of an engine. All calls block: never make them on the threads of an async runtime.

use crate::{
    EngineDamage, EngineStats, Family, Result, VERSION_BYTES, WriteBatch, without_version,
};
use bytes::Bytes;
use rangedb_encryption::Keyring;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The durability of a write when `write` returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The write is visible to reads. A crash of the machine may lose it, and all writes after it.
    Buffered,
    /// The write and all earlier ones are on disk.
    Synced,
}

/// A store of ordered keys in families.
pub trait Engine: Send + Sync {
    /// Applies a batch atomically. If the disk is full, the call waits for free space; reads are not affected.
    /// Megabytes of new keys of the data family may be stored just before the rest, and survive a crash without it.
    ///
    /// After an error it may be unknown whether the batch was applied, and the process must end.
    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<()>;

    /// A view of all writes so far. It may outlive `close`. As long as it exists, the disk space of everything it shows
    /// cannot be reclaimed, so drop it soon.
    fn snapshot(&self) -> Arc<dyn Snapshot>;

    /// The latest value of a key.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>>;

    /// The first record of a prefix in the write family, now, if the version cache knows it and the lock family lacks
    /// the prefix. `Some(None)` if the prefix has no record. It does not block.
    fn cached_version(&self, _prefix: &[u8]) -> Option<Option<VersionEntry>> {
        None
    }

    /// Reports a scan of so many prefixes of the write family from `start` on. Some calls load keys of `[start, end)`
    /// into the version cache. No prefix in the span may begin with another one or with a bound.
    fn cache_versions(&self, _start: &[u8], _end: &[u8], _keys: usize) -> Result<()> {
        Ok(())
    }

    /// Makes all writes so far durable. It waits for free space like `write`. A failure is fatal.
    fn sync_wal(&self) -> Result<()>;

    /// Writes the in-memory tables to files, durably. A failure is fatal, unless the disk is full.
    fn flush(&self) -> Result<()>;

    /// The compressed size of `[start, end)` on disk, in all families with data of ranges (all but meta), estimated
    /// from the indexes of the files or from samples. It need not include writes that are not flushed yet.
    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64;

    /// The ratio of uncompressed keys and values to their size on disk ([`Engine::approximate_size`]), over all
    /// files. It reads the properties of every file, so call it once for many spans.
    fn compression_ratio(&self) -> f64;

    /// Reclaims the disk space of deleted keys in `[start, end)`, in all families with data of ranges. It may take
    /// long, and needs free space for a few files.
    fn compact(&self, _start: &[u8], _end: &[u8]) -> Result<()> {
        Ok(())
    }

    /// Reclaims the disk space of deleted keys in `[start, end)` of one family. Otherwise as [`Engine::compact`].
    fn compact_family(&self, _family: Family, _start: &[u8], _end: &[u8]) -> Result<()> {
        Ok(())
    }

    /// What encrypts the engine's files. Data that is staged for it on disk must be encrypted too.
    fn keyring(&self) -> Option<&Keyring>;

    /// Makes later compactions so small that they need about `bytes` of disk space at a time, which costs more
    /// rewriting. `u64::MAX` ends the limit, and so does closing the engine. Cheap if the limit is nearly the same.
    /// After an error, the call may be repeated.
    fn limit_compactions(&self, _bytes: u64) -> Result<()> {
        Ok(())
    }

    /// Limits each flush and compaction of the process to this processor time in a second, unless it would then fall
    /// behind the writes, a caller waits for it, or the space of compactions is limited. `None` ends the limit.
    fn pace_background_work(&self, _each_second: Option<Duration>) {}

    /// Reports how long the disk takes for a sync. On a slow one, [`Engine::write`] avoids work that needs several.
    fn record_sync_time(&self, _time: Duration) {}

    /// The disk space that running or next compactions need beyond the present table files. It exceeds their limit
    /// while they are behind the writes.
    fn compaction_bytes(&self) -> u64 {
        0
    }

    /// Starts loading many sorted keys at once. The files are built in `dir`, which must exist, be empty, and be on the
    /// engine's file system.
    fn bulk_loader(&self, dir: &Path) -> Result<Box<dyn BulkLoader>>;

    /// The sizes of the engine on disk.
    fn disk_usage(&self) -> DiskUsage;

    /// Statistics. Cheap enough to be read every few seconds.
    fn stats(&self) -> EngineStats {
        EngineStats::default()
    }

    /// How often a write was repeated because the disk is full. It grows while a write waits, and does not block.
    fn full_disk_retries(&self) -> u64 {
        0
    }
    /// The damage that calls have met so far. It does not block.
    fn damage(&self) -> EngineDamage {
        EngineDamage::default()
    }

    /// Makes all writes durable, stops background work, and refuses further writes. The files are released when the
    /// last snapshot and handle are dropped. A failure is fatal.
    fn close(&self) -> Result<()>;
}

/// The contents of the engine at one point in time.
pub trait Snapshot: Send + Sync {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>>;

    /// The values in the order of the keys.
    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>>;

    /// An iterator over `[lower, upper)`, not yet on any key. An empty `upper` is unbounded.
    fn iterator(&self, family: Family, lower: &[u8], upper: &[u8]) -> Result<Box<dyn Iter + '_>>;

    /// Ascending keys that include all those of `[lower, upper)` in the lock family, if the version cache knows them.
    fn lock_candidates(&self, _lower: &[u8], _upper: &[u8]) -> Option<Vec<Vec<u8>>> {
        None
    }

    /// Reports that an iterator has stepped over so many removed keys of the lock family. Some calls load the family's
    /// keys into the version cache, for later snapshots.
    fn report_removed_locks(&self, _count: usize) {}

    /// How many deletions the iterators of this thread have stepped over so far, inside their moves.
    fn skipped_deletions(&self) -> usize {
        0
    }

    /// [`Snapshot::iterator`] of the write family that may use the version cache. For callers that move by
    /// [`Iter::next_prefix`].
    fn version_iterator(&self, lower: &[u8], upper: &[u8]) -> Result<Box<dyn Iter + '_>> {
        self.iterator(Family::Write, lower, upper)
    }

    /// For versioned families: the first key at or after `seek` that equals `seek` except for the version. Much cheaper
    /// than an iterator, because Bloom filters exclude most files.
    ///
    /// Fails with `Invalid` if the family has no versions.
    fn first_version(&self, family: Family, seek: &[u8]) -> Result<Option<VersionEntry>>;

    /// [`Snapshot::first_version`] for many keys. It is fastest if they are sorted.
    fn first_versions(&self, family: Family, seeks: &[&[u8]]) -> Result<Vec<Option<VersionEntry>>>;

    /// [`Snapshot::first_versions`] of the write family, for keys that are likely to be read again: the version cache
    /// keeps the newest record of each, or that it has none. No prefix in the family may begin with another one.
    fn first_versions_and_cache(&self, seeks: &[&[u8]]) -> Result<Vec<Option<VersionEntry>>> {
        self.first_versions(Family::Write, seeks)
    }
}

/// The result of `first_version`: the version of the key that was found, and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionEntry {
    pub version: [u8; VERSION_BYTES],
    pub value: Bytes,
}

/// A position in an ordered family. Every move returns whether there is a key at the new position. After a failed move
/// the iterator is not valid.
pub trait Iter: Send {
    /// Moves to the first key at or after `key`.
    fn seek(&mut self, key: &[u8]) -> Result<bool>;

    /// Moves to the last key at or before `key`.
    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool>;

    fn seek_to_first(&mut self) -> Result<bool>;

    fn seek_to_last(&mut self) -> Result<bool>;

    /// Fails with `Invalid` if the iterator is not on a key.
    fn next(&mut self) -> Result<bool>;

    /// Fails with `Invalid` if the iterator is not on a key.
    fn prev(&mut self) -> Result<bool>;

    /// For versioned families: moves past the remaining versions of the current prefix. Fails with `Invalid` if the
    /// iterator is not on a key.
    fn next_prefix(&mut self) -> Result<bool> {
        let prefix = without_version(self.key()).to_vec();
        while self.next()? && without_version(self.key()) == prefix {}
        Ok(self.valid())
    }

    /// True if there is a key at the current position.
    fn valid(&self) -> bool;

    /// The current key; empty if the iterator is not valid.
    fn key(&self) -> &[u8];

    /// The current value; empty if the iterator is not valid.
    fn value(&self) -> &[u8];
}

/// Loads sorted keys into a span that has no readers. An engine may store some of them before `ingest`, and files may
/// remain in the folder of a loader that is dropped.
pub trait BulkLoader: Send {
    /// Adds a key. Keys of one family must be in ascending order; families may be interleaved.
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()>;

    /// Makes all keys visible, durably. It is not atomic: after a crash, some keys may be loaded and others not, so
    /// the caller must record the load beforehand and repeat it (after clearing the span). Existing keys are replaced.
    /// A failure is fatal.
    fn ingest(self: Box<Self>) -> Result<()>;
}

/// The sizes of an engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Table files, or the file of a B+tree.
    pub file_bytes: u64,
    /// The write-ahead log.
    pub log_bytes: u64,
    /// The part of `file_bytes` that is free for new data. An estimate.
    pub reusable_bytes: u64,
    /// Only the memory engine has it.
    pub memory: Option<MemorySpace>,
}

/// The memory for the data of a memory engine. The engine's user must stop writing before it is used up: beyond it, the
/// engine reads from its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemorySpace {
    pub size_bytes: u64,
    pub used_bytes: u64,
}
