//! Counts the work of the store that requests to this node do not show.

use rangedb_raft_log::{LogChange, LogWrite};
use rangedb_types::MonotonicClock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Group commit keeps a Raft thread syncing at any load, and more load only makes its writes larger. So the time of a
/// write counts as use of the disk in proportion to its size, and fully from this size on.
const FULL_WRITE_BYTES: u64 = 1 << 20;
/// Smaller writes are not timed.
const TIMED_WRITE_BYTES_MIN: u64 = FULL_WRITE_BYTES / 16;

/// Totals since the start of the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreWork {
    /// What followers have applied.
    pub followed_mutations: u64,
    pub followed_bytes: u64,
    /// The time in which the Raft log could not have written more.
    pub log_busy_micros: u64,
}

#[derive(Default)]
pub struct WorkCounters {
    followed_mutations: AtomicU64,
    followed_bytes: AtomicU64,
    log_busy_micros: AtomicU64,
}

impl WorkCounters {
    pub fn add_followed(&self, mutations: usize, bytes: usize) {
        self.followed_mutations.fetch_add(mutations as u64, Ordering::Relaxed);
        self.followed_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub fn time_log_write<T>(
        &self,
        clock: &dyn MonotonicClock,
        log: LogWrite,
        write: impl FnOnce(LogWrite) -> T,
    ) -> T {
        let entries = log.changes.iter().flat_map(|change| match change {
            LogChange::Append { entries, .. } => entries.as_slice(),
            _ => &[],
        });
        let bytes: u64 = entries.map(|entry| entry.data.len() as u64).sum();
        let began = (bytes >= TIMED_WRITE_BYTES_MIN).then(|| clock.now());
        let written = write(log);
        if let Some(began) = began {
            let micros = clock.now().since(began).as_micros() as u64;
            let busy = micros * bytes.min(FULL_WRITE_BYTES) / FULL_WRITE_BYTES;
            self.log_busy_micros.fetch_add(busy, Ordering::Relaxed);
        }
        written
    }

    pub fn totals(&self) -> StoreWork {
        StoreWork {
            followed_mutations: self.followed_mutations.load(Ordering::Relaxed),
            followed_bytes: self.followed_bytes.load(Ordering::Relaxed),
            log_busy_micros: self.log_busy_micros.load(Ordering::Relaxed),
        }
    }
}
