//! openraft's storage for the state machine and its snapshots.
//!
//! Invariants: when `apply` returns, its changes are on disk, together with their log id. Readers see only applied
//! entries. A received snapshot is on disk before openraft receives it, and an install that a crash interrupted is
//! completed before openraft starts again, because openraft may truncate the log first. A log entry that this program
//! cannot apply stops the member: openraft ends after an error here, and a member that does not apply can neither lead
//! nor serve. All entries before it are on disk, and the next start continues with it.
//!
//! Extensions of the oracle's window are the exception: they are all that an idle cluster logs, and are stored with a later
//! entry, or before a snapshot. The log has them meanwhile, and a leader applies its whole log before it reads the window.

use super::error::StartError;
use super::store::{
    self, APPLIED, Batch, PURGED, STAGED_DATA, STAGED_META, Store, StoreError, Table,
};
use super::types::{
    Entry, LogId, Snapshot, SnapshotMeta, StorageError, StoredMembership, TypeConfig,
};
use crate::state::{Command, CommandBody, MetaEntry, MetaEvent, Response, SnapshotError, State};
use openraft::storage::RaftStateMachine;
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageIOError};
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use rangedb_host::blocking;
use rangedb_types::{SupportedLevels, planted};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// About a minute of extensions of the window, which a restarted member applies again.
const UNSTORED_BATCHES_MAX: usize = 128;

#[derive(Clone, Default)]
struct Applied {
    state: State,
    last_applied: Option<LogId>,
    membership: StoredMembership,
}

/// What was applied since the state was last stored.
#[derive(Default)]
struct Unstored {
    /// The last change of each key.
    rows: BTreeMap<String, MetaEvent>,
    batches: usize,
}

/// The row that says up to which entry the state is stored.
#[derive(Serialize, Deserialize)]
struct AppliedRow {
    last_applied: Option<LogId>,
    membership: StoredMembership,
    revision: u64,
}

/// The applied state, for readers.
#[derive(Clone)]
pub(super) struct SharedState {
    applied: Arc<RwLock<Applied>>,
    revision: Arc<watch::Sender<u64>>,
    /// A copy of [`State::guarded_job_ids`], so that timestamps never wait for `applied`. It is never behind it.
    pub(super) guarded_job_ids: Arc<Mutex<Vec<u64>>>,
    /// A copy of [`State::lease_reads`], for the same reason.
    pub(super) lease_reads: Arc<AtomicBool>,
    halt_reason: Arc<OnceLock<String>>,
    unstored: Arc<Mutex<Unstored>>,
}

impl SharedState {
    /// Why this member applies no further entries: the next one is unsupported, or would break an invariant.
    pub(super) fn halt_reason(&self) -> Option<&String> {
        self.halt_reason.get()
    }

    pub(super) fn read<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        read(&self.state())
    }

    pub(super) fn state(&self) -> MappedRwLockReadGuard<'_, State> {
        RwLockReadGuard::map(self.applied.read(), |applied| &applied.state)
    }

    /// Keeps the state machine from applying, but not readers from reading, while `wait` runs.
    #[cfg(test)]
    pub(super) fn block_apply(&self, wait: impl FnOnce()) {
        let _guard = self.applied.upgradable_read();
        wait();
    }

    /// The revision of the applied state, as it grows.
    pub(super) fn revisions(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }
}

#[derive(Clone)]
struct CurrentSnapshot {
    meta: SnapshotMeta,
    data: Arc<Vec<u8>>,
}

impl CurrentSnapshot {
    fn snapshot(&self) -> Snapshot {
        let snapshot = Box::new(Cursor::new(self.data.as_ref().clone()));
        Snapshot { meta: self.meta.clone(), snapshot }
    }
}

pub(super) struct StateMachine {
    store: Store,
    supported: SupportedLevels,
    shared: SharedState,
    /// The last snapshot that was built or received. Kept in memory only, because the state machine itself is durable.
    current: Arc<Mutex<Option<CurrentSnapshot>>>,
    snapshots: Arc<AtomicU64>,
}

