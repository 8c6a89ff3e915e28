//! Monitors the free space on this node's disks: see `docs/internals/disk-states.md`.

use rangedb_engine::{DiskUsage, Engine};
use rangedb_host::{blocking, poll_pause};
use rangedb_multiraft::store::Store;
use rangedb_multiraft::transport::Outbox;
use rangedb_raft_log::RaftLog;
use rangedb_service::disk::{self, DiskGuard, Reserve};
use rangedb_types::{DiskSpace, DiskState};
use std::cmp::Reverse;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A file in the data folder that only reserves space.
const RESERVE_FILE: &str = "RESERVE";
/// While the disk is full, leaderships are transferred once in this many checks, because that visits every range.
const CHECKS_PER_TRANSFER: u32 = 40;
/// The reserve of the Raft log is this part of the data folder's reserve.
const LOG_SPARE_PART: u64 = 4;
/// How often a memory engine that is short of memory frees the pages that snapshots have kept.
pub const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// Deletes the reserve of a data folder, so that the stores in it have space while they are opened.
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
    /// Checks the disks, with the pauses that the guard chooses.
    pub async fn run(self: Arc<Self>) {
        loop {
            let monitor = Arc::clone(&self);
            if let Err(error) = blocking(move || monitor.check()).catch_panic().await {
                tracing::error!(%error, "could not check the disk");
            }
            poll_pause(self.guard.interval()).await;
        }
    }

    /// Flushes a memory engine that is nearly full. Only a durable commit frees pages, and a full node may get no write
    /// that causes one.
    pub async fn release_memory(self: Arc<Self>) {
        if self.guard.shared_state().state() < DiskState::Low {
            return;
        }
        let release =
            move || self.engine.disk_usage().memory.map_or(Ok(()), |_| self.engine.flush());
        if let Err(error) = blocking(release).await {
            tracing::debug!(%error, "could not free the memory of deleted data");
        }
    }

    fn check(&self) {
        let usage = self.engine.disk_usage();
        let stored_bytes = usage.file_bytes + usage.log_bytes;
        let disks = self.folders.each_ref().map(|folder| self.disk(folder, &usage));
        let used_bytes = match self.capacity_bytes {
            0 => 0,
            _ => stored_bytes - usage.reusable_bytes + self.log.size_bytes(),
        };
        let spaces = disks.iter().flatten().map(|&(disk, reusable_bytes)| {
            with_reusable(disk, reusable_bytes).limited_to(self.capacity_bytes, used_bytes)
        });
        let memory = usage.memory.map(|memory| DiskSpace {
            size_bytes: memory.size_bytes,
            free_bytes: memory.size_bytes.saturating_sub(memory.used_bytes),
        });
        let worst_first = |space: &DiskSpace| (Reverse(DiskState::of(*space)), space.free_bytes);
        let Some(space) = spaces.chain(memory).min_by_key(worst_first) else { return };
        // Free pages are of no use to other files.
        let has_only_pages = disks.iter().flatten().any(|&(disk, reusable_bytes)| {
            reusable_bytes > 0 && DiskState::of(disk) >= DiskState::Tight
        });
        let wanted_bytes = space.reserve_bytes(self.write_buffer_bytes, stored_bytes);
        let reserve_bytes = if has_only_pages { 0 } else { wanted_bytes };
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

    /// The disk of a folder, and the engine's reusable bytes on it.
    fn disk(&self, folder: &Path, usage: &DiskUsage) -> Option<(DiskSpace, u64)> {
        let whole = disk::space(folder).inspect_err(|error| {
            tracing::debug!(folder = %folder.display(), %error, "could not read the size of the disk");
        });
        let device = |folder: &Path| std::fs::metadata(folder).ok().map(|it| it.dev());
        let has_pages = usage.reusable_bytes > 0 && device(folder) == device(&self.folders[0]);
        Some((whole.ok()?, if has_pages { usage.reusable_bytes } else { 0 }))
    }
}

/// Counts the free pages of the engine as free space, unless the Raft log is about to run out of real space. That also
/// ends the writes if there are fewer free pages than estimated.
fn with_reusable(disk: DiskSpace, reusable_bytes: u64) -> DiskSpace {
    if disk.is_exhausted() {
        return disk;
    }
    DiskSpace { free_bytes: disk.free_bytes + reusable_bytes, ..disk }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_pages_count_until_the_disk_itself_is_used_up() {
        let state = |free_mib: u64| {
            let disk = DiskSpace { size_bytes: 100 << 30, free_bytes: free_mib << 20 };
            (DiskState::of(disk), DiskState::of(with_reusable(disk, 50 << 30)))
        };
        assert_eq!(state(2_000), (DiskState::Full, DiskState::Normal));
        assert_eq!(state(500), (DiskState::Critical, DiskState::Critical));
    }
}
