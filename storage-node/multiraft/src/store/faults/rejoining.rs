//! The store's interface for replicas whose logs may have lost entries in a power failure. See
//! docs/internals/durability.md.

use crate::store::{Store, StoreError};
use rangedb_engine::{Durability, Engine, WriteBatch};
use rangedb_mvcc::state::{RangeRecord as _, RangeState, RejoiningReplica};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Records durably that every initialised replica has to rejoin its group, and returns their number.
///
/// Call before the store starts, with a new random `nonce`. Uninitialised replicas need no record, because they have
/// acknowledged no entries.
pub fn mark_rejoining(engine: &dyn Engine, nonce: u64) -> Result<usize, StoreError> {
    let (replicas, mut batch) = (RangeState::load_all(&*engine.snapshot())?, WriteBatch::new());
    for (range_id, state) in &replicas {
        RejoiningReplica { replica_id: state.replica_id, nonce }.put(&mut batch, *range_id);
    }
    engine.write(&batch, Durability::Synced)?;
    Ok(replicas.len())
}

impl Store {
    /// The number of replicas that do not vote, because a power failure may have cost them log entries.
    pub fn rejoining_count(&self) -> u64 {
        self.shared.rejoining.load(Ordering::Relaxed)
    }

    /// How long acknowledged writes may stay unsynced; `None`: not at all.
    pub fn sync_interval(&self) -> Option<Duration> {
        self.shared.settings.replica.sync_interval
    }
}