impl StateMachine {
    /// Completes an interrupted install, then reads the state. Blocks on the disk.
    pub(super) fn open(store: Store, supported: SupportedLevels) -> Result<Self, StartError> {
        finish_staged(&store, supported)?;
        reconcile_log(&store)?;
        let applied = load(&store)?;
        let (revision, _) = watch::channel(applied.state.revision());
        let shared = SharedState {
            guarded_job_ids: Arc::new(Mutex::new(applied.state.guarded_job_ids())),
            lease_reads: Arc::new(applied.state.lease_reads().into()),
            applied: Arc::new(RwLock::new(applied)),
            revision: Arc::new(revision),
            halt_reason: Arc::default(),
            unstored: Arc::default(),
        };
        let (current, snapshots) = (Arc::default(), Arc::default());
        Ok(Self { store, supported, shared, current, snapshots })
    }

    pub(super) fn shared(&self) -> SharedState {
        self.shared.clone()
    }
}

fn load(store: &Store) -> Result<Applied, StartError> {
    let Some(row) = store.get::<AppliedRow>(APPLIED)? else { return Ok(Applied::default()) };
    let mut entries = Vec::new();
    store.scan(Table::Metadata, b"", |key, value| {
        entries.push(metadata_row(key, value)?);
        Ok(true)
    })?;
    let state = State::restore(row.revision, entries).map_err(SnapshotError::from)?;
    Ok(Applied { state, last_applied: row.last_applied, membership: row.membership })
}

/// The state after the whole log, including entries that are not known to be committed, and the id of the last entry.
/// Blocks on the disk.
pub(super) fn replay_log(
    store: &Store,
    supported: SupportedLevels,
) -> Result<(State, Option<LogId>), StartError> {
    let mut applied = StateMachine::open(store.clone(), supported)?.shared.applied.read().clone();
    let next = applied.last_applied.map_or(0, |last| last.index + 1);
    store.scan(Table::Log, &next.to_be_bytes(), |_, value| {
        let entry: Entry = store::parse("log", value)?;
        applied.execute(entry, supported, &mut Vec::new())?;
        Ok(true)
    })?;
    Ok((applied.state, applied.last_applied))
}

fn metadata_row(key: &[u8], value: &[u8]) -> Result<MetaEntry, StoreError> {
    let corrupt = |why: &str| StoreError::Corrupt {
        row: String::from_utf8_lossy(key).into_owned(),
        why: why.to_owned(),
    };
    let (revision, value) = value.split_first_chunk::<8>().ok_or_else(|| corrupt("too short"))?;
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).map_err(|_| corrupt("not UTF-8"));
    Ok(MetaEntry { key: text(key)?, value: text(value)?, revision: u64::from_be_bytes(*revision) })
}

/// Writes a received snapshot to disk, so that it survives a crash until it is installed. Refuses a damaged one:
/// openraft's chunks may leave a gap.
pub(super) fn stage(
    store: &Store,
    supported: SupportedLevels,
    meta: &SnapshotMeta,
    data: &[u8],
) -> Result<(), StartError> {
    State::from_snapshot(data, supported)?;
    let mut batch = Batch::default();
    batch.put(STAGED_META, meta);
    batch.put_raw(STAGED_DATA, data);
    Ok(store.write(batch)?)
}

/// Removes a staged snapshot that openraft did not install.
pub(super) fn unstage(store: &Store) -> Result<(), StoreError> {
    if store.get_raw(STAGED_META)?.is_none() {
        return Ok(());
    }
    let mut batch = Batch::default();
    batch.delete(STAGED_META);
    batch.delete(STAGED_DATA);
    store.write(batch)
}

/// Installs a staged snapshot that was not installed before a restart. Its contents are committed, so this is correct
/// even if its sender no longer leads.
fn finish_staged(store: &Store, supported: SupportedLevels) -> Result<(), StartError> {
    let Some(meta) = store.get::<SnapshotMeta>(STAGED_META)? else { return Ok(()) };
    let applied = store.get::<AppliedRow>(APPLIED)?.and_then(|row| row.last_applied);
    let Some(last) = meta.last_log_id.filter(|last| Some(*last) > applied) else {
        return Ok(unstage(store)?);
    };
    let data = store.get_raw(STAGED_DATA)?.unwrap_or_default();
    let state = State::from_snapshot(&data, supported)?;
    tracing::info!(%last, "completing the install of a snapshot that a restart interrupted");
    Ok(store.write(install_batch(&meta, &state))?)
}

