//! Ingests a large batch of new keys as table files.
//!
//! An ordinary write passes the write-ahead log, a flush, and a compaction for each level. A *run* is all that a batch
//! puts into one family, if that is megabytes and the engine has no key between the first and the last. Its file overlaps
//! nothing, so RocksDB puts it at the bottom at once.
//!
//! RocksDB cannot ingest a file and write the rest of the batch, with the applied index, in one step. This order makes
//! the two atomic:
//!
//! ```text
//! build the files ── sync the undo record ── ingest ── write the rest, and delete the undo record
//!                                          └─ readers get a snapshot from before the ingestion ─┘
//! ```
//!
//! Invariants:
//! * All earlier writes are durable before a file is.
//! * An ingested file replaces no key, so deleting its span undoes it. A start does that if it finds an [`undo`] record,
//!   and the Raft log then repeats the batch.
//! * No snapshot shows a run without the rest of its batch ([`visibility`]).
//!
//! A run of the data family needs no undo record, because no read finds a long value without its write record. If the
//! loss of a majority also loses the Raft entry, such values stay unreachable and take space.

mod small_files;
#[cfg(test)]
mod tests;
mod undo;
mod visibility;

pub(super) use small_files::SmallFiles;
pub(super) use visibility::Visibility;

use super::RocksEngine;
use super::bulk::RocksBulkLoader;
use super::open::from_io;
use crate::{
    BatchOp, BulkLoader as _, Durability, Engine as _, EngineError, Family, RUN_BYTES_MIN, Result,
    WriteBatch,
};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// An ingestion takes six syncs in a row. With slower ones, its thread would count as stalled.
pub(super) const SYNC_TIME_MAX: Duration = Duration::from_millis(250);
/// Each file of a family makes opening and ingesting slower.
const FILES_MAX: u64 = 32_768;
/// A file that overlaps deleted keys may land in level 0, where RocksDB slows all writes at 20 files.
const LEVEL0_FILES_MAX: u64 = 14;
/// The number of levels in RocksDB's default options.
const LEVELS: i32 = 7;
/// The folder, in that of the engine, in which the files are built.
const FOLDER: &str = "runs";

/// All changes of one family in a batch: puts, in the order of their keys.
struct Run<'a> {
    family: Family,
    entries: Vec<(&'a [u8], &'a [u8])>,
    start: &'a [u8],
    end: Vec<u8>,
}

impl<'a> Run<'a> {
    /// `None` if the changes delete keys of the family, or put too little.
    fn of(sorted_changes: &[BatchOp<'a>], family: Family) -> Option<Self> {
        let entry = |change: &BatchOp<'a>| match *change {
            BatchOp::Put { key, value, .. } => Some((key, value)),
            BatchOp::Delete { .. } | BatchOp::DeleteSpan { .. } => None,
        };
        let changes = sorted_changes.iter().filter(|change| change.family() == family);
        let entries: Vec<_> = changes.map(entry).collect::<Option<_>>()?;
        let bytes: usize = entries.iter().map(|(key, value)| key.len() + value.len()).sum();
        let (start, end) = (entries.first()?.0, [entries.last()?.0, &[0]].concat());
        // The deletion of a span in another family divides the changes into parts that are sorted separately.
        let is_run = bytes >= RUN_BYTES_MIN && entries.is_sorted_by(|a, b| a.0 < b.0);
        is_run.then_some(Self { family, entries, start, end })
    }
}

