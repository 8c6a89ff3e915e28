//! The file `UNSYNCED`, by which a start learns that the Raft log may have lost acknowledged entries. See
//! docs/internals/durability.md.
//!
//! Invariants: the file is on disk, with the boot id of the machine, before a sync is deferred. It is removed or
//! replaced only after the log is synced, and after all replicas are marked as rejoining if the boot id differs.

use super::StartError;
use super::open::LOG_DIR;
use crate::settings::Settings;
use rangedb_engine::Engine;
use rangedb_host::SystemRandom;
use rangedb_multiraft::store::mark_rejoining;
use rangedb_raft_log::{LogWrite, RaftLog, UNSYNCED_FILE};
use rangedb_service::atomic_file::replace_json;
use rangedb_types::Random as _;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

/// The kernel's boot id has 36 bytes.
const BOOT_ID_BYTES_MAX: u64 = 4096;

/// The boot id, if this process may defer syncs.
pub(super) fn boot_id_to_record(settings: &Settings) -> Result<Option<String>, StartError> {
    let read = settings.deferred_sync_interval().map(|_| read_boot_id(&settings.boot_id_file));
    let path = || settings.boot_id_file.display().to_string();
    read.transpose().map_err(|source| StartError::BootId { path: path(), source })
}

fn read_boot_id(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    File::open(path)?.take(BOOT_ID_BYTES_MAX).read_to_string(&mut text)?;
    match text.trim() {
        "" => Err(io::Error::other("it is empty")),
        boot_id => Ok(boot_id.to_owned()),
    }
}

/// Handles what the last process has left unsynced, whatever the settings are now, and prepares the folder for this
/// one. Call before the store starts. Blocks on the disk.
pub(super) fn begin(
    settings: &Settings,
    engine: &dyn Engine,
    log: &dyn RaftLog,
) -> Result<(), StartError> {
    let folder = settings.data_dir.join(LOG_DIR);
    let file = folder.join(UNSYNCED_FILE);
    let failed = |source| StartError::Unsynced { path: file.display().to_string(), source };
    match std::fs::read(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(failed(error)),
        Ok(stored) => {
            log.write(LogWrite::default(), true)?;
            let stored = serde_json::from_slice::<String>(&stored).ok();
            if stored.is_none() || stored != read_boot_id(&settings.boot_id_file).ok() {
                let path = settings.data_dir.display().to_string();
                let replicas = mark_rejoining(engine, SystemRandom.next_u64())
                    .map_err(|source| StartError::Store { path, source })?;
                tracing::warn!(
                    replicas,
                    "the machine or its disk failed while writes may have been unsynced; the replicas do not vote until they have caught up, or were recovered"
                );
            }
        }
    }
    let Some(boot_id) = boot_id_to_record(settings)? else {
        return remove(&folder).map_err(failed);
    };
    tracing::warn!(
        sync_interval = %settings.sync_interval,
        "writes are acknowledged before they are synced: if most replicas of a range lose power, the writes of the last interval may be lost (docs/operate/storage.md)"
    );
    replace_json(&folder, UNSYNCED_FILE, &boot_id).map_err(failed)
}

/// Syncs the log and removes the file, so that a reboot does not count as a power failure. Call after the store has
/// stopped. Blocks on the disk.
pub(super) fn end(data_dir: &Path, log: &dyn RaftLog) {
    let folder = data_dir.join(LOG_DIR);
    if !folder.join(UNSYNCED_FILE).exists() {
        return;
    }
    let synced = log.write(LogWrite::default(), true).map_err(io::Error::other);
    if let Err(error) = synced.and_then(|()| remove(&folder)) {
        tracing::warn!(%error, "could not sync the raft log; the next start may assume a power failure");
    }
}

fn remove(folder: &Path) -> io::Result<()> {
    match std::fs::remove_file(folder.join(UNSYNCED_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| File::open(folder)?.sync_all()),
    }
}
