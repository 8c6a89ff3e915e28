//! Metrics of closed timestamps.

use rangedb_multiraft::store::{ReplicaChanges, Store};
use rangedb_types::{RangeId, Timestamp};
use std::collections::BTreeSet;

rangedb_types::metrics! {
    static AGE: Gauge("rangedb_node_closed_age_seconds"),
        "Age of the oldest closed timestamp of the replicas on this node that do not lead.";
    static UNKNOWN: IntGauge("rangedb_node_closed_unknown"),
        "Replicas on this node that do not lead and have no closed timestamp.";
}

/// Updates the metrics about the replicas of this node that do not lead.
pub(super) struct FollowerAges {
    changes: ReplicaChanges,
    /// The followers that are not covered by the one timestamp which their leader's node closes for a whole list of
    /// ranges. Only these followers are inspected one by one; the lowest such timestamp stands for all others.
    uncovered: BTreeSet<RangeId>,
}

impl FollowerAges {
    pub fn new(store: &Store) -> Self {
        register();
        Self { changes: store.replica_changes(), uncovered: BTreeSet::new() }
    }

    pub fn update(&mut self, store: &Store, now: Timestamp) {
        let (mut oldest, mut unknown) = (store.lowest_closed_floor().unwrap_or(now), 0);
        self.uncovered.extend(self.changes.take());
        self.uncovered.retain(|range_id| {
            let Some(handle) = store.replica(*range_id).filter(|it| !it.is_leader()) else {
                return false;
            };
            let (tracker, applied) = (handle.closed_timestamps(), handle.applied_index());
            match tracker.at(applied) {
                Timestamp::ZERO => unknown += 1,
                closed => oldest = oldest.min(closed),
            }
            tracker.floor().is_none_or(|(floor, index)| index > applied || floor.get().is_zero())
        });
        AGE.set(now.since(oldest).as_secs_f64());
        UNKNOWN.set(unknown);
    }
}
