//! Metrics of garbage collection.

rangedb_types::metrics! {
    pub(super) static VERSIONS: IntCounter("rangedb_node_gc_versions_removed_total"),
        "Records of old versions that were removed.";
    pub(super) static PASSES: IntCounter("rangedb_node_gc_passes_total"),
        "Garbage collection passes over ranges.";
    pub(super) static RECORDS_READ: IntCounter("rangedb_node_gc_records_read_total"),
        "Records that garbage collection has read.";
    pub(super) static ABANDONED: IntCounter("rangedb_node_abandoned_found_total"),
        "Intents and records of abandoned transactions, counted in every pass until they are resolved.";
}
