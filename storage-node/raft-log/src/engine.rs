//! The log store on raft-engine.
//!
//! It guards against weaknesses of raft-engine:
//! * It panics when a sync fails: the process ends.
//! * It panics on gaps between entries: `batch` refuses them before.
//! * It may lose truncations: see `recover`.
//! * It removes files because of writes that are not on disk yet: see `PurgeGate`.
//! * It reports entries that a purge has just moved as corrupt: they are read again.
//! * It cuts off a damaged end of the log with only a warning: see `sync_marks`.
//!
//! A write that finds the disk full waits for free space (`docs/internals/disk-states.md`).

use super::batch::{BatchBuilder, RaftEntry};
use super::block_cache::CacheOwner;
use super::broken::Broken;
use super::metrics;
use super::records::{HARD_STATE_KEY, decode_hard_state};
use super::recover::{LogBounds, load_bounds};
use super::sync_marks::{MARK_KEY, SyncMarks, prepare_files};
use super::synced_files::{SyncedEnds, SyncedFiles};
use super::zero_fill::ZeroFillFileSystem;
use super::{LogChange, LogError, LogState, LogWrite, RaftLog, RaftLogSettings};
use foldhash::HashMap;
use parking_lot::{Mutex, RwLock};
use raft::eraftpb::{Entry, HardState};
use raft_engine::env::{DefaultFileSystem, FileSystem};
use raft_engine::{Command, Config, Engine, LogBatch, ReadableSize, RecoveryMode};
use rangedb_service::disk::{Reserve, is_full};
use rangedb_service::panics;
use rangedb_types::ReplicaId;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Called when it is unknown whether the log is on disk. It must not return in production.
pub type FatalHook = Arc<dyn Fn(&str) + Send + Sync>;

/// The number of threads that read the files at start-up.
const RECOVERY_THREADS: usize = 2;
/// The maximum size of one read, because raft-engine sums up sizes in 32 bits.
const READ_BYTES_MAX: u64 = 1 << 30;
/// One purge moves an entry at most twice.
const READ_RETRIES_MAX: u32 = 2;

/// A group of raft-engine that belongs to no replica.
const NO_GROUP: u64 = 0;

/// A file that reserves disk space for the log. raft-engine ignores files with unknown names.
const SPARE_FILE: &str = "SPARE";
/// The interval at which a write is retried while the disk is full.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Makes sure that a purge does not depend on writes that are not on disk.
///
/// raft-engine removes files that its in-memory index no longer refers to. The index already includes unsynced
/// writes (a truncation, a newer commit index). After a power failure the write would be lost, together with the
/// record that it replaced, whose file was removed. So a purge first syncs all earlier writes, and while it runs,
/// every write is synced before it enters the index.
#[derive(Default)]
struct PurgeGate {
    purge: Mutex<()>,
    /// Every write holds a read lock.
    writing: RwLock<()>,
    purging: AtomicBool,
    /// There were unsynced writes since the last purge started.
    unsynced: AtomicBool,
}

/// A [`RaftLog`] on raft-engine.
pub struct EngineLog<F: FileSystem = DefaultFileSystem> {
    /// `None` only while the log is being dropped.
    engine: Option<Engine<SyncedFiles<ZeroFillFileSystem<F>>>>,
    /// The bounds of all stored logs. They are updated after the write that changes them.
    bounds: Mutex<HashMap<ReplicaId, LogBounds>>,
    gate: PurgeGate,
    broken: Broken,
    fatal: FatalHook,
    /// The total duration and the number of synced writes since the last `take_mean_sync_time`.
    sync_time: Mutex<(Duration, u32)>,
    spare: Arc<Reserve>,
    /// Every write that waits because the disk is full holds a clone.
    waiting: Arc<()>,
    checksum_errors: AtomicU64,
    cache: CacheOwner,
    marks: Option<SyncMarks>,
    synced_ends: SyncedEnds,
}

impl EngineLog<DefaultFileSystem> {
    /// Opens the log in `path`, which is created if it does not exist, and recovers it after a crash. A failed sync
    /// ends the process. It neither reads nor writes sync marks, so a node uses [`Self::open_shared`].
    pub fn open(path: &Path, settings: &RaftLogSettings) -> Result<Self, LogError> {
        Self::open_with(path, settings, None, Arc::new(DefaultFileSystem), Arc::new(end_process))
    }

