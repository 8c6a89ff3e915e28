//! Finds the nodes with which this one no longer shares a range, without visiting idle replicas.

use crate::store::{ReplicaChanges, Store};
use rangedb_types::{DiskState, NodeId, RangeId};
use std::collections::HashMap;

pub struct Neighbours {
    store: Store,
    changes: ReplicaChanges,
    /// For each node that shares ranges with this one, one of those ranges.
    shared_ranges: HashMap<NodeId, RangeId>,
}

impl Neighbours {
    pub fn new(store: Store) -> Self {
        Self { changes: store.replica_changes(), store, shared_ranges: HashMap::new() }
    }

    /// The nodes that were in contact with this one and share no range with it, in ascending order. Also drops their
    /// disk states, which no frame may correct.
    pub fn forget_former(&mut self) -> Vec<NodeId> {
        let Self { store, changes, shared_ranges } = self;
        let (changed, known) = (changes.take(), shared_ranges.len());
        shared_ranges.retain(|node_id, range_id| {
            store
                .replica(*range_id)
                .is_some_and(|it| it.descriptor().replica_on(*node_id).is_some())
        });
        let replicas = if shared_ranges.len() < known {
            store.replicas()
        } else {
            changed.into_iter().filter_map(|range_id| store.replica(range_id)).collect()
        };
        for range in replicas.iter().map(|replica| replica.descriptor()) {
            for member in &range.replicas {
                shared_ranges.entry(member.node_id).or_insert(range.range_id);
            }
        }
        let mut former = store.support().nodes();
        former.sort_unstable();
        former.retain(|node_id| !shared_ranges.contains_key(node_id));
        for node_id in &former {
            store.shared.peers.set_disk_state(*node_id, DiskState::default());
        }
        former
    }
}
