//! The rejoining replicas of a Raft thread. See docs/internals/durability.md.

use super::RaftThread;
use crate::store::{Result, metrics};
use rangedb_engine::{Durability, WriteBatch};
use rangedb_mvcc::state::{RangeRecord as _, RejoiningReplica};
use rangedb_types::RangeId;
use std::sync::atomic::Ordering;

impl RaftThread {
    /// Keeps a loaded replica out of elections until it has caught up with a leader.
    pub fn start_rejoining(&mut self, range_id: RangeId, nonce: u64) {
        let Some(driver) = self.replicas.get_mut(&range_id) else { return };
        driver.core.start_rejoining(nonce);
        self.rejoining.insert(range_id);
        let count = self.shared.rejoining.fetch_add(1, Ordering::Relaxed) + 1;
        metrics::REJOINING.set(count.cast_signed());
    }

    /// Removes the records of replicas that have rejoined, or no longer exist. The removal is synced, so that a later
    /// crash of the process does not cost them their votes again.
    pub fn remove_rejoined(&mut self) -> Result<()> {
        let replicas = &self.replicas;
        let has_ended = |id: &RangeId| !replicas.get(id).is_some_and(|it| it.core.is_rejoining());
        let ended: Vec<RangeId> = self.rejoining.extract_if(has_ended).collect();
        if ended.is_empty() {
            return Ok(());
        }
        let mut batch = WriteBatch::new();
        for range_id in &ended {
            RejoiningReplica::remove(&mut batch, *range_id);
        }
        self.shared.engine.write(&batch, Durability::Synced)?;
        let ended = ended.len() as u64;
        let count = self.shared.rejoining.fetch_sub(ended, Ordering::Relaxed) - ended;
        metrics::REJOINING.set(count.cast_signed());
        self.shared.changed.notify_waiters();
        if count == 0 {
            tracing::info!("no replica is rejoining any more");
        }
        Ok(())
    }
}
