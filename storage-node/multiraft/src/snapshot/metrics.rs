//! Metrics of snapshots.

use prometheus::exponential_buckets;

rangedb_types::metrics! {
    pub static SENT: IntCounter("rangedb_snapshot_sent_total"),
        "Snapshots of ranges sent and installed by the peer";
    pub static RECEIVED: IntCounter("rangedb_snapshot_received_total"),
        "Snapshots of ranges received completely and verified";
    pub static INSTALLED: IntCounter("rangedb_snapshot_installed_total"),
        "Snapshots of ranges installed on this node";
    pub static RESUMED: IntCounter("rangedb_snapshot_resumed_total"),
        "Snapshots whose stream broke and was resumed";
    pub static DAMAGED: IntCounter("rangedb_snapshot_damaged_total"),
        "Snapshots that were refused because their file on this node had a wrong checksum";
    pub static SENT_BYTES: IntCounter("rangedb_snapshot_sent_bytes_total"),
        "Bytes of snapshots sent";
    pub static RECEIVED_BYTES: IntCounter("rangedb_snapshot_received_bytes_total"),
        "Bytes of snapshots received";
    pub static SIZE_BYTES: Histogram("rangedb_snapshot_size_bytes",
        exponential_buckets(65_536.0, 2.0, 21).expect("valid buckets")),
        "Size of each snapshot whose last chunk was received";
    pub static FAILURES: IntCounterVec("rangedb_snapshot_failures_total", &["step"])
        for [failed::SEND, failed::RECEIVE, failed::INSTALL],
        "Snapshots that failed";
    pub static SEND_SECONDS: Histogram("rangedb_snapshot_send_seconds",
        exponential_buckets(0.01, 2.0, 16).expect("valid buckets")),
        "Time to send a snapshot, until the peer installed it";
    pub static INSTALL_SECONDS: Histogram("rangedb_snapshot_install_seconds",
        exponential_buckets(0.01, 2.0, 16).expect("valid buckets")),
        "Time to install a received snapshot";
}

/// Values of the label `step`: what failed.
pub(super) mod failed {
    pub const SEND: &str = "send";
    pub const RECEIVE: &str = "receive";
    pub const INSTALL: &str = "install";
}

/// The number of snapshots that were damaged on this node's disk since the process started.
pub fn damaged_count() -> u64 {
    DAMAGED.get()
}
