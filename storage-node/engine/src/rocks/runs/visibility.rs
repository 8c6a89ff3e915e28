//! Hides an ingested run from readers until the rest of its batch is written.
//!
//! Readers never wait: in that time they share a snapshot from before the ingestion. That snapshot lacks the concurrent
//! writes of other threads, so these writes return only when the ingestion has ended. RocksDB holds them back for much
//! of that time anyway.

use super::RocksEngine;
use crate::Snapshot;
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::sync::Arc;

#[derive(Default)]
pub(in crate::rocks) struct Visibility {
    turn: Mutex<()>,
    /// Set only by the holder of the turn.
    before_ingestion: RwLock<Option<Arc<dyn Snapshot>>>,
}

/// The right to ingest runs, which one thread has at a time.
pub(super) struct IngestGuard<'a> {
    visibility: &'a Visibility,
    _lock: MutexGuard<'a, ()>,
}

impl Visibility {
    /// The newest state that readers may see.
    pub(in crate::rocks) fn snapshot(&self, engine: &RocksEngine) -> Arc<dyn Snapshot> {
        // Held to the end, so that no ingestion begins before the snapshot is taken.
        let before_ingestion = self.before_ingestion.read();
        before_ingestion.clone().unwrap_or_else(|| engine.latest_snapshot())
    }

    /// Returns once new snapshots show all that this thread has written.
    pub(in crate::rocks) fn wait_until_visible(&self) {
        let is_hidden = self.before_ingestion.read().is_some();
        if is_hidden {
            drop(self.turn.lock());
        }
    }

    pub(super) fn take_turn(&self) -> IngestGuard<'_> {
        IngestGuard { visibility: self, _lock: self.turn.lock() }
    }
}

impl IngestGuard<'_> {
    /// Shows all changes of `change` at once, at its end.
    pub(super) fn hide<T>(self, engine: &RocksEngine, change: impl FnOnce() -> T) -> T {
        let mut before_ingestion = self.visibility.before_ingestion.write();
        *before_ingestion = Some(engine.latest_snapshot());
        drop(before_ingestion);
        change()
    }
}

impl Drop for IngestGuard<'_> {
    fn drop(&mut self) {
        self.visibility.before_ingestion.write().take();
    }
}
