//! Metrics of key spaces that evict.

rangedb_types::metrics! {
    pub static HITS: IntCounter("rangedb_node_cache_hits_total"),
        "Keys that were read in key spaces with eviction and had a value";
    pub static MISSES: IntCounter("rangedb_node_cache_misses_total"),
        "Keys that were read in key spaces with eviction and had no value";
    pub static EVICTIONS: IntCounter("rangedb_node_cache_evictions_total"),
        "Keys that this node removed because their key space had reached its byte limit";
    pub static LIVE_BYTES: IntGauge("rangedb_node_cache_live_bytes"),
        "Keys and present values of key spaces with eviction, in the ranges that this node leads";
    pub static CACHE_DISK_BYTES: IntGauge("rangedb_node_cache_disk_bytes"),
        "Size in table files of this node's replicas of key spaces with eviction";
}
