//! Waits until RocksDB has recovered from a full disk (`docs/internals/disk-states.md`).

use super::RocksEngine;
use crate::{EngineError, Family, Result};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// With less free space than this, the next write to the log may fail because the disk is full.
const LOW_SPACE_BYTES: u64 = 64 << 20;
/// How often in a row an idle RocksDB may refuse a write although it has space: for a minute. It tries to recover every
/// five seconds. Retries are counted, because the time of a paused process must not count.
const REFUSALS_MAX: u32 = 1200;

#[derive(Default)]
pub(super) struct FullDiskWaits {
    /// The operations that wait now.
    waiting: AtomicUsize,
    retries: AtomicU64,
}

impl FullDiskWaits {
    pub(super) fn retries(&self) -> u64 {
        self.retries.load(Ordering::Relaxed)
    }
}

impl RocksEngine {
    /// Retries an operation as long as it fails because the disk is full.
    pub(super) fn retry_while_disk_full<T>(&self, attempt: impl Fn() -> Result<T>) -> Result<T> {
        let result = attempt();
        if !matches!(result, Err(EngineError::Full { .. })) {
            return result;
        }
        self.full_disk.waiting.fetch_add(1, Ordering::SeqCst);
        let result = super::pacing::unpaced(|| self.retry(attempt));
        self.full_disk.waiting.fetch_sub(1, Ordering::SeqCst);
        result
    }

    fn retry<T>(&self, attempt: impl Fn() -> Result<T>) -> Result<T> {
        let recovery_bytes = LOW_SPACE_BYTES + self.tuning.settings().write_buffer_bytes;
        let mut refusals = 0;
        loop {
            std::thread::sleep(RETRY_INTERVAL);
            self.check_open()?;
            self.full_disk.retries.fetch_add(1, Ordering::Relaxed);
            let detail = match attempt() {
                Err(EngineError::Full { detail }) => detail,
                result => return result,
            };
            let may_recover = self.has_less_space_than(recovery_bytes) || self.is_working();
            refusals = if may_recover { 0 } else { refusals + 1 };
            if refusals > REFUSALS_MAX {
                return Err(EngineError::NotResumed { detail });
            }
        }
    }

    /// A recovery waits for running compactions, and then flushes.
    fn is_working(&self) -> bool {
        ["rocksdb.num-running-compactions", "rocksdb.num-running-flushes"]
            .into_iter()
            .any(|name| self.property(Family::Meta, name) > 0)
    }

    /// True if a write to the log may fail, or has failed and RocksDB has not recovered yet.
    pub(super) fn is_low_on_space(&self) -> bool {
        self.full_disk.waiting.load(Ordering::SeqCst) > 0
            || self.has_less_space_than(LOW_SPACE_BYTES)
    }

    /// A file system without free inodes has no space.
    fn has_less_space_than(&self, bytes: u64) -> bool {
        rustix::fs::statvfs(&self.path).is_ok_and(|it| {
            it.f_bavail.saturating_mul(it.f_frsize) < bytes || (it.f_files > 0 && it.f_favail == 0)
        })
    }
}
