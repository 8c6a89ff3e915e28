//! Metrics of writes.

use prometheus::{
    Histogram, IntCounter, IntCounterVec, IntGauge, exponential_buckets, register_histogram,
    register_int_counter, register_int_counter_vec, register_int_gauge,
};
use std::sync::LazyLock;

const ONCE: &str = "every metric has a unique name";

fn buckets() -> Vec<f64> {
    exponential_buckets(0.000_05, 3.0, 11).expect("start, factor and count are positive")
}

/// Writes by path: `plain` (nothing was read) or `checked` (they waited or read first).
pub static PATHS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    register_int_counter_vec!(
        "rangedb_node_write_paths_total",
        "Writes by whether they waited or read the engine before the proposal",
        &["path"]
    )
    .expect(ONCE)
});

pub static LATCH_WAIT: LazyLock<Histogram> = LazyLock::new(|| {
    register_histogram!(
        "rangedb_node_write_latch_wait_seconds",
        "Time writes wait for writes of the same keys",
        buckets()
    )
    .expect(ONCE)
});

pub static TIMESTAMP_WAIT: LazyLock<Histogram> = LazyLock::new(|| {
    register_histogram!(
        "rangedb_node_write_timestamp_wait_seconds",
        "Time writes wait for a timestamp",
        buckets()
    )
    .expect(ONCE)
});

pub static TIMESTAMPS_DISCARDED: LazyLock<IntCounter> = LazyLock::new(|| {
    register_int_counter!(
        "rangedb_node_write_timestamps_discarded_total",
        "Timestamps of writes that were discarded because a read was served above them"
    )
    .expect(ONCE)
});

pub static UNSETTLED: LazyLock<IntGauge> = LazyLock::new(|| {
    register_int_gauge!("rangedb_node_write_unsettled", "Writes that hold or wait for a latch")
        .expect(ONCE)
});

/// Attempts that an earlier attempt had already applied.
pub static ALREADY_APPLIED: LazyLock<IntCounter> = LazyLock::new(|| {
    register_int_counter!(
        "rangedb_node_write_already_applied_total",
        "Attempts that were answered with the result of an earlier attempt"
    )
    .expect(ONCE)
});

pub static FENCES: LazyLock<IntCounter> = LazyLock::new(|| {
    register_int_counter!("rangedb_node_write_fences_total", "Requests that were fenced off")
        .expect(ONCE)
});

pub static INCREMENT_ROUNDS: LazyLock<IntCounter> = LazyLock::new(|| {
    register_int_counter!(
        "rangedb_node_write_increment_rounds_total",
        "Proposals of increments; each combines those that waited for one key"
    )
    .expect(ONCE)
});

/// Registers every metric at zero.
pub fn register() {
    for label in ["plain", "checked"] {
        let _ = PATHS.with_label_values(&[label]);
    }
    LazyLock::force(&LATCH_WAIT);
    LazyLock::force(&TIMESTAMP_WAIT);
    LazyLock::force(&TIMESTAMPS_DISCARDED);
    LazyLock::force(&UNSETTLED);
    LazyLock::force(&ALREADY_APPLIED);
    LazyLock::force(&FENCES);
    LazyLock::force(&INCREMENT_ROUNDS);
}
