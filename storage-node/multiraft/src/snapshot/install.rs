//! Installs staged snapshots, and finishes interrupted installations after a crash: see docs/internals/ranges.md.

use super::{Result, SnapshotError, chunk, stage};
use rangedb_engine::{Durability, Engine, Family, WriteBatch};
use rangedb_mvcc::key::split_version;
use rangedb_mvcc::replicated_spans;
use rangedb_mvcc::state::{
    AppliedState, DamageMark, GcState, PendingInstall, RangeRecord, RangeState, ReplicaTombstone,
};
use rangedb_mvcc::{Remainder, expiry};
use rangedb_raft_log::LogPosition;
use rangedb_service::advice::REPLACE_NODE;
use rangedb_types::{RangeDescriptor, RangeId, Timestamp, planted};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The subfolder of the staged folder in which files for the engine are built.
const LOAD: &str = "load";
/// The pause before an installation is retried after the disk was full.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(1);

/// The size of the batches in which the index of expiring keys is written.
const INDEX_BATCH_BYTES: usize = 1 << 20;

/// The completed steps of an installation. Tests simulate a crash after each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    RecordWritten,
    Cleared,
    Loaded,
    StateWritten,
}

/// Installs the snapshot in `staged` and returns its data bytes. `check` is called after every step and may abort the
/// installation. For `remainder_closed`, see [`StagedSnapshot`](super::StagedSnapshot).
///
/// After a failure, the next start finishes the installation if the pending-install record was written.
pub(super) fn install(
    engine: &dyn Engine,
    staged: &Path,
    pending: &PendingInstall,
    remainder_closed: Option<Timestamp>,
    check: &mut dyn FnMut(Step) -> Result<()>,
) -> Result<u64> {
    let range_id = pending.descriptor.range_id;
    let mut batch = WriteBatch::new();
    pending.put(&mut batch, range_id);
    if let Some(closed) = remainder_closed {
        set_aside(engine, &mut batch, &pending.descriptor, closed);
    }
    engine.write(&batch, Durability::Synced)?;
    check(Step::RecordWritten)?;
    complete(engine, staged, pending, check)
}

/// Makes a remainder of the old keys that the snapshot does not have. The old state goes with them, so that [`clear`]
/// deletes only the snapshot's span, also after a crash.
fn set_aside(
    engine: &dyn Engine,
    batch: &mut WriteBatch,
    range: &RangeDescriptor,
    closed: Timestamp,
) {
    let (range_id, replaced) = (range.range_id, std::slice::from_ref(&range.span));
    match Remainder::set_aside(&*engine.snapshot(), batch, range_id, replaced, closed) {
        Ok(kept) if kept.is_empty() => {}
        Ok(_) => {
            RangeState::remove(batch, range_id);
            AppliedState::remove(batch, range_id);
            tracing::info!(%range_id, "keeping the keys beyond a snapshot as a remainder");
        }
        Err(error) => {
            tracing::warn!(%range_id, %error, "an outdated replica cannot be read and leaves no remainder");
        }
    }
}

/// Runs the steps that follow the pending-install record: clears the old data, loads the new data, and writes the
/// range's state. They can be repeated after a crash.
fn complete(
    engine: &dyn Engine,
    staged: &Path,
    pending: &PendingInstall,
    check: &mut dyn FnMut(Step) -> Result<()>,
) -> Result<u64> {
    clear(engine, &pending.descriptor)?;
    check(Step::Cleared)?;
    let Loaded { max_version, data_bytes } = loop {
        match load(engine, staged, &pending.descriptor) {
            // The old data is already deleted, so the installation must be completed.
            Err(error) if error.is_disk_full() => rangedb_host::thread::sleep(FULL_DISK_PAUSE),
            loaded => break loaded?,
        }
    };
    check(Step::Loaded)?;
    write_state(engine, pending, max_version)?;
    check(Step::StateWritten)?;
    Ok(data_bytes)
}

