//! Metrics of garbage collection.

use prometheus::IntCounter;
use std::sync::LazyLock;

fn counter(name: &str, help: &str) -> IntCounter {
    let counter = IntCounter::new(name, help).expect("the metric's name is valid");
    prometheus::register(Box::new(counter.clone())).expect("the metric is registered once");
    counter
}

pub(super) static VERSIONS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rangedb_node_gc_versions_removed_total", "Records of old versions that were removed.")
});
pub(super) static PASSES: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rangedb_node_gc_passes_total", "Garbage collection passes over ranges.")
});
pub(super) static RECORDS_READ: LazyLock<IntCounter> = LazyLock::new(|| {
    counter("rangedb_node_gc_records_read_total", "Records that garbage collection has read.")
});

pub(super) static ABANDONED: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "rangedb_node_abandoned_found_total",
        "Intents and records of abandoned transactions, counted in every pass until they are resolved.",
    )
});

pub(super) fn register() {
    LazyLock::force(&ABANDONED);
    LazyLock::force(&VERSIONS);
    LazyLock::force(&PASSES);
    LazyLock::force(&RECORDS_READ);
}
