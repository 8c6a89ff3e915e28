//! The metrics of the log store. (raft-engine registers its own metrics in the same registry, including the duration of
//! every fdatasync.)

use prometheus::exponential_buckets;

rangedb_types::metrics! {
    pub static WRITE_SECONDS: Histogram("rangedb_raft_log_write_seconds",
        exponential_buckets(0.000_05, 2.0, 16).expect("valid buckets")),
        "Time of a synced write to the Raft log, fsync included";
    pub static SIZE_BYTES: IntGauge("rangedb_raft_log_size_bytes"),
        "Bytes of the Raft log's files";
    pub static PURGE_FAILURES: IntCounter("rangedb_raft_log_purge_failures_total"),
        "Purges of the Raft log that found unreadable entries";
    pub static CACHE_BYTES: IntGauge("rangedb_raft_log_cache_bytes"),
        "Bytes of recent Raft entries held in memory";
    pub static CACHE_HITS: IntCounter("rangedb_raft_log_cache_hits_total"),
        "Reads of Raft entries answered from memory";
    pub static CACHE_MISSES: IntCounter("rangedb_raft_log_cache_misses_total"),
        "Reads of Raft entries that needed the disk";
}