impl RocksEngine {
    /// Removes the files and the keys of an ingestion that a crash has interrupted.
    pub(super) fn undo_interrupted_run(&self) -> Result<()> {
        let folder = self.path.join(FOLDER);
        if let Err(error) = std::fs::remove_dir_all(&folder)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return Err(from_io(&folder, &error));
        }
        let Some(record) = self.get(Family::Meta, undo::KEY)? else { return Ok(()) };
        self.write_once(&undo::revert(&record)?, Durability::Synced)
    }

    /// Writes and syncs a batch that has runs. False if it has none, or if the disk has no space for their files.
    pub(super) fn write_as_runs(&self, batch: &WriteBatch) -> Result<bool> {
        let runs = self.find_runs(batch)?;
        if runs.is_empty() {
            return Ok(false);
        }
        let number = self.run_folders.fetch_add(1, Ordering::Relaxed);
        let folder = self.path.join(FOLDER).join(number.to_string());
        let written = match self.build_files(&runs, &folder) {
            Ok(files) => self.ingest_with_rest(batch, &runs, &files).map(|()| true),
            Err(EngineError::Full { .. }) => Ok(false),
            Err(error) => Err(error),
        };
        // What cannot be removed now is removed at the next start.
        let _ = std::fs::remove_dir_all(&folder);
        for run in &runs {
            self.merge_small_files(run.family);
        }
        written
    }

    fn find_runs<'a>(&self, batch: &'a WriteBatch) -> Result<Vec<Run<'a>>> {
        let mut runs = Vec::new();
        if batch.byte_size() < RUN_BYTES_MIN || self.is_low_on_space() {
            return Ok(runs);
        }
        let changes = batch.sorted_changes();
        let families = [Family::Data].into_iter().chain(batch.owns_span().then_some(Family::Write));
        for run in families.filter_map(|family| Run::of(&changes, family)) {
            if !self.accepts_file(run.family) {
                continue;
            }
            match self.is_empty(run.family, run.start, &run.end) {
                Ok(true) => runs.push(run),
                // The damage is recorded for its repair. An ordinary write reads no file.
                Ok(false) | Err(EngineError::Corruption { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(runs)
    }

    fn accepts_file(&self, family: Family) -> bool {
        self.database.may_compact(family)
            && !self.has_slow_syncs.load(Ordering::Relaxed)
            && self.file_count(family, 0..1) < LEVEL0_FILES_MAX
            && self.file_count(family, 0..LEVELS) < FILES_MAX
    }

    fn file_count(&self, family: Family, levels: std::ops::Range<i32>) -> u64 {
        let files = |level| self.property(family, &format!("rocksdb.num-files-at-level{level}"));
        levels.map(files).sum()
    }

    fn build_files(&self, runs: &[Run<'_>], folder: &Path) -> Result<RocksBulkLoader> {
        std::fs::create_dir_all(folder).map_err(|error| from_io(folder, &error))?;
        let mut files =
            RocksBulkLoader::for_runs(Arc::clone(&self.database), self.tuning.clone(), folder);
        for run in runs {
            run.entries.iter().try_for_each(|(key, value)| files.add(run.family, key, value))?;
        }
        files.finish_files()?;
        Ok(files)
    }

    fn ingest_with_rest(
        &self,
        batch: &WriteBatch,
        runs: &[Run<'_>],
        files: &RocksBulkLoader,
    ) -> Result<()> {
        let turn = self.database.visibility().take_turn();
        self.sync_undo_record(runs)?;
        self.database.versions().track(batch, || {
            turn.hide(self, || {
                let rest = self.ingest(batch, runs, files)?;
                self.retry_while_disk_full(|| self.write_once(&rest, Durability::Buffered))
            })
        })?;
        // A recovery reaches the sequence number of an ingested file even without the log. `SyncedSequence` notices a
        // damaged log only if it has a higher number.
        self.sync_wal()
    }

    /// Also makes all earlier writes durable.
    fn sync_undo_record(&self, runs: &[Run<'_>]) -> Result<()> {
        if let Some(run) = runs.iter().find(|run| run.family == Family::Write) {
            self.write(&undo::record(run.start, &run.end), Durability::Buffered)?;
        }
        self.sync_wal()
    }

    /// Returns what remains to be written, which includes the runs that a full disk or a damaged file has kept out.
    fn ingest(
        &self,
        batch: &WriteBatch,
        runs: &[Run<'_>],
        files: &RocksBulkLoader,
    ) -> Result<WriteBatch> {
        let mut ingested = Vec::new();
        for run in runs {
            match files.ingest_family(run.family) {
                Ok(()) => ingested.push(run.family),
                Err(EngineError::Full { .. } | EngineError::Corruption { .. }) => break,
                Err(error) => return Err(error),
            }
        }
        let mut rest = batch.without(&ingested);
        let bytes = batch.byte_size() - rest.byte_size();
        self.ingested_run_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        rest.delete(Family::Meta, undo::KEY);
        Ok(rest)
    }
}
