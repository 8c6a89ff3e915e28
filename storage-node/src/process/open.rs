//! Opens the data on disk, before any part of the node runs.

use super::{OpenLog, StartError, unsynced};
use crate::health::damage;
use crate::settings::Settings;
use crate::space::disk_monitor;
use crate::space::gc::{CleanSlices, TrackedEngine};
use rangedb_engine::{Engine, EngineError, EngineKind, EngineSettings};
use rangedb_host::{blocking, supplied_store};
use rangedb_index::{IndexedEngine, Indexes};
use rangedb_multiraft::transport::known_addresses::{self, KnownAddresses};
use rangedb_mvcc::MvccError;
use rangedb_raft_log::{CachedLog, EncryptedLog, RaftLog, SyncMarks};
use rangedb_service::DataDir;
use rangedb_service::data_dir::{DataDirError, IDENTITY_FILE, StorageFormat};
use rangedb_service::disk::DiskGuard;
use rangedb_service::encryption::SuppliedKeys;
use rangedb_types::SupportedLevels;
use std::path::Path;
use std::sync::Arc;

/// The kind of the data folder.
pub(super) const KIND: &str = "storage-node";
/// The folders inside the data folder.
pub(super) const ENGINE_DIR: &str = "engine";
pub(super) const LOG_DIR: &str = "raft-log";
pub(super) const SNAPSHOT_DIR: &str = "snapshots";

/// The opened data folder and stores.
pub(super) struct Opened {
    pub data_dir: Arc<DataDir>,
    /// It maintains `indexes` and `clean_slices`.
    pub engine: Arc<dyn Engine>,
    pub indexes: Arc<Indexes>,
    pub clean_slices: Arc<CleanSlices>,
    pub log: Arc<dyn RaftLog>,
    pub disk: Arc<DiskGuard>,
    /// The size of the engine's largest write buffer.
    pub write_buffer_bytes: u64,
    /// The last known addresses of other nodes and of placement.
    pub addresses: KnownAddresses,
}

/// Opens the data folder, the engine and the Raft log.
pub(super) async fn open(
    settings: &Settings,
    supported: SupportedLevels,
    open_log: OpenLog,
) -> Result<Opened, StartError> {
    let settings = settings.clone();
    let opening = blocking(move || open_blocking(&settings, supported, open_log)).catch_panic();
    opening.await.map_err(|panic| StartError::Thread(std::io::Error::other(panic)))?
}

fn open_blocking(
    settings: &Settings,
    supported: SupportedLevels,
    open_log: OpenLog,
) -> Result<Opened, StartError> {
    let kind = settings.engine_kind()?;
    let folder = &settings.data_dir;
    // A machine that cannot sync by interval is refused before the folder is changed.
    unsynced::boot_id_to_record(settings)?;
    let is_encrypted = settings.encryption.is_on();
    let storage = StorageFormat { engine: kind.to_string(), is_encrypted };
    storage.check_folder(folder, KIND)?;
    let keys = SuppliedKeys::read(&settings.encryption, folder).map_err(DataDirError::from)?;
    // Opening the stores writes to disk, so the reserve is released first.
    if settings.data_dir.join(IDENTITY_FILE).exists() {
        drop(disk_monitor::release_reserve(&settings.data_dir));
    }
    let data_dir = Arc::new(DataDir::open_for(folder, KIND, &storage, supported)?.unlock(keys)?);
    let path = data_dir.private_dir(ENGINE_DIR)?;
    let supplied = supplied_store::<Arc<dyn Engine>>(&path);
    // The engine is created before the node gets its id. A new one would answer that no key exists.
    let needs_file = supplied.is_none() && kind != EngineKind::RocksDb;
    if needs_file && data_dir.node_id().is_some() && is_empty(&path) {
        let source = EngineError::Corruption { detail: "the engine's file is missing".to_owned() };
        return Err(StartError::Engine { path: path.display().to_string(), source });
    }
    let memory = settings.memory()?;
    let keyring = data_dir.keyring().cloned();
    let engine_settings = EngineSettings { keyring, ..settings.engine_settings(&memory) };
    // The log comes first, because the removal of a damaged file depends on the replicas' votes.
    let log_path = data_dir.private_dir(LOG_DIR)?;
    let supplied_log = supplied_store::<Arc<dyn RaftLog>>(&log_path);
    let marks = SyncMarks::new(data_dir.store_id(), data_dir.levels().clone());
    let mut log =
        supplied_log.map_or_else(|| open_log(&log_path, &settings.raft_log, marks), Ok)?;
    if let Some(keyring) = engine_settings.keyring.clone() {
        log = Arc::new(EncryptedLog::new(log, keyring));
    }
    let on_disk = || damage::open_engine(&data_dir.files(), &*log, kind, &path, &engine_settings);
    let clean_slices = Arc::new(CleanSlices::new(settings.slice_bytes));
    let (engine, indexes) = supplied
        .map_or_else(on_disk, Ok)
        .map(|engine| TrackedEngine::new(engine, Arc::clone(&clean_slices)))
        .and_then(|engine| with_indexes(Arc::new(engine), data_dir.levels()))
        .map_err(|source| StartError::Engine { path: path.display().to_string(), source })?;
    let log = Arc::new(CachedLog::new(log, memory.log_cache));
    data_dir.private_dir(SNAPSHOT_DIR)?;
    // The stored addresses of a copied `dev` folder may be those of its running original.
    let addresses = if settings.is_dev {
        KnownAddresses::default()
    } else {
        known_addresses::load(data_dir.path())
    };
    let disk = Arc::new(disk_monitor::release_reserve(data_dir.path()));
    let write_buffer_bytes = memory.write_buffer;
    Ok(Opened { data_dir, engine, indexes, clean_slices, log, disk, write_buffer_bytes, addresses })
}

/// Loads the secondary indexes, before any version is written.
fn with_indexes(
    engine: Arc<dyn Engine>,
    levels: &rangedb_types::FeatureGate,
) -> Result<(Arc<dyn Engine>, Arc<Indexes>), EngineError> {
    let loaded = Indexes::load(&*engine.snapshot(), levels.clone());
    let indexes = Arc::new(loaded.map_err(|error| match error {
        MvccError::Engine(error) => error,
        error => EngineError::Corruption { detail: error.to_string() },
    })?);
    Ok((Arc::new(IndexedEngine::new(engine, Arc::clone(&indexes))), indexes))
}

fn is_empty(folder: &Path) -> bool {
    std::fs::read_dir(folder).is_ok_and(|mut files| files.next().is_none())
}

impl Opened {
    /// Syncs what was deferred. Call after the store has stopped.
    pub(super) async fn sync_log(&self) {
        let (data_dir, log) = (Arc::clone(&self.data_dir), Arc::clone(&self.log));
        let syncing = blocking(move || unsynced::end(data_dir.path(), &*log)).catch_panic();
        if let Err(error) = syncing.await {
            tracing::error!(%error, "syncing the raft log panicked");
        }
    }

    /// Closes the engine. The other parts close when they are dropped.
    pub(super) async fn close(self) {
        let closing = blocking(move || self.engine.close()).catch_panic();
        match closing.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "could not close the engine"),
            Err(error) => tracing::error!(%error, "closing the engine panicked"),
        }
    }
}
