//! The resident memory of the process, read from /proc and cached for a few milliseconds.

use super::MemoryLimit;
use crate::process_metrics;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum age of a cached value. Within this time two processors can write a few tens of mebibytes.
const READING_AGE_MAX: Duration = Duration::from_millis(10);

/// The resident memory of the process, compared with its limit. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MemoryUsage {
    state: Arc<State>,
}

#[derive(Debug)]
struct State {
    limit: MemoryLimit,
    started: Instant,
    /// Milliseconds since `started`, plus one; 0 before the first reading.
    read_at: AtomicU64,
    resident: AtomicU64,
}

impl MemoryUsage {
    pub fn new(limit: MemoryLimit) -> Self {
        let (read_at, resident) = (AtomicU64::new(0), AtomicU64::new(0));
        Self { state: Arc::new(State { limit, started: Instant::now(), read_at, resident }) }
    }

    pub fn limit(&self) -> MemoryLimit {
        self.state.limit
    }

    /// Resident bytes; 0 if the operating system does not report them.
    pub fn resident_bytes(&self) -> u64 {
        let state = &self.state;
        let now = u64::try_from(state.started.elapsed().as_millis()).unwrap_or(u64::MAX - 1) + 1;
        let read_at = state.read_at.load(Ordering::Relaxed);
        let fresh = read_at > 0 && Duration::from_millis(now - read_at.min(now)) < READING_AGE_MAX;
        // Only one caller reads the new value; concurrent callers use the cached one.
        let won = || {
            let (old, new) = (Ordering::Relaxed, Ordering::Relaxed);
            state.read_at.compare_exchange(read_at, now, old, new).is_ok()
        };
        if !fresh && won() {
            let resident =
                process_metrics::resident_bytes().and_then(|bytes| bytes.try_into().ok());
            state.resident.store(resident.unwrap_or(0), Ordering::Relaxed);
        }
        state.resident.load(Ordering::Relaxed)
    }

    /// True if the usage exceeds this percentage of the limit.
    pub fn is_above_percent(&self, percentage: u64) -> bool {
        self.resident_bytes() > self.state.limit.percent(percentage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_memory_is_measured() {
        let limit = MemoryLimit::resolve(Some(crate::Bytes(128 << 20)), 1).unwrap();
        let usage = MemoryUsage::new(limit);
        let before = usage.resident_bytes();
        assert!(before > 0 && !usage.is_above_percent(1_000));
        let used = vec![1_u8; 64 << 20];
        let asked = Instant::now();
        while usage.resident_bytes() <= before + (32 << 20) {
            assert!(asked.elapsed() < Duration::from_secs(10), "{before} {}", used[4096]);
        }
    }
}
