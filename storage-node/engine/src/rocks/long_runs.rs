//! Ingests sorted runs of long values as table files, so that they pass neither the write-ahead log nor a memtable.
//!
//! Only the data family is ingested. No read finds a value there without its write record or intent, and those stay in
//! the batch, with the applied index. So a value may exist before its batch, also after a crash; the Raft log then
//! repeats the batch. Invariants: all earlier writes are durable before a file is, so a recovery never has a value without
//! the writes before its batch; an ingested file replaces no key. If the loss of a majority also loses the entry, its
//! values stay unreachable and take space.

use super::RocksEngine;
use super::open::from_io;
use crate::{BatchOp, Engine as _, EngineError, Family, Result, WriteBatch};
use std::path::Path;
use std::sync::atomic::Ordering;

/// A shorter run costs less in a memtable than the syncs of a file of its own.
const RUN_BYTES_MIN: usize = 2 << 20;
/// Ingested files are not merged unless later writes overlap them, and each one makes opening and ingesting slower.
const FILES_MAX: u64 = 4_096;
/// The number of levels in RocksDB's default options.
const LEVELS: usize = 7;
/// The folder, in that of the engine, in which the files are built.
const FOLDER: &str = "runs";

/// A put of the data family: its position in the batch, its key and its value.
type LongValue<'a> = (usize, &'a [u8], &'a [u8]);

/// Removes the files that a crash has left.
pub(super) fn remove_unfinished(path: &Path) -> Result<()> {
    let folder = path.join(FOLDER);
    match std::fs::remove_dir_all(&folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(from_io(&folder, &error)),
        _ => Ok(()),
    }
}

impl RocksEngine {
    /// Ingests the long runs of a batch. Returns its other changes, or `None` if nothing was ingested.
    pub(super) fn ingest_long_runs(&self, batch: &WriteBatch) -> Result<Option<WriteBatch>> {
        if batch.byte_size() < RUN_BYTES_MIN || !self.has_log() {
            return Ok(None);
        }
        let (values, mut ingested) = (long_values(batch), Vec::new());
        for run in values.chunk_by(|a, b| a.1 < b.1) {
            let bytes: usize = run.iter().map(|(_, key, value)| key.len() + value.len()).sum();
            if bytes >= RUN_BYTES_MIN && self.may_ingest(run, &values)? && self.ingest(run)? {
                ingested.extend(run.iter().map(|(at, ..)| *at));
            }
        }
        Ok((!ingested.is_empty()).then(|| without(batch, &ingested)))
    }

    fn may_ingest(&self, run: &[LongValue<'_>], all: &[LongValue<'_>]) -> Result<bool> {
        let (first, last) = (run[0].1, run[run.len() - 1].1);
        let (db, handle) = (self.database.db(), self.database.handle(Family::Data));
        // RocksDB has this property only as text.
        let files = |level: usize| {
            let name = format!("rocksdb.num-files-at-level{level}");
            db.property_value_cf(handle, name.as_str()).ok().flatten()?.parse::<u64>().ok()
        };
        // Another put of the batch in this span could have the same key, and would then be written out of order.
        let is_alone = all.iter().filter(|it| (first..=last).contains(&it.1)).count() == run.len();
        Ok(is_alone
            && self.database.may_compact(Family::Data)
            && (0..LEVELS).filter_map(files).sum::<u64>() < FILES_MAX
            && !self.is_low_on_space()
            && self.is_empty(Family::Data, first, &[last, &[0]].concat())?)
    }

    /// False if the disk is full: the batch then waits for space.
    fn ingest(&self, run: &[LongValue<'_>]) -> Result<bool> {
        let number = self.long_runs.fetch_add(1, Ordering::Relaxed);
        let folder = self.path.join(FOLDER).join(number.to_string());
        let load = || {
            std::fs::create_dir_all(&folder).map_err(|error| from_io(&folder, &error))?;
            let mut loader = self.bulk_loader(&folder)?;
            run.iter().try_for_each(|(_, key, value)| loader.add(Family::Data, key, value))?;
            self.sync_wal()?;
            loader.ingest()
        };
        let loaded = load();
        // What cannot be removed now is removed at the next start.
        let _ = std::fs::remove_dir_all(&folder);
        match loaded {
            Err(EngineError::Full { .. }) => Ok(false),
            loaded => loaded.map(|()| true),
        }
    }
}

/// The puts of the data family. None if the batch also deletes there, because then the order of its changes matters.
fn long_values(batch: &WriteBatch) -> Vec<LongValue<'_>> {
    let mut values = Vec::new();
    for (at, op) in batch.iter().enumerate() {
        match op {
            BatchOp::Put { family: Family::Data, key, value } => values.push((at, key, value)),
            BatchOp::Delete { family: Family::Data, .. }
            | BatchOp::DeleteSpan { family: Family::Data, .. } => return Vec::new(),
            _ => {}
        }
    }
    values
}

/// The batch without the changes at some positions, which ascend.
fn without(batch: &WriteBatch, positions: &[usize]) -> WriteBatch {
    let mut rest = WriteBatch::new();
    for (_, op) in batch.iter().enumerate().filter(|(at, _)| positions.binary_search(at).is_err()) {
        match op {
            BatchOp::Put { family, key, value } => rest.put(family, key, value),
            BatchOp::Delete { family, key } => rest.delete(family, key),
            BatchOp::DeleteSpan { family, start, end } => rest.delete_span(family, start, end),
        }
    }
    rest
}
