//! The replicas of this node that have stopped applying their logs, and why (`replica::halt`).

use crate::store::metrics;
use parking_lot::Mutex;
use rangedb_replica::Halt;
use rangedb_types::{RangeId, ReplicaId};
use std::collections::BTreeMap;

/// Maximum number of halted replicas in one heartbeat to placement: after a faulty upgrade all may have halted.
pub(crate) const REPORTED_MAX: usize = 100;

/// A replica that has stopped applying log entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaltedReplica {
    pub range_id: RangeId,
    pub replica_id: ReplicaId,
    /// The reason for the halt, as a text for the administrator.
    pub why: String,
}

/// The halted replicas of a node.
#[derive(Debug, Default)]
pub struct HaltedReplicas(Mutex<BTreeMap<RangeId, HaltedReplica>>);

impl HaltedReplicas {
    pub(crate) fn add(&self, range_id: RangeId, replica_id: ReplicaId, halt: &Halt) {
        let why = halt.to_string();
        tracing::error!(%range_id, %replica_id, why, "a replica stopped applying its log; its data is kept as it is");
        let mut halted = self.0.lock();
        halted.insert(range_id, HaltedReplica { range_id, replica_id, why });
        metrics::HALTED.set(i64::try_from(halted.len()).unwrap_or(i64::MAX));
    }

    /// Call when the replica was removed, or when a snapshot moved it past the entry at which it had halted.
    pub(crate) fn remove(&self, range_id: RangeId) {
        let mut halted = self.0.lock();
        if halted.remove(&range_id).is_some() {
            metrics::HALTED.set(i64::try_from(halted.len()).unwrap_or(i64::MAX));
        }
    }

    /// The halted replicas in order of their ranges, truncated to the maximum of one report.
    pub fn list(&self) -> Vec<HaltedReplica> {
        self.0.lock().values().take(REPORTED_MAX).cloned().collect()
    }
}
