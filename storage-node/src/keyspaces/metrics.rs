//! Metrics of key spaces that evict.

use prometheus::{IntCounter, IntGauge, register_int_counter, register_int_gauge};
use std::sync::LazyLock;

const ONCE: &str = "every metric has a unique name";

pub(super) static HITS: LazyLock<IntCounter> = LazyLock::new(|| {
    register_int_counter!(
        "rangedb_node_cache_hits_total",
        "Keys that were read in key spaces with eviction and had a value"
    )
    .expect(ONCE)
});

pub(super) static MISSES: LazyLock<IntCounter> = LazyLock::new(|| {
    register_int_counter!(
        "rangedb_node_cache_misses_total",
        "Keys that were read in key spaces with eviction and had no value"
    )
    .expect(ONCE)
});

pub(super) static EVICTIONS: LazyLock<IntCounter> = LazyLock::new(|| {
    register_int_counter!(
        "rangedb_node_cache_evictions_total",
        "Keys that this node removed because their key space had reached its byte limit"
    )
    .expect(ONCE)
});

pub(super) static LIVE_BYTES: LazyLock<IntGauge> = LazyLock::new(|| {
    register_int_gauge!(
        "rangedb_node_cache_live_bytes",
        "Keys and present values of key spaces with eviction, in the ranges that this node leads"
    )
    .expect(ONCE)
});

pub(super) static CACHE_DISK_BYTES: LazyLock<IntGauge> = LazyLock::new(|| {
    register_int_gauge!(
        "rangedb_node_cache_disk_bytes",
        "Size in table files of this node's replicas of key spaces with eviction"
    )
    .expect(ONCE)
});

/// Registers every metric at zero.
pub(super) fn register() {
    LazyLock::force(&CACHE_DISK_BYTES);
    LazyLock::force(&HITS);
    LazyLock::force(&MISSES);
    LazyLock::force(&EVICTIONS);
    LazyLock::force(&LIVE_BYTES);
}