/// Removes a log that does not hold the last applied entry although it should. Such a log ends before an installed
/// snapshot, or differs from the committed entries, and openraft had no time to truncate it.
fn reconcile_log(store: &Store) -> Result<(), StoreError> {
    let Some(applied) = store.get::<AppliedRow>(APPLIED)?.and_then(|row| row.last_applied) else {
        return Ok(());
    };
    let purged: Option<LogId> = store.get(PURGED)?;
    if let Some(purged) = purged.filter(|purged| purged.index >= applied.index) {
        return if purged.index == applied.index {
            Ok(())
        } else {
            Err(StoreError::Hole { last: applied.index, next: purged.index + 1 })
        };
    }
    if store::has_entry(store, &applied)? {
        return Ok(());
    }
    let mut batch = Batch::default();
    batch.delete_entries(0, u64::MAX);
    batch.put(PURGED, &applied);
    store.write(batch)
}

fn install_batch(meta: &SnapshotMeta, state: &State) -> Batch {
    let mut batch = Batch::default();
    batch.clear_metadata();
    for entry in state.meta_list("", "") {
        batch.put_metadata(&entry.key, &entry.value, entry.revision);
    }
    batch.put(
        APPLIED,
        &AppliedRow {
            last_applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            revision: state.revision(),
        },
    );
    batch.delete(STAGED_META);
    batch.delete(STAGED_DATA);
    batch
}

impl Applied {
    /// An entry that cannot be applied changes nothing.
    fn execute(
        &mut self,
        entry: Entry,
        supported: SupportedLevels,
        events: &mut Vec<MetaEvent>,
    ) -> Result<Response, StoreError> {
        let index = entry.log_id.index;
        let response = match entry.payload {
            EntryPayload::Blank => Response::Nothing,
            EntryPayload::Normal(logged) => {
                let command = logged
                    .supported_command(supported)
                    .map_err(|why| StoreError::UnsupportedCommand { index, why })?;
                let applied = self.state.apply_checked(logged.level, command);
                let (response, changed) =
                    applied.map_err(|why| StoreError::BrokenInvariant { index, why })?;
                events.extend(changed);
                response
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                Response::Nothing
            }
        };
        self.last_applied = Some(entry.log_id);
        Ok(response)
    }
}

/// Applies and stores the entries, up to the first one that cannot be applied.
fn apply(
    store: &Store,
    shared: &SharedState,
    supported: SupportedLevels,
    entries: Vec<Entry>,
) -> Result<Vec<Response>, StoreError> {
    let may_wait = entries.iter().all(extends_window);
    let mut events = Vec::new();
    let (responses, revision, has_applied) = {
        let mut applied = shared.applied.write();
        let before = applied.last_applied;
        let execute = |entry| applied.execute(entry, supported, &mut events);
        let responses: Result<Vec<_>, _> = entries.into_iter().map(execute).collect();
        *shared.guarded_job_ids.lock() = applied.state.guarded_job_ids();
        shared.lease_reads.store(applied.state.lease_reads(), Ordering::Relaxed);
        (responses, applied.state.revision(), applied.last_applied != before)
    };
    let has_changed = !events.is_empty();
    let batches = {
        let mut unstored = shared.unstored.lock();
        unstored.rows.extend(events.into_iter().map(|event| (event.key.clone(), event)));
        unstored.batches += usize::from(has_applied);
        unstored.batches
    };
    // The entries are committed, so readers may see them before this write. If it fails, the member stops.
    if !may_wait || responses.is_err() || batches >= UNSTORED_BATCHES_MAX {
        store_applied(store, shared)?;
    }
    if has_changed {
        shared.revision.send_replace(revision);
    }
    responses.inspect_err(|error| {
        shared.halt_reason.get_or_init(|| error.to_string());
    })
}

const fn extends_window(entry: &Entry) -> bool {
    let EntryPayload::Normal(logged) = &entry.payload else { return false };
    matches!(
        &logged.command,
        CommandBody::Known(Command::ExtendTimestamps { .. } | Command::ReserveTimestamps { .. })
    )
}

