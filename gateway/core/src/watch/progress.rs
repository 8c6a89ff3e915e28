//! Requests for the progress of a watch. They have a handle of their own, because `Watcher::next` must not be cancelled.

use rangedb_types::Timestamp;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// Asks a watch to reach a version and to report it.
#[derive(Clone, Default)]
pub struct WatchProgress {
    requested: Arc<AtomicU64>,
    /// Wakes the watch after a request for progress, or when its feed delivers changes.
    pub(super) wake: Arc<Notify>,
}

impl WatchProgress {
    /// Makes the watch return a response with this version or a later one, unless it has returned one already. The oracle
    /// must have passed `version`.
    pub fn request(&self, version: Timestamp) {
        if self.requested.fetch_max(version.0, Ordering::AcqRel) < version.0 {
            self.wake.notify_one();
        }
    }

    /// The newest requested version; zero if there is none.
    pub(super) fn requested(&self) -> Timestamp {
        Timestamp(self.requested.load(Ordering::Acquire))
    }
}
