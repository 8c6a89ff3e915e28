//! Watches the disk of this member (`docs/internals/disk-states.md`).

use crate::consensus::{DATABASE_DIR, WRITE_BUFFER_BYTES};
use rangedb_host::{blocking, poll_pause};
use rangedb_service::disk::{self, DiskGuard, Reserve};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The file in the data folder that reserves disk space.
const RESERVE_FILE: &str = "RESERVE";
/// Larger than the whole database of a member.
const RESERVE_BYTES_MAX: u64 = 64 << 20;
/// The thresholds are those of a disk of at most this size, because a member does not need a tenth of a large one.
const SHARE_BYTES: u64 = 16 << 30;

/// The disk of a member. The reserve is released before the database is opened, because opening needs free
/// space.
pub struct Disk {
    guard: Arc<DiskGuard>,
    folder: PathBuf,
}

impl Disk {
    pub fn released(data_dir: &Path) -> Self {
        let reserve = Reserve::released(data_dir.join(RESERVE_FILE));
        let guard = Arc::new(DiskGuard::new(reserve));
        Self { guard, folder: data_dir.to_owned() }
    }

    /// Checks the disk at the interval that its state requires.
    pub async fn watch(self) {
        loop {
            let (guard, folder) = (Arc::clone(&self.guard), self.folder.clone());
            let checking = blocking(move || check(&guard, &folder)).catch_panic();
            if let Err(error) = checking.await {
                tracing::error!(%error, "the disk cannot be checked");
            }
            poll_pause(self.guard.interval()).await;
        }
    }
}

fn check(guard: &DiskGuard, folder: &Path) {
    match disk::space(folder) {
        Ok(space) => {
            // Only the free space counts, not how much others use of a large disk.
            let space = space.limited_to(SHARE_BYTES, 0);
            let stored_bytes = table_file_bytes(&folder.join(DATABASE_DIR));
            let reserve_bytes = space.reserve_bytes(WRITE_BUFFER_BYTES as u64, stored_bytes);
            guard.update(space, reserve_bytes.min(RESERVE_BYTES_MAX));
        }
        Err(error) => tracing::debug!(%error, "the size of the disk cannot be read"),
    }
}

/// The size of the database without its write-ahead log, which is no larger than a write buffer.
fn table_file_bytes(database: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(database) else { return 0 };
    let mut bytes = 0;
    for entry in entries.flatten() {
        if entry.path().extension().is_some_and(|it| it == "sst" || it == "btree") {
            bytes += entry.metadata().map_or(0, |file| file.len());
        }
    }
    bytes
}
