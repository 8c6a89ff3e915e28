//! Metrics of closed timestamps.

use prometheus::{Gauge, IntGauge};
use rangedb_multiraft::store::{ReplicaChanges, Store};
use rangedb_types::{RangeId, Timestamp};
use std::collections::BTreeSet;
use std::sync::LazyLock;

/// In seconds.
static AGE: LazyLock<Gauge> = LazyLock::new(|| {
    let help = "Age of the oldest closed timestamp of the replicas on this node that do not lead.";
    let gauge = Gauge::new("rangedb_node_closed_age_seconds", help).expect("the name is valid");
    prometheus::register(Box::new(gauge.clone())).expect("the metric is registered once");
    gauge
});

static UNKNOWN: LazyLock<IntGauge> = LazyLock::new(|| {
    let help = "Replicas on this node that do not lead and have no closed timestamp.";
    let name = "rangedb_node_closed_unknown";
    let gauge = IntGauge::new(name, help).expect("the name is valid");
    prometheus::register(Box::new(gauge.clone())).expect("the metric is registered once");
    gauge
});

/// Registers every metric.
pub fn register() {
    LazyLock::force(&AGE);
    LazyLock::force(&UNKNOWN);
}

/// Updates the metrics about the replicas of this node that do not lead.
pub(super) struct FollowerAges {
    changes: ReplicaChanges,
    /// The followers that no floor covers. The others need no visit.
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
