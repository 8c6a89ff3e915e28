//! Metrics of closed timestamps.

use prometheus::{Gauge, HistogramVec, IntGauge, exponential_buckets, register_histogram_vec};
use std::sync::LazyLock;

/// In seconds.
pub(super) static AGE: LazyLock<Gauge> = LazyLock::new(|| {
    let help = "Age of the oldest closed timestamp of the replicas on this node that do not lead.";
    let gauge = Gauge::new("rangedb_node_closed_age_seconds", help).expect("the name is valid");
    prometheus::register(Box::new(gauge.clone())).expect("the metric is registered once");
    gauge
});

pub(super) static UNKNOWN: LazyLock<IntGauge> = LazyLock::new(|| {
    let help = "Replicas on this node that do not lead and have no closed timestamp.";
    let name = "rangedb_node_closed_unknown";
    let gauge = IntGauge::new(name, help).expect("the name is valid");
    prometheus::register(Box::new(gauge.clone())).expect("the metric is registered once");
    gauge
});

/// The receiver answers without a disk or a queue, so this is the time of the network. `peer` is a node id.
pub(super) static ROUND_TRIP: LazyLock<HistogramVec> = LazyLock::new(|| {
    let help = "Round trip of the message that each node with followers gets once a second.";
    let buckets = exponential_buckets(0.001, 4.0, 6).expect("start, factor and count are positive");
    register_histogram_vec!("rangedb_node_peer_round_trip_seconds", help, &["peer"], buckets)
        .expect("the metric is registered once")
});

/// Registers every metric.
pub fn register() {
    LazyLock::force(&AGE);
    LazyLock::force(&UNKNOWN);
}
