//! Metrics of reads.

use prometheus::{
    Histogram, IntCounterVec, IntGauge, exponential_buckets, register_histogram,
    register_int_counter_vec, register_int_gauge,
};
use std::sync::LazyLock;

const ONCE: &str = "every metric has a unique name";

fn buckets() -> Vec<f64> {
    exponential_buckets(0.000_01, 3.0, 12).expect("start, factor and count are positive")
}

pub static POOL_QUEUED: LazyLock<IntGauge> = LazyLock::new(|| {
    register_int_gauge!("rangedb_node_read_pool_queued", "Reads that wait for a thread")
        .expect(ONCE)
});

pub static POOL_WAIT: LazyLock<Histogram> = LazyLock::new(|| {
    register_histogram!(
        "rangedb_node_read_pool_wait_seconds",
        "Time reads wait for a thread",
        buckets()
    )
    .expect(ONCE)
});

pub static QUERY_QUEUED: LazyLock<IntGauge> = LazyLock::new(|| {
    register_int_gauge!("rangedb_node_query_pool_queued", "Pages of queries that wait for a thread")
        .expect(ONCE)
});

pub static QUERY_WAIT: LazyLock<Histogram> = LazyLock::new(|| {
    register_histogram!(
        "rangedb_node_query_pool_wait_seconds",
        "Time pages of queries wait for a thread",
        buckets()
    )
    .expect(ONCE)
});

/// By how the rows were found: `scan` or `index`.
pub static QUERY_ROWS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    register_int_counter_vec!(
        "rangedb_node_query_rows_examined_total",
        "Rows on which queries have evaluated their filter, by how they were found",
        &["by"]
    )
    .expect(ONCE)
});

/// Reads by how their leadership was confirmed: `lease` or `read_index`.
pub static CONFIRMED: LazyLock<IntCounterVec> = LazyLock::new(|| {
    register_int_counter_vec!(
        "rangedb_node_read_confirmations_total",
        "Reads by how the leadership was confirmed",
        &["by"]
    )
    .expect(ONCE)
});

pub static WRITES_AWAITED: LazyLock<Histogram> = LazyLock::new(|| {
    register_histogram!(
        "rangedb_node_read_writes_awaited_seconds",
        "Time reads wait for writes that they must show",
        buckets()
    )
    .expect(ONCE)
});

pub static METADATA_LOADED: LazyLock<prometheus::IntCounter> = LazyLock::new(|| {
    prometheus::register_int_counter!(
        "rangedb_node_read_metadata_loaded_total",
        "How often the metadata of a range (fences, range tombstones, safe point) was not in its cache"
    )
    .expect(ONCE)
});

pub static CACHED_GETS: LazyLock<prometheus::IntCounter> = LazyLock::new(|| {
    prometheus::register_int_counter!(
        "rangedb_node_cached_gets_total",
        "Gets that were answered from the version cache, without a read thread"
    )
    .expect(ONCE)
});

/// Histories by how their changes were found: in the `log`, or by a `scan` of the data.
pub static HISTORIES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    register_int_counter_vec!(
        "rangedb_node_histories_total",
        "Pages of changes that were read for watches, by where they were found",
        &["by"]
    )
    .expect(ONCE)
});

/// Registers every metric at zero.
pub fn register() {
    for label in ["log", "scan"] {
        let _ = HISTORIES.with_label_values(&[label]);
    }
    LazyLock::force(&POOL_QUEUED);
    LazyLock::force(&POOL_WAIT);
    LazyLock::force(&QUERY_QUEUED);
    LazyLock::force(&QUERY_WAIT);
    for label in ["scan", "index"] {
        let _ = QUERY_ROWS.with_label_values(&[label]);
    }
    for label in ["lease", "read_index"] {
        let _ = CONFIRMED.with_label_values(&[label]);
    }
    LazyLock::force(&WRITES_AWAITED);
    LazyLock::force(&METADATA_LOADED);
    LazyLock::force(&CACHED_GETS);
}