    /// As [`Self::open`], with sync marks. raft-engine is generic, and is compiled where the `dyn` is made.
    /// Damage of a kind that no crash causes is an error.
    pub fn open_shared(
        path: &Path,
        settings: &RaftLogSettings,
        marks: SyncMarks,
    ) -> Result<Arc<dyn RaftLog>, LogError> {
        let (disk, fatal) = (Arc::new(DefaultFileSystem), Arc::new(end_process));
        Ok(Arc::new(Self::open_with(path, settings, Some(marks), disk, fatal)?))
    }
}

fn end_process(reason: &str) {
    rangedb_service::process::fatal(reason);
}

impl<F: FileSystem> EngineLog<F> {
    /// Opens the log on another file system and with another handler of failed syncs.
    pub fn open_with(
        path: &Path,
        settings: &RaftLogSettings,
        marks: Option<SyncMarks>,
        file_system: Arc<F>,
        fatal: FatalHook,
    ) -> Result<Self, LogError> {
        let refuse = |detail: String| LogError::Open { path: path.display().to_string(), detail };
        settings.check().map_err(|error| refuse(error.to_string()))?;
        std::fs::create_dir_all(path).map_err(|error| refuse(error.to_string()))?;
        let dir = path.to_str().ok_or_else(|| refuse("the path is not UTF-8".to_owned()))?;
        let config = config(dir, settings);
        // Releases the reserved space, because raft-engine writes when it is opened.
        let spare = Arc::new(Reserve::released(path.join(SPARE_FILE)));
        let ends = prepare_files(&*file_system, path, marks.as_ref());
        let synced_ends = Arc::new(Mutex::new(ends.map_err(|error| refuse(error.to_string()))?));
        let inner = ZeroFillFileSystem::new(file_system, Arc::clone(&spare));
        let file_system = Arc::new(SyncedFiles { inner, ends: Arc::clone(&synced_ends) });
        let engine = panics::catch(|| Engine::open_with_file_system(config, file_system))
            .map_err(refuse)?
            .map_err(|error| refuse(error.to_string()))?;
        let mut bounds = HashMap::default();
        for group in engine.raft_groups() {
            let replica_id = ReplicaId(group);
            let loaded = load_bounds(&engine, replica_id);
            if let Some(loaded) = loaded.map_err(|error| refuse(error.to_string()))? {
                bounds.insert(replica_id, loaded);
            }
        }
        metrics::register();
        Ok(Self {
            engine: Some(engine),
            bounds: Mutex::new(bounds),
            gate: PurgeGate::default(),
            broken: Broken::new(path),
            sync_time: Mutex::default(),
            spare,
            waiting: Arc::default(),
            checksum_errors: AtomicU64::new(0),
            cache: CacheOwner::new(),
            marks,
            synced_ends,
            fatal,
        })
    }

    fn engine(&self) -> &Engine<SyncedFiles<ZeroFillFileSystem<F>>> {
        self.engine.as_ref().expect("the engine exists until the log is dropped")
    }

    /// Builds the batch for some changes.
    fn build_batch(&self, changes: &[LogChange]) -> Result<BatchBuilder, LogError> {
        let bounds = self.bounds.lock();
        let batch = if changes.is_empty() {
            barrier()
        } else {
            LogBatch::with_capacity(changes.len() * 3 + 1)
        };
        let mut builder = BatchBuilder { batch, after: HashMap::default() };
        for change in changes {
            builder.add(change, &bounds)?;
        }
        let ends = *self.synced_ends.lock();
        if let Some(mark) = self.marks.as_ref().and_then(|marks| marks.encode(ends)) {
            builder.put(ReplicaId(NO_GROUP), MARK_KEY, mark)?;
        }
        Ok(builder)
    }

    /// Writes changes, and retries as long as the disk is full. Returns the bounds of the changed logs.
    fn write_with_retry(
        &self,
        changes: &[LogChange],
        sync: bool,
    ) -> Result<HashMap<ReplicaId, Option<LogBounds>>, LogError> {
        let mut waiting = None;
        loop {
            let BatchBuilder { mut batch, after } = self.build_batch(changes)?;
            // Released before the pause, because a purge may free the space.
            let writing = self.gate.writing.read();
            let sync = sync || self.gate.purging.load(Ordering::SeqCst);
            if !sync {
                self.gate.unsynced.store(true, Ordering::SeqCst);
            }
            if self.write_batch(&mut batch, sync)? {
                return Ok(after);
            }
            drop(writing);
            waiting.get_or_insert_with(|| {
                tracing::warn!("the disk is full; writes to the raft log wait for free space");
                Arc::clone(&self.waiting)
            });
            std::thread::sleep(DISK_FULL_RETRY_INTERVAL);
        }
    }

