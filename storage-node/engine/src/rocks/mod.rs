//! The engine on RocksDB.
//!
//! Invariants: every write is one batch and goes through the write-ahead log, whose files
//! are never recycled. Recovery restores a prefix of all writes, across all families, that includes every synced
//! write: a power failure loses the newest writes only, and any other loss is an error. A write that fails because
//! the disk is full was not applied, and is repeated until RocksDB has recovered (`docs/internals/disk-states.md`).
//! The one exception to "one batch" are megabytes of new keys, which are ingested as files (`runs`).

mod bulk;
mod compaction_size;
mod damaged_files;
mod error;
mod full_disk;
mod manifest;
mod open;
mod options;
mod pacing;
mod runs;
mod snapshot;
mod stats;
mod synced_sequence;

use crate::newest::VersionCache;
use crate::{
    BatchOp, BulkLoader, DiskUsage, Durability, Engine, EngineDamage, EngineError, EngineSettings,
    EngineStats, Family, Result, Snapshot, VersionEntry, WriteBatch,
};
use bulk::RocksBulkLoader;
use bytes::Bytes;
use full_disk::FullDiskWaits;
use options::Tuning;
use rangedb_encryption::Keyring;
use rocksdb::properties::AGGREGATED_TABLE_PROPERTIES;
use rocksdb::{
    BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, FlushOptions, Options, Range,
    ReadOptions, WriteOptions,
};
use runs::{SmallFiles, Visibility};
use self_cell::self_cell;
use snapshot::RocksSnapshot;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use synced_sequence::SyncedSequence;

/// A key in the meta family that no record uses. Deleting it is a write without effect.
const SYNC_KEY: &[u8] = &[0xff];

/// The handles of the families, by [`Family::index`].
type Handles<'a> = [&'a ColumnFamily; Family::ALL.len()];

/// RocksDB, and the damage that its calls have met.
pub(crate) struct Instance {
    db: DB,
    damage: Mutex<EngineDamage>,
    /// Every change of the write family and the lock family must pass through it.
    versions: VersionCache,
    visibility: Visibility,
}

self_cell!(
    /// A database with the handles of its families, which borrow from the database.
    pub(crate) struct Database {
        owner: Instance,
        #[covariant]
        dependent: Handles,
    }
);

impl Database {
    fn db(&self) -> &DB {
        &self.borrow_owner().db
    }

    fn versions(&self) -> &VersionCache {
        &self.borrow_owner().versions
    }

    fn visibility(&self) -> &Visibility {
        &self.borrow_owner().visibility
    }

    /// Rewrites the files of a span into the bottommost level.
    fn compact(&self, family: Family, start: &[u8], end: &[u8]) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        // The bottommost level must be included, because deleted keys may be only there. Files that this
        // compaction has written are not written again.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        if self.may_compact(family) {
            let (db, handle) = (self.db(), self.handle(family));
            pacing::unpaced(|| db.compact_range_cf_opt(handle, Some(start), Some(end), &options));
        }
    }

    /// The conversion for all errors of an open database: it records damage.
    fn errors(&self) -> impl Fn(rocksdb::Error) -> EngineError {
        |error| self.record_error(error)
    }

    fn handle(&self, family: Family) -> &ColumnFamily {
        self.borrow_dependent()[family.index()]
    }
}

/// An [`Engine`] on RocksDB.
pub(crate) struct RocksEngine {
    path: PathBuf,
    database: Arc<Database>,
    tuning: Tuning,
    buffered: WriteOptions,
    synced: WriteOptions,
    synced_sequence: SyncedSequence,
    /// The options that the database was opened with. They own its counters.
    counters: Options,
    closed: AtomicBool,
    full_disk: FullDiskWaits,
    /// Numbers the folders in which the files of runs are built.
    run_folders: AtomicU64,
    ingested_run_bytes: AtomicU64,
    has_slow_syncs: AtomicBool,
    small_files: SmallFiles,
    /// The limit of all compactions together, and the present `max_compaction_bytes`.
    compactions_total_bytes: AtomicU64,
    compaction_bytes_max: AtomicU64,
}

impl RocksEngine {
    pub(crate) fn open(path: &Path, settings: &EngineSettings) -> Result<Self> {
        std::fs::create_dir_all(path).map_err(|error| open::from_io(path, &error))?;
        rangedb_rocksdb_env::observe_table_pieces(pacing::pause_before_piece);
        let tuning = Tuning::new(settings);
        let open::Opened { database, synced_sequence, options: counters } =
            pacing::unpaced(|| open::open(path, &tuning))?;
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        let engine = Self {
            path: path.to_owned(),
            database: Arc::new(database),
            tuning,
            buffered: WriteOptions::default(),
            synced,
            synced_sequence,
            counters,
            closed: AtomicBool::new(false),
            full_disk: FullDiskWaits::default(),
            run_folders: AtomicU64::new(0),
            ingested_run_bytes: AtomicU64::new(0),
            has_slow_syncs: AtomicBool::new(false),
            small_files: SmallFiles::default(),
            compactions_total_bytes: AtomicU64::new(u64::MAX),
            compaction_bytes_max: AtomicU64::new(compaction_size::COMPACTION_BYTES_MAX),
        };
        engine.undo_interrupted_run()?;
        Ok(engine)
    }

