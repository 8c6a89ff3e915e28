//! Metrics of the leader and its services. The quorum has its own in `consensus`.

use prometheus::{
    Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, register,
};
use std::sync::LazyLock;

fn counter(name: &str, help: &str) -> IntCounter {
    let counter = IntCounter::new(name, help).expect("the metric's name is valid");
    register(Box::new(counter.clone())).expect("the metric is registered once");
    counter
}

fn counters(name: &str, help: &str, label: &str) -> IntCounterVec {
    let counters =
        IntCounterVec::new(Opts::new(name, help), &[label]).expect("the metric's name is valid");
    register(Box::new(counters.clone())).expect("the metric is registered once");
    counters
}

fn gauge(name: &str, help: &str) -> IntGauge {
    let gauge = IntGauge::new(name, help).expect("the metric's name is valid");
    register(Box::new(gauge.clone())).expect("the metric is registered once");
    gauge
}

fn gauges(name: &str, help: &str, label: &str) -> IntGaugeVec {
    let gauges =
        IntGaugeVec::new(Opts::new(name, help), &[label]).expect("the metric's name is valid");
    register(Box::new(gauges.clone())).expect("the metric is registered once");
    gauges
}

fn seconds(name: &str, help: &str) -> Histogram {
    let buckets = prometheus::exponential_buckets(0.000_05, 4.0, 10).expect("the bounds grow");
    let histogram = Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets))
        .expect("the metric's name is valid");
    register(Box::new(histogram.clone())).expect("the metric is registered once");
    histogram
}

pub(crate) static IS_LEADER: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("rangedb_placement_is_leader", "1 while this member leads and serves."));

pub(crate) static REPLICATION_LAG: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "rangedb_placement_replication_lag_seconds",
        "How far the slowest link is behind its source; 0 without a link.",
    )
});

pub(crate) static BACKUP_OVERDUE: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "rangedb_placement_backup_overdue_seconds",
        "How much older backups are than their schedule allows.",
    )
});

pub(crate) static BACKUP_RESTORABLE_AGE: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "rangedb_placement_backup_restorable_age_seconds",
        "Age of the last restorable moment; 0 if there is none.",
    )
});

pub(crate) static POSSIBLE_LOSS: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "rangedb_placement_possible_loss",
        "1 for a day after ranges were recovered from a power failure that may have lost writes.",
    )
});

pub(crate) static LEADER_TERMS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rangedb_placement_leader_terms_total", "Leadership terms that this member began.")
});

/// `state`: up | suspect | down
pub(crate) static NODES: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauges("rangedb_placement_nodes", "Registered storage nodes, by liveness.", "state")
});

pub(crate) static RANGES: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("rangedb_placement_ranges", "Ranges of the cluster."));

pub(crate) static RANGES_WITHOUT_LEADER: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge("rangedb_placement_ranges_without_leader", "Ranges whose leader is not known.")
});

pub(crate) static RANGES_MISPLACED: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge("rangedb_placement_ranges_misplaced", "Ranges with a replica outside their tier.")
});

pub(crate) static RANGES_MISPLACED_BLOCKED: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "rangedb_placement_ranges_misplaced_blocked",
        "Ranges with a replica outside their tier for which no node of that tier is available.",
    )
});

pub(crate) static RANGES_UNDER_REPLICATED: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "rangedb_placement_ranges_under_replicated",
        "Ranges with fewer live replicas than wanted.",
    )
});

pub(crate) static NODES_UNREACHABLE: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "rangedb_placement_nodes_unreachable",
        "Storage nodes that are alive, but cannot be reached by other nodes.",
    )
});

pub(crate) static OPERATORS: LazyLock<IntGauge> =
    LazyLock::new(|| gauge("rangedb_placement_operators", "Operators that are running."));

pub(crate) static PENDING: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge("rangedb_placement_pending_work", "Changes that are needed but cannot start.")
});

/// `kind`: bootstrap, or the step of an operator
pub(crate) static COMMANDS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters("rangedb_placement_commands_total", "Commands sent to storage nodes.", "kind")
});

pub(crate) static PLAN_SECONDS: LazyLock<Histogram> =
    LazyLock::new(|| seconds("rangedb_placement_plan_seconds", "Duration of planning."));

/// `kind`: node | timestamps | levels | watch_nodes | watch_ranges | watch_meta
pub(crate) static STREAMS: LazyLock<IntGaugeVec> =
    LazyLock::new(|| gauges("rangedb_placement_streams", "Open streams.", "kind"));

pub(crate) static HEARTBEATS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rangedb_placement_heartbeats_total", "Heartbeats received from storage nodes.")
});

/// `outcome`: accepted | refused
pub(crate) static REGISTRATIONS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters(
        "rangedb_placement_registrations_total",
        "Storage nodes that opened their stream.",
        "outcome",
    )
});

pub(crate) static RANGE_REPORTS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "rangedb_placement_range_reports_total",
        "Reported range descriptors that were newer than the stored ones.",
    )
});

pub(crate) static TIMESTAMPS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rangedb_placement_timestamps_total", "Timestamps allocated for nodes and gateways.")
});

pub(crate) static TIMESTAMP_REQUESTS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rangedb_placement_timestamp_requests_total", "Requests for timestamps answered.")
});

pub(crate) static TIMESTAMP_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    seconds(
        "rangedb_placement_timestamp_seconds",
        "Time from the receipt of requests for timestamps to their allocation.",
    )
});

pub(crate) static LOOKUPS: LazyLock<IntCounter> =
    LazyLock::new(|| counter("rangedb_placement_lookups_total", "Lookups of ranges answered."));

pub(crate) static REVISION: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge(
        "rangedb_placement_metadata_revision",
        "Revision of the metadata that the leader has applied.",
    )
});

/// Registers every metric at the start, so that dashboards have values before the first event.
pub(crate) fn show_all() {
    let gauges = [
        &BACKUP_OVERDUE,
        &BACKUP_RESTORABLE_AGE,
        &IS_LEADER,
        &POSSIBLE_LOSS,
        &RANGES,
        &RANGES_WITHOUT_LEADER,
        &RANGES_UNDER_REPLICATED,
        &RANGES_MISPLACED,
        &RANGES_MISPLACED_BLOCKED,
        &REPLICATION_LAG,
        &NODES_UNREACHABLE,
        &OPERATORS,
        &PENDING,
        &REVISION,
    ];
    for gauge in gauges {
        LazyLock::force(gauge);
    }
    for counter in
        [&LEADER_TERMS, &HEARTBEATS, &RANGE_REPORTS, &TIMESTAMPS, &TIMESTAMP_REQUESTS, &LOOKUPS]
    {
        LazyLock::force(counter);
    }
    for histogram in [&PLAN_SECONDS, &TIMESTAMP_SECONDS] {
        LazyLock::force(histogram);
    }
    for state in ["up", "suspect", "down"] {
        NODES.with_label_values(&[state]);
    }
    for kind in ["node", "timestamps", "levels", "watch_nodes", "watch_ranges", "watch_meta"] {
        STREAMS.with_label_values(&[kind]);
    }
    for kind in [
        "bootstrap",
        "add_learner",
        "remove",
        "change_voters",
        "leave_joint",
        "transfer_leader",
        "split",
        "merge",
        "abort_merge",
    ] {
        COMMANDS.with_label_values(&[kind]);
    }
    for outcome in ["accepted", "refused"] {
        REGISTRATIONS.with_label_values(&[outcome]);
    }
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
        show_all();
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
        ] {
            assert!(names.contains(&name), "{name} is missing: {names:?}");
        }
    }
}