    /// False if nothing was written because the disk is full.
    fn write_batch(&self, batch: &mut LogBatch, sync: bool) -> Result<bool, LogError> {
        let written = panics::catch(|| self.engine().write(batch, sync));
        let error = match written {
            Ok(Ok(_)) => return Ok(true),
            // raft-engine has truncated the partial write, and has not changed its index.
            Ok(Err(raft_engine::Error::Io(error))) if is_full(&error) => return Ok(false),
            Ok(Err(error)) => {
                self.broken.set();
                error.to_string()
            }
            Err(panic) => self.fail(panic),
        };
        Err(LogError::Io(error))
    }

    /// Removes files without referenced entries.
    fn purge_files(&self) -> raft_engine::Result<Vec<u64>> {
        let _purge = self.gate.purge.lock();
        self.gate.purging.store(true, Ordering::SeqCst);
        // Waits for unsynced writes that started before the flag was set.
        drop(self.gate.writing.write());
        let purged = self
            .sync_earlier_writes()
            .and_then(|()| self.cache.run(|| self.engine().purge_expired_files()));
        self.gate.purging.store(false, Ordering::SeqCst);
        purged
    }

    fn sync_earlier_writes(&self) -> raft_engine::Result<()> {
        if !self.gate.unsynced.swap(false, Ordering::SeqCst) {
            return Ok(());
        }
        let synced = self.engine().write(&mut barrier(), true).map(|_| ());
        synced.inspect_err(|_| self.gate.unsynced.store(true, Ordering::SeqCst))
    }

    /// Handles a panic of raft-engine: the state of the files is unknown.
    fn fail(&self, reason: String) -> String {
        self.broken.set();
        (self.fatal)(&format!("the raft log failed: {reason}"));
        reason
    }

    /// raft-engine looks entries up and then reads them without a lock. If a purge moves them in between, it reports the
    /// old file as corrupt, so a failed read is repeated.
    fn read_entries(
        &self,
        replica_id: ReplicaId,
        indexes: std::ops::Range<u64>,
        bytes_max: usize,
        entries: &mut Vec<Entry>,
    ) -> raft_engine::Result<usize> {
        let mut read = || {
            entries.clear();
            self.engine().fetch_entries_to::<RaftEntry>(
                replica_id.0,
                indexes.start,
                indexes.end,
                Some(bytes_max),
                entries,
            )
        };
        for _ in 0..READ_RETRIES_MAX {
            match read() {
                Err(raft_engine::Error::Corruption(_)) => {}
                read => return read,
            }
        }
        read()
    }