/// Deletes the replica's old state and data in one batch: state without data must never be visible.
fn clear(engine: &dyn Engine, range: &RangeDescriptor) -> Result<()> {
    let (snapshot, mut batch) = (engine.snapshot(), WriteBatch::new());
    let old = RangeState::load(&*snapshot, range.range_id)?;
    for remainder in Remainder::overlapping(&*snapshot, &range.span)? {
        remainder.discard_part(&*snapshot, &mut batch, &range.span);
    }
    // Unless the old state has become a remainder, its span is cleared too, because the bounds may have changed. The
    // store has checked that no other range overlaps either span.
    for descriptor in old.iter().map(|state| &state.descriptor).chain([range]) {
        // Data that cannot be read is cleared too.
        if chunk::is_empty(engine, descriptor).unwrap_or(false) {
            continue;
        }
        for span in replicated_spans(descriptor) {
            batch.delete_span(span.family, &span.lower, &span.upper);
        }
    }
    RangeState::remove(&mut batch, range.range_id);
    AppliedState::remove(&mut batch, range.range_id);
    DamageMark::remove(&mut batch, range.range_id);
    Ok(engine.write(&batch, Durability::Synced)?)
}

/// Results of loading the chunks of a snapshot.
#[derive(Default)]
struct Loaded {
    /// The largest commit timestamp.
    max_version: Timestamp,
    /// Bytes of keys and values, counted as by [`WriteBatch::data_bytes`].
    data_bytes: u64,
}

fn load(engine: &dyn Engine, staged: &Path, range: &RangeDescriptor) -> Result<Loaded> {
    let dir = staged.join(LOAD);
    stage::remove(&dir);
    std::fs::create_dir_all(&dir).map_err(SnapshotError::io(&dir))?;
    let mut loader = engine.bulk_loader(&dir)?;
    let mut loaded = Loaded::default();
    let mut expiring = WriteBatch::new();
    stage::read(staged, range, engine.keyring(), |family, key, value| {
        if matches!(family, Family::Write | Family::RangeTombstone) {
            let (_, version) = split_version(family, key)?;
            loaded.max_version = loaded.max_version.max(version);
        }
        if planted!("snapshot-drops-range-deletes") && family == Family::RangeTombstone {
            return Ok(());
        }
        if family != Family::Meta {
            loaded.data_bytes += (key.len() + value.len()) as u64;
        }
        if family == Family::Write {
            expiry::add_entry(&mut expiring, key, value);
            if expiring.byte_size() > INDEX_BATCH_BYTES {
                engine.write(&expiring, Durability::Buffered)?;
                expiring.clear();
            }
        }
        Ok(loader.add(family, key, value)?)
    })?;
    // A repeated installation writes the same entries of the expiry index again, which is harmless.
    engine.write(&expiring, Durability::Buffered)?;
    loader.ingest()?;
    Ok(loaded)
}

fn write_state(
    engine: &dyn Engine,
    pending: &PendingInstall,
    max_version: Timestamp,
) -> Result<()> {
    let range_id = pending.descriptor.range_id;
    // The newest version may have been a deletion that garbage collection has removed, so the loaded data does not show
    // it. `max_version` must cover it all the same, or a read of the history would not notice the gap.
    let gc = GcState::load(engine.snapshot().as_ref(), range_id)?;
    let max_version = max_version.max(gc.unwrap_or_default().of_span(&pending.descriptor.span));
    let mut batch = WriteBatch::new();
    let descriptor = pending.descriptor.clone();
    RangeState { replica_id: pending.replica_id, descriptor }.put(&mut batch, range_id);
    AppliedState { index: pending.index, term: pending.term, max_version }
        .put(&mut batch, range_id);
    Ok(engine.write(&batch, Durability::Synced)?)
}

