//! Metrics of the leader and its services. The quorum has its own in `consensus`.

use prometheus::IntGauge;

rangedb_types::metrics! {
    pub(crate) static IS_LEADER: IntGauge("rangedb_placement_is_leader"),
        "1 while this member leads and serves.";
    pub(crate) static REPLICATION_LAG: IntGauge("rangedb_placement_replication_lag_seconds"),
        "How far the slowest link is behind its source; 0 without a link.";
    pub(crate) static BACKUP_OVERDUE: IntGauge("rangedb_placement_backup_overdue_seconds"),
        "How much older backups are than their schedule allows.";
    pub(crate) static BACKUP_RESTORABLE_AGE: IntGauge("rangedb_placement_backup_restorable_age_seconds"),
        "Age of the last restorable moment; 0 if there is none.";
    pub(crate) static POSSIBLE_LOSS: IntGauge("rangedb_placement_possible_loss"),
        "1 for a day after ranges were recovered from a power failure that may have lost writes.";
    pub(crate) static LEADER_TERMS: IntCounter("rangedb_placement_leader_terms_total"),
        "Leadership terms that this member began.";
    pub(crate) static VOTERS: IntGauge("rangedb_placement_voters"),
        "Members of placement that vote.";
    pub(crate) static NODES: IntGaugeVec("rangedb_placement_nodes", &["state"])
        for ["up", "suspect", "down"],
        "Registered storage nodes, by liveness.";
    pub(crate) static RANGES: IntGauge("rangedb_placement_ranges"),
        "Ranges of the cluster.";
    pub(crate) static RANGES_WITHOUT_LEADER: IntGauge("rangedb_placement_ranges_without_leader"),
        "Ranges whose leader is not known.";
    pub(crate) static RANGES_MISPLACED: IntGauge("rangedb_placement_ranges_misplaced"),
        "Ranges with a replica outside their tier.";
    pub(crate) static RANGES_MISPLACED_BLOCKED: IntGauge("rangedb_placement_ranges_misplaced_blocked"),
        "Ranges with a replica outside their tier for which no node of that tier is available.";
    pub(crate) static RANGES_UNDER_REPLICATED: IntGauge("rangedb_placement_ranges_under_replicated"),
        "Ranges with fewer live replicas than wanted.";
    pub(crate) static NODES_UNREACHABLE: IntGauge("rangedb_placement_nodes_unreachable"),
        "Storage nodes that are alive, but cannot be reached by other nodes.";
    pub(crate) static OPERATORS: IntGauge("rangedb_placement_operators"),
        "Operators that are running.";
    pub(crate) static PENDING: IntGauge("rangedb_placement_pending_work"),
        "Changes that are needed but cannot start.";
    pub(crate) static COMMANDS: IntCounterVec("rangedb_placement_commands_total", &["kind"])
        for COMMAND_KINDS,
        "Commands sent to storage nodes.";
    pub(crate) static PLAN_SECONDS: Histogram("rangedb_placement_plan_seconds", seconds()),
        "Duration of planning.";
    pub(crate) static STREAMS: IntGaugeVec("rangedb_placement_streams", &["kind"])
        for ["node", "timestamps", "levels", "watch_nodes", "watch_ranges", "watch_meta"],
        "Open streams.";
    pub(crate) static HEARTBEATS: IntCounter("rangedb_placement_heartbeats_total"),
        "Heartbeats received from storage nodes.";
    pub(crate) static REGISTRATIONS: IntCounterVec("rangedb_placement_registrations_total", &["outcome"])
        for ["accepted", "refused"],
        "Storage nodes that opened their stream.";
    pub(crate) static RANGE_REPORTS: IntCounter("rangedb_placement_range_reports_total"),
        "Reported range descriptors that were newer than the stored ones.";
    pub(crate) static TIMESTAMPS: IntCounter("rangedb_placement_timestamps_total"),
        "Timestamps allocated for nodes and gateways.";
    pub(crate) static TIMESTAMP_REQUESTS: IntCounter("rangedb_placement_timestamp_requests_total"),
        "Requests for timestamps answered.";
    pub(crate) static TIMESTAMP_SECONDS: Histogram("rangedb_placement_timestamp_seconds", seconds()),
        "Time from the receipt of requests for timestamps to their allocation.";
    pub(crate) static LOOKUPS: IntCounter("rangedb_placement_lookups_total"),
        "Lookups of ranges answered.";
    pub(crate) static REVISION: IntGauge("rangedb_placement_metadata_revision"),
        "Revision of the metadata that the leader has applied.";
}

const COMMAND_KINDS: [&str; 9] = [
    "bootstrap",
    "add_learner",
    "remove",
    "change_voters",
    "leave_joint",
    "transfer_leader",
    "split",
    "merge",
    "abort_merge",
];

/// Buckets from 50 µs to 13 s.
fn seconds() -> Vec<f64> {
    prometheus::exponential_buckets(0.000_05, 4.0, 10).expect("the bounds grow")
}

/// Counts a stream while it is open.
pub(crate) struct OpenStream {
    gauge: IntGauge,
}

impl OpenStream {
    pub(crate) fn new(kind: &str) -> Self {
        let gauge = STREAMS.with_label_values(&[kind]);
        gauge.inc();
        Self { gauge }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_metrics_are_registered_at_the_start() {
        register();
        let families = prometheus::gather();
        let mut names: Vec<_> = families.iter().map(|family| family.get_name()).collect();
        names.retain(|name| name.starts_with("rangedb_placement_"));
        for name in [
            "rangedb_placement_commands_total",
            "rangedb_placement_heartbeats_total",
            "rangedb_placement_leader_terms_total",
            "rangedb_placement_is_leader",
            "rangedb_placement_lookups_total",
            "rangedb_placement_metadata_revision",
            "rangedb_placement_nodes",
            "rangedb_placement_nodes_unreachable",
            "rangedb_placement_operators",
            "rangedb_placement_pending_work",
            "rangedb_placement_plan_seconds",
            "rangedb_placement_range_reports_total",
            "rangedb_placement_ranges",
            "rangedb_placement_ranges_under_replicated",
            "rangedb_placement_ranges_without_leader",
            "rangedb_placement_replication_lag_seconds",
            "rangedb_placement_registrations_total",
            "rangedb_placement_streams",
            "rangedb_placement_timestamp_seconds",
            "rangedb_placement_timestamp_requests_total",
            "rangedb_placement_timestamps_total",
            "rangedb_placement_voters",
        ] {
            assert!(names.contains(&name), "{name} is missing: {names:?}");
        }
    }
}