    fn count_checksum_error(&self, error: &raft_engine::Error) {
        if matches!(error, raft_engine::Error::Corruption(detail) if detail.contains("Checksum")) {
            self.checksum_errors.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn usable_bounds(&self, replica_id: ReplicaId) -> Result<Option<LogBounds>, LogError> {
        match self.bounds.lock().get(&replica_id) {
            Some(LogBounds { damaged: Some(detail), .. }) => {
                Err(LogError::Damaged { replica_id, detail: detail.clone() })
            }
            bounds => Ok(bounds.cloned()),
        }
    }
}

impl<F: FileSystem> RaftLog for EngineLog<F> {
    fn write(&self, batch: LogWrite, sync: bool) -> Result<(), LogError> {
        if self.broken.is_set() {
            return Err(LogError::Io("an earlier write failed".to_owned()));
        }
        if batch.is_empty() && !sync {
            return Ok(());
        }
        let timer = sync.then(|| metrics::WRITE_SECONDS.start_timer());
        let changed = self.write_with_retry(&batch.changes, sync)?;
        let mut bounds = self.bounds.lock();
        for (replica_id, after) in changed {
            match after {
                Some(after) => bounds.insert(replica_id, after),
                None => bounds.remove(&replica_id),
            };
        }
        if let Some(timer) = timer {
            let elapsed = Duration::from_secs_f64(timer.stop_and_record());
            let mut sync_time = self.sync_time.lock();
            *sync_time = (sync_time.0 + elapsed, sync_time.1.saturating_add(1));
        }
        Ok(())
    }

    fn load(&self, replica_id: ReplicaId) -> Result<Option<LogState>, LogError> {
        let Some(bounds) = self.usable_bounds(replica_id)? else { return Ok(None) };
        let hard_state = self
            .engine()
            .get(replica_id.0, HARD_STATE_KEY)
            .map_or_else(|| Ok(HardState::default()), |record| decode_hard_state(&record))
            .map_err(|detail| LogError::Damaged { replica_id, detail })?;
        Ok(Some(LogState { hard_state, truncated: bounds.truncated, last_index: bounds.last }))
    }

    fn entries(
        &self,
        replica_id: ReplicaId,
        low: u64,
        high: u64,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, LogError> {
        let damaged = |detail| LogError::Damaged { replica_id, detail };
        let bounds = self.usable_bounds(replica_id)?.unwrap_or_default();
        if low <= bounds.truncated.index {
            return Err(LogError::Truncated { replica_id, index: low });
        }
        if high > bounds.last + 1 {
            return Err(damaged(format!("entry {} is missing", high - 1)));
        }
        let bytes_max = usize::try_from(bytes_max.min(READ_BYTES_MAX)).unwrap_or(usize::MAX);
        let mut entries = Vec::new();
        if low >= high {
            return Ok(entries);
        }
        let read = panics::catch(|| {
            self.cache.run(|| self.read_entries(replica_id, low..high, bytes_max, &mut entries))
        });
        match read {
            Ok(Ok(_)) if !entries.is_empty() => Ok(entries),
            Ok(Ok(_)) => Err(damaged(format!("entry {low} is missing"))),
            // Another thread has truncated the log since the bounds were read.
            Ok(Err(raft_engine::Error::EntryCompacted)) => {
                Err(LogError::Truncated { replica_id, index: low })
            }
            Ok(Err(raft_engine::Error::Io(error))) => Err(LogError::Io(error.to_string())),
            Ok(Err(error)) => {
                self.count_checksum_error(&error);
                Err(damaged(format!("entries from {low} on: {error}")))
            }
            Err(panic) => Err(damaged(panic)),
        }
    }

    fn replicas(&self) -> Vec<ReplicaId> {
        self.bounds.lock().keys().copied().collect()
    }

    fn purge(&self) -> Result<Vec<ReplicaId>, LogError> {
        let purged = panics::catch(|| self.purge_files());
        metrics::SIZE_BYTES.set(i64::try_from(self.size_bytes()).unwrap_or(i64::MAX));
        match purged {
            Ok(Ok(groups)) => Ok(groups.into_iter().map(ReplicaId).collect()),
            // The old files remain until there is space to rewrite their live entries.
            Ok(Err(raft_engine::Error::Io(error))) if is_full(&error) => Ok(Vec::new()),
            Ok(Err(raft_engine::Error::Io(error))) => {
                self.broken.set();
                Err(LogError::Io(error.to_string()))
            }
            // An old entry cannot be read, so it cannot be rewritten. It is not needed any more once its replica
            // truncates its log. The error does not name the replica, so all of them are returned.
            Ok(Err(error)) => {
                metrics::PURGE_FAILURES.inc();
                self.count_checksum_error(&error);
                tracing::error!(%error, "cannot read old entries of the raft log");
                Ok(self.replicas())
            }
            Err(panic) => Err(LogError::Io(self.fail(panic))),
        }
    }

    fn size_bytes(&self) -> u64 {
        self.engine().get_used_size() as u64
    }

    fn checksum_errors(&self) -> u64 {
        self.checksum_errors.load(Ordering::Relaxed)
    }

    fn reserve_space(&self, bytes: u64) {
        if let Err(error) = self.spare.grow_to(bytes) {
            tracing::debug!(%error, "cannot reserve disk space for the raft log");
        }
    }

    fn is_waiting_for_space(&self) -> bool {
        Arc::strong_count(&self.waiting) > 1
    }

    fn take_mean_sync_time(&self) -> Option<Duration> {
        let (time, count) = std::mem::take(&mut *self.sync_time.lock());
        (count > 0).then(|| time / count)
    }
}

impl<F: FileSystem> Drop for EngineLog<F> {
    fn drop(&mut self) {
        // Closing syncs the active files, and raft-engine panics if that fails.
        let engine = self.engine.take();
        if let Err(reason) = panics::catch(|| drop(engine)) {
            tracing::error!(reason, "cannot close the raft log");
        }
    }
}

/// A batch without effect. raft-engine does not sync an empty one, so this one truncates a log that does not exist.
fn barrier() -> LogBatch {
    let mut batch = LogBatch::with_capacity(1);
    batch.add_command(NO_GROUP, Command::Compact { index: 0 });
    batch
}

fn config(dir: &str, settings: &RaftLogSettings) -> Config {
    Config {
        dir: dir.to_owned(),
        // A crash usually tears the tail of the log.
        recovery_mode: RecoveryMode::TolerateTailCorruption,
        recovery_threads: RECOVERY_THREADS,
        // Compression costs more CPU time than the saved disk space is worth.
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize(settings.file_bytes.0),
        purge_threshold: ReadableSize(settings.purge_threshold.0),
        prefill_for_recycle: settings.prefill,
        ..Config::default()
    }
}