/// Brings the state on disk up to the applied one.
fn store_applied(store: &Store, shared: &SharedState) -> Result<(), StoreError> {
    let unstored = std::mem::take(&mut *shared.unstored.lock());
    if unstored.batches == 0 {
        return Ok(());
    }
    let mut batch = Batch::default();
    for event in unstored.rows.values() {
        match &event.value {
            Some(value) => batch.put_metadata(&event.key, value, event.revision),
            None => batch.delete_metadata(&event.key),
        }
    }
    let row = {
        let applied = shared.applied.read();
        AppliedRow {
            last_applied: applied.last_applied,
            membership: applied.membership.clone(),
            revision: applied.state.revision(),
        }
    };
    batch.put(APPLIED, &row);
    // The rows stay after a failure, so that no later `applied` row is stored without them.
    store.write(batch).inspect_err(|_| *shared.unstored.lock() = unstored)
}

pub(super) struct SnapshotBuilder {
    /// Why `applied` could not be stored.
    failure: Option<StoreError>,
    applied: Applied,
    current: Arc<Mutex<Option<CurrentSnapshot>>>,
    snapshots: Arc<AtomicU64>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        if let Some(error) = self.failure.take() {
            return Err(error.into());
        }
        let applied = self.applied.clone();
        let data = blocking(move || applied.state.to_snapshot())
            .catch_panic()
            .await
            .map_err(|error| StorageIOError::read_state_machine(AnyError::new(&error)))?;
        let number = self.snapshots.fetch_add(1, Ordering::Relaxed);
        let last = self.applied.last_applied.map(|last| last.to_string()).unwrap_or_default();
        let meta = SnapshotMeta {
            last_log_id: self.applied.last_applied,
            last_membership: self.applied.membership.clone(),
            snapshot_id: format!("{last}/{number}"),
        };
        let current = CurrentSnapshot { meta, data: Arc::new(data) };
        super::metrics::SNAPSHOTS.with_label_values(&["built"]).inc();
        let mut newest = self.current.lock();
        let older = newest
            .as_ref()
            .is_none_or(|newest| newest.meta.last_log_id <= current.meta.last_log_id);
        if older {
            *newest = Some(current.clone());
        }
        Ok(current.snapshot())
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let applied = self.shared.applied.read();
        Ok((applied.last_applied, applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Response>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let (shared, supported) = (self.shared.clone(), self.supported);
        Ok(self.store.blocking(move |store| apply(store, &shared, supported, entries)).await?)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        // openraft cuts the log up to a snapshot.
        let (shared, mut failure) = (self.shared.clone(), None);
        if !planted!("placement-cuts-unstored-entries") {
            failure = self.store.blocking(move |store| store_applied(store, &shared)).await.err();
        }
        SnapshotBuilder {
            failure,
            applied: self.shared.applied.read().clone(),
            current: Arc::clone(&self.current),
            snapshots: Arc::clone(&self.snapshots),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let data = Arc::new(snapshot.into_inner());
        let current = CurrentSnapshot { meta: meta.clone(), data: Arc::clone(&data) };
        let meta = meta.clone();
        let state = State::from_snapshot(&data, self.supported).map_err(|error| {
            StorageIOError::read_snapshot(Some(meta.signature()), AnyError::new(&error))
        })?;
        let shared = self.shared.clone();
        let installed = self.store.blocking(move |store| {
            store.write(install_batch(&meta, &state))?;
            *shared.unstored.lock() = Unstored::default();
            let revision = state.revision();
            *shared.guarded_job_ids.lock() = state.guarded_job_ids();
            shared.lease_reads.store(state.lease_reads(), Ordering::Relaxed);
            *shared.applied.write() =
                Applied { state, last_applied: meta.last_log_id, membership: meta.last_membership };
            shared.revision.send_replace(revision);
            Ok(())
        });
        installed.await?;
        super::metrics::SNAPSHOTS.with_label_values(&["installed"]).inc();
        *self.current.lock() = Some(current);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        Ok(self.current.lock().as_ref().map(CurrentSnapshot::snapshot))
    }
}
