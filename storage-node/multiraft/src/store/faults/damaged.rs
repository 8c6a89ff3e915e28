//! The replicas of this node that wait for a snapshot because their data is damaged: see `docs/internals/damage.md`.
//!
//! Invariant: a replica enters the list only before the threads
//! start, so no split, merge or installation is in progress for it.

use super::halted::{HaltedReplica, REPORTED_MAX};
use crate::store::Result;
use crate::store::disk::load::LoadedReplica;
use parking_lot::Mutex;
use rangedb_engine::Engine;
use rangedb_mvcc::state::{DamageMark, RangeRecord as _};
use rangedb_types::{RangeId, ReplicaId};
use std::collections::{BTreeMap, HashMap};

/// The damaged replicas of a node.
#[derive(Debug, Default)]
pub struct DamagedReplicas(Mutex<BTreeMap<RangeId, ReplicaId>>);

impl DamagedReplicas {
    /// Adds the loaded replicas that have a [`DamageMark`] in the engine.
    pub(crate) fn load(&self, engine: &dyn Engine, loaded: &[LoadedReplica]) -> Result<()> {
        let marks: HashMap<_, _> = HashMap::from_iter(DamageMark::load_all(&*engine.snapshot())?);
        let ids = loaded.iter().map(|it| (it.applier.descriptor.range_id, it.applier.replica_id));
        self.0.lock().extend(ids.filter(|(range_id, replica_id)| {
            marks.get(range_id).is_some_and(|mark| mark.replica_id == *replica_id)
        }));
        Ok(())
    }

    /// Call when a snapshot was installed, or the replica was removed.
    pub(crate) fn remove(&self, range_id: RangeId) {
        if let Some(replica_id) = self.0.lock().remove(&range_id) {
            tracing::info!(%range_id, %replica_id, "the damaged data of a replica was discarded");
        }
    }

    pub fn contains(&self, range_id: RangeId) -> bool {
        self.0.lock().contains_key(&range_id)
    }

    pub fn range_ids(&self) -> Vec<RangeId> {
        self.0.lock().keys().copied().collect()
    }

    /// Describes the damaged replicas as halted ones, so that placement transfers no leadership to them.
    pub(crate) fn as_halted(&self) -> Vec<HaltedReplica> {
        let halted = |(&range_id, &replica_id): (&RangeId, &ReplicaId)| {
            let why = "its data is damaged; it continues with a snapshot of the leader".to_owned();
            HaltedReplica { range_id, replica_id, why }
        };
        self.0.lock().iter().take(REPORTED_MAX).map(halted).collect()
    }
}
