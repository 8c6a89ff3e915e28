//! Monitors the free space on this node's disks: see `docs/disk-states.md`.
//!
//! Owns: when the disks are checked, which folders count, and which components receive their state. Must not know:
//! how those react to it.

use rangedb_engine::Engine;
use rangedb_multiraft::store::Store;
use rangedb_multiraft::transport::Outbox;
use rangedb_raft_log::RaftLog;
use rangedb_service::disk::{self, DiskGuard, Reserve};
use rangedb_types::{DiskSpace, DiskState};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use tokio_util::sync::CancellationToken;

/// A file in the data folder that only reserves space.
const RESERVE_FILE: &str = "RESERVE";
/// While the disk is full, leaderships are transferred once in this many checks, because that visits every range.
const CHECKS_PER_TRANSFER: u32 = 40;
/// The reserve of the Raft log is this part of the data folder's reserve.
const LOG_SPARE_PART: u64 = 4;

/// Deletes the reserve of a data folder, so that the stores in it have space while they are opened.
#[must_use]
pub fn release_reserve(data_dir: &Path) -> DiskGuard {
    DiskGuard::new(Reserve::released(data_dir.join(RESERVE_FILE)))
}

/// Checks the disks and reports their state to the store and to other nodes.
pub struct DiskMonitor {
    pub guard: Arc<DiskGuard>,
    pub engine: Arc<dyn Engine>,
    pub log: Arc<dyn RaftLog>,
    pub store: Store,
    pub outbox: Arc<Outbox>,
    /// The folders of the engine and of the Raft log, which may be on different disks.
    pub folders: [PathBuf; 2],
    /// The part of the disk that the node may use; 0: all of it.
    pub capacity_bytes: u64,
    /// The engine needs this much free space to write again after it has met a full disk.
    pub write_buffer_bytes: u64,
    /// Consecutive checks that found the disk full.
    pub full_checks: AtomicU32,
}

impl DiskMonitor {
    /// Runs until it is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let this = Arc::new(self);
        loop {
            let monitor = Arc::clone(&this);
            if let Err(error) = tokio::task::spawn_blocking(move || monitor.check()).await {
                tracing::error!(%error, "could not check the disk");
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(this.guard.interval()) => {}
            }
        }
    }

    fn check(&self) {
        let usage = self.engine.disk_usage();
        let stored_bytes = usage.file_bytes + usage.log_bytes;
        let spaces = self.folders.iter().filter_map(|folder| self.space(folder, stored_bytes));
        let Some(space) = spaces.reduce(worse) else { return };
        let reserve_bytes = space.reserve_bytes(self.write_buffer_bytes, stored_bytes);
        let state = self.guard.update(space, reserve_bytes);
        for gauge in [self.store.own_disk(), self.outbox.disk()] {
            gauge.set(state, space.is_exhausted());
        }
        if state < DiskState::Tight {
            self.log.reserve_space(reserve_bytes / LOG_SPARE_PART);
        }
        if state < DiskState::Full {
            self.full_checks.store(0, Ordering::Relaxed);
        } else if self
            .full_checks
            .fetch_add(1, Ordering::Relaxed)
            .is_multiple_of(CHECKS_PER_TRANSFER)
        {
            self.store.transfer_leaders_from_full_disk();
        }
    }

    fn space(&self, folder: &Path, stored_bytes: u64) -> Option<DiskSpace> {
        let whole = disk::space(folder).inspect_err(|error| {
            tracing::debug!(folder = %folder.display(), %error, "could not read the size of the disk");
        });
        if self.capacity_bytes == 0 {
            return whole.ok();
        }
        let used_bytes = stored_bytes + self.log.size_bytes();
        whole.ok().map(|whole| whole.limited_to(self.capacity_bytes, used_bytes))
    }
}

/// The disk in the worse state, or with less free space.
fn worse(one: DiskSpace, other: DiskSpace) -> DiskSpace {
    let severity = |space: DiskSpace| (DiskState::of(space), u64::MAX - space.free_bytes);
    if severity(other) > severity(one) { other } else { one }
}
