//! Metrics of writes.

fn buckets() -> Vec<f64> {
    prometheus::exponential_buckets(0.000_05, 3.0, 11)
        .expect("start, factor and count are positive")
}

rangedb_types::metrics! {
    /// Writes by path: `plain` (nothing was read) or `checked` (they waited or read first).
    pub static PATHS: IntCounterVec("rangedb_node_write_paths_total", &["path"]) for ["plain", "checked"],
        "Writes by whether they waited or read the engine before the proposal";
    pub static LATCH_WAIT: Histogram("rangedb_node_write_latch_wait_seconds", buckets()),
        "Time writes wait for writes of the same keys";
    pub static TIMESTAMP_WAIT: Histogram("rangedb_node_write_timestamp_wait_seconds", buckets()),
        "Time writes wait for a timestamp";
    pub static TIMESTAMPS_DISCARDED: IntCounter("rangedb_node_write_timestamps_discarded_total"),
        "Timestamps of writes that were discarded because a read was served above them";
    pub static UNSETTLED: IntGauge("rangedb_node_write_unsettled"),
        "Writes that hold or wait for a latch";
    /// Counts the attempts that found their write already applied by another attempt.
    pub static ALREADY_APPLIED: IntCounter("rangedb_node_write_already_applied_total"),
        "Attempts that were answered with the result of an earlier attempt";
    pub static ALIGNED: IntCounter("rangedb_node_write_aligned_total"),
        "Conditional writes of the etcd API that were proposed";
    pub static CHAINED: IntCounter("rangedb_node_write_chained_total"),
        "Puts of the etcd API that were proposed while they shared their latch with an earlier put";
    pub static FENCES: IntCounter("rangedb_node_write_fences_total"),
        "Requests that were fenced off";
    pub static INCREMENT_ROUNDS: IntCounter("rangedb_node_write_increment_rounds_total"),
        "Proposals of increments; each combines those that waited for one key";
}