    fn latest_snapshot(&self) -> Arc<dyn Snapshot> {
        Arc::new(RocksSnapshot::new(Arc::clone(&self.database)))
    }

    fn check_open(&self) -> Result<()> {
        if self.closed.load(Ordering::Acquire) { Err(EngineError::Closed) } else { Ok(()) }
    }

    fn write_once(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        let options = match durability {
            Durability::Buffered => &self.buffered,
            Durability::Synced => &self.synced,
        };
        let native = self.native_batch(batch);
        let last = self.database.db().latest_sequence_number() + native.len() as u64;
        if !batch.is_empty() {
            self.database.db().write_opt(native, options).map_err(self.database.errors())?;
        }
        if durability == Durability::Buffered {
            return Ok(());
        }
        // Nothing was written, so nothing was synced.
        if batch.is_empty() {
            return self.sync_wal();
        }
        // Every change takes one sequence number. Concurrent writes may have taken higher ones already, but are not
        // necessarily synced.
        self.synced_sequence.raise(last)
    }

    fn property(&self, family: Family, name: &str) -> u64 {
        let handle = self.database.handle(family);
        self.database.db().property_int_value_cf(handle, name).ok().flatten().unwrap_or(0)
    }

    fn native_batch(&self, batch: &WriteBatch) -> rocksdb::WriteBatch {
        // The estimated overhead of a change, besides its key and value.
        const OVERHEAD_BYTES: usize = 16;
        let mut native = rocksdb::WriteBatch::with_capacity_bytes(
            batch.byte_size() + batch.len() * OVERHEAD_BYTES + OVERHEAD_BYTES,
        );
        for op in batch.sorted_changes() {
            match op {
                BatchOp::Put { family, key, value } => {
                    native.put_cf(self.database.handle(family), key, value);
                }
                BatchOp::Delete { family, key } => {
                    native.delete_cf(self.database.handle(family), key);
                }
                BatchOp::DeleteSpan { family, start, end } => {
                    native.delete_range_cf(self.database.handle(family), start, end);
                }
            }
        }
        native
    }

    fn is_empty(&self, family: Family, start: &[u8], end: &[u8]) -> Result<bool> {
        let mut options = ReadOptions::default();
        options.set_total_order_seek(true);
        options.set_iterate_upper_bound(end);
        let handle = self.database.handle(family);
        let mut iter = self.database.db().raw_iterator_cf_opt(handle, options);
        iter.seek(start);
        iter.status().map_err(self.database.errors())?;
        Ok(!iter.valid())
    }

    fn size_on_disk(&self, family: Family, start: &[u8], end: &[u8]) -> u64 {
        let (db, handle) = (self.database.db(), self.database.handle(family));
        db.get_approximate_sizes_cf(handle, &[Range::new(start, end)]).into_iter().sum()
    }
}

impl Drop for RocksEngine {
    /// RocksDB waits for its running jobs when it is dropped.
    fn drop(&mut self) {
        pacing::set_share(None);
    }
}