/// Removes the pending-install record, after the log was truncated. The write need not be synced: without it, the next
/// start detects that the installation is complete.
pub(super) fn remove_pending_install(engine: &dyn Engine, range_id: RangeId) -> Result<()> {
    let mut batch = WriteBatch::new();
    PendingInstall::remove(&mut batch, range_id);
    Ok(engine.write(&batch, Durability::Buffered)?)
}

/// Why interrupted installations could not be finished at start.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error("the data store cannot be read: {0}")]
    Engine(#[from] SnapshotError),
    #[error("the folder {path} cannot be used: {source}")]
    Folder { path: PathBuf, source: std::io::Error },
    #[error(
        "range {range_id} was being replaced by a snapshot that is damaged ({source}); {REPLACE_NODE}"
    )]
    Damaged { range_id: RangeId, source: SnapshotError },
}

/// Finishes interrupted installations, before any replica is loaded. Returns the ranges whose log may still be the one
/// from before the snapshot, with the position of the snapshot: truncate these logs, then call [`finish_recovery`].
/// `dir` is the folder of staged snapshots.
///
/// After an error, the node must not start.
pub fn recover(
    engine: &dyn Engine,
    dir: &Path,
) -> Result<HashMap<RangeId, LogPosition>, RecoverError> {
    let folder = |source| RecoverError::Folder { path: dir.to_owned(), source };
    std::fs::create_dir_all(dir).map_err(folder)?;
    let records = PendingInstall::load_all(&*engine.snapshot()).map_err(SnapshotError::Mvcc)?;
    let mut installed = HashMap::new();
    for (range_id, pending) in records {
        if let Some(position) = recover_one(engine, dir, range_id, &pending)? {
            installed.insert(range_id, position);
        }
    }
    for entry in std::fs::read_dir(dir).map_err(folder)? {
        stage::remove(&entry.map_err(folder)?.path());
    }
    Ok(installed)
}

fn recover_one(
    engine: &dyn Engine,
    dir: &Path,
    range_id: RangeId,
    pending: &PendingInstall,
) -> Result<Option<LogPosition>, RecoverError> {
    let data = engine.snapshot();
    let state = RangeState::load(data.as_ref(), range_id).map_err(SnapshotError::Mvcc)?;
    let applied = AppliedState::load(data.as_ref(), range_id).map_err(SnapshotError::Mvcc)?;
    let removed = ReplicaTombstone::load(data.as_ref(), range_id).map_err(SnapshotError::Mvcc)?;
    if removed.is_some_and(|removed| removed.replica_id >= pending.replica_id) {
        remove_pending_install(engine, range_id)?;
        return Ok(None);
    }
    let position = LogPosition { index: pending.index, term: pending.term };
    let ours = state.as_ref().is_some_and(|state| state.replica_id == pending.replica_id);
    if ours && applied.is_some_and(|applied| applied.index >= pending.index) {
        return Ok(Some(position));
    }
    let staged = dir.join(&pending.staged);
    tracing::info!(%range_id, index = pending.index, "finishing an interrupted snapshot");
    let Err(source) = stage::read(&staged, &pending.descriptor, engine.keyring(), |_, _, _| Ok(()))
    else {
        let _data_bytes = complete(engine, &staged, pending, &mut |_| Ok(()))?;
        return Ok(Some(position));
    };
    if state.is_none() {
        return Err(RecoverError::Damaged { range_id, source });
    }
    tracing::warn!(%range_id, detail = source.to_string(), "dropping a snapshot that changed nothing yet");
    remove_pending_install(engine, range_id)?;
    Ok(None)
}

/// Removes the pending-install records, after the logs of all recovered ranges were truncated.
///
/// After an error, the node must not start.
pub fn finish_recovery(
    engine: &dyn Engine,
    ranges: impl IntoIterator<Item = RangeId>,
) -> Result<(), RecoverError> {
    Ok(ranges.into_iter().try_for_each(|range_id| remove_pending_install(engine, range_id))?)
}