impl Engine for RocksEngine {
    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        self.check_open()?;
        pacing::count_written(batch.byte_size());
        if self.write_as_runs(batch)? {
            return Ok(());
        }
        self.database.versions().track(batch, || {
            self.retry_while_disk_full(|| self.write_once(batch, durability))?;
            self.database.visibility().wait_until_visible();
            Ok(())
        })
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        self.database.visibility().snapshot(self)
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self.database.db().get_cf(self.database.handle(family), key);
        Ok(value.map_err(self.database.errors())?.map(Bytes::from))
    }

    fn cached_version(&self, prefix: &[u8]) -> Option<Option<VersionEntry>> {
        self.database.versions().newest_now(prefix)
    }

    fn cache_versions(&self, start: &[u8], end: &[u8], keys: usize) -> Result<()> {
        self.database.versions().load_locks(keys, || self.snapshot())?;
        self.database.versions().record_read((start, end), keys, || self.snapshot())
    }

    fn sync_wal(&self) -> Result<()> {
        self.check_open()?;
        if self.is_low_on_space() {
            // RocksDB stops accepting writes for good if its log is synced after a write to the log has failed. A
            // synced write is only refused until RocksDB has recovered, but it delays concurrent writes.
            let mut batch = WriteBatch::new();
            batch.delete(Family::Meta, SYNC_KEY);
            return self.write(&batch, Durability::Synced);
        }
        self.retry_while_disk_full(|| {
            let before = self.database.db().latest_sequence_number();
            self.database.db().flush_wal(true).map_err(self.database.errors())?;
            self.synced_sequence.raise(before)
        })
    }

    fn flush(&self) -> Result<()> {
        self.check_open()?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let handles: Vec<_> = Family::ALL.map(|family| self.database.handle(family)).to_vec();
        pacing::unpaced(|| self.database.db().flush_cfs_opt(&handles, &options))
            .map_err(self.database.errors())
    }

    fn approximate_size(&self, start: &[u8], end: &[u8]) -> u64 {
        Family::ALL
            .into_iter()
            .filter(|family| family.is_range_data())
            .map(|family| self.size_on_disk(family, start, end))
            .sum()
    }

    fn compression_ratio(&self) -> f64 {
        let (mut uncompressed, mut stored) = (0, 0);
        for family in Family::ALL.into_iter().filter(|family| family.is_range_data()) {
            let handle = self.database.handle(family);
            let found = self.database.db().property_value_cf(handle, AGGREGATED_TABLE_PROPERTIES);
            uncompressed += uncompressed_bytes(&found.ok().flatten().unwrap_or_default());
            stored += self.property(family, "rocksdb.live-sst-files-size");
        }
        if uncompressed == 0 || stored == 0 { 1.0 } else { uncompressed as f64 / stored as f64 }
    }

    fn compact(&self, start: &[u8], end: &[u8]) -> Result<()> {
        for family in Family::ALL.into_iter().filter(|family| family.is_range_data()) {
            self.compact_family(family, start, end)?;
        }
        // Log files remain until every family has flushed its part of them.
        self.flush()
    }

    fn compact_family(&self, family: Family, start: &[u8], end: &[u8]) -> Result<()> {
        self.check_open()?;
        self.database.compact(family, start, end);
        Ok(())
    }

    fn keyring(&self) -> Option<&Keyring> {
        self.tuning.settings().keyring.as_ref()
    }

    fn limit_compactions(&self, bytes: u64) -> Result<()> {
        self.check_open()?;
        self.set_compaction_limit(bytes)
    }

    fn pace_background_work(&self, each_second: Option<Duration>) {
        // A slow compaction holds its disk space for longer.
        let has_space = self.compactions_total_bytes.load(Ordering::Relaxed) == u64::MAX;
        pacing::set_share(each_second.filter(|_| has_space));
    }

    fn record_sync_time(&self, time: Duration) {
        self.has_slow_syncs.store(time > runs::SYNC_TIME_MAX, Ordering::Relaxed);
    }

    fn compaction_bytes(&self) -> u64 {
        self.estimate_compaction_bytes()
    }

    fn bulk_loader(&self, dir: &Path) -> Result<Box<dyn BulkLoader>> {
        self.check_open()?;
        Ok(Box::new(RocksBulkLoader::new(Arc::clone(&self.database), self.tuning.clone(), dir)))
    }

    fn disk_usage(&self) -> DiskUsage {
        let files = Family::ALL.map(|family| self.property(family, "rocksdb.total-sst-files-size"));
        let (file_bytes, log_bytes) = (files.into_iter().sum(), log_bytes(&self.path));
        DiskUsage { file_bytes, log_bytes, ..DiskUsage::default() }
    }

    fn stats(&self) -> EngineStats {
        self.read_stats()
    }

    fn full_disk_retries(&self) -> u64 {
        self.full_disk.retries()
    }

    fn damage(&self) -> EngineDamage {
        self.database.damage().clone()
    }

    fn close(&self) -> Result<()> {
        if self.closed.load(Ordering::Acquire) {
            return Ok(());
        }
        let synced = self.sync_wal();
        self.closed.store(true, Ordering::Release);
        pacing::unpaced(|| self.database.db().cancel_all_background_work(true));
        synced
    }
}

/// The uncompressed size of keys and values, from the text of a family's aggregated table properties.
fn uncompressed_bytes(properties: &str) -> u64 {
    let raw = |property: &str| {
        let (name, bytes) = property.split_once('=')?;
        matches!(name, "raw key size" | "raw value size").then(|| bytes.parse::<u64>().ok())?
    };
    properties.split("; ").filter_map(raw).sum()
}

/// The size of the log's files. Files that are deleted concurrently are ignored.
fn log_bytes(path: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(path) else { return 0 };
    entries
        .flatten()
        .filter(|entry| entry.path().extension().is_some_and(|extension| extension == "log"))
        .filter_map(|entry| entry.metadata().ok())
        .map(|metadata| metadata.len())
        .sum()
}
