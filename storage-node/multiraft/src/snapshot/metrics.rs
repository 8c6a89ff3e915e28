//! Metrics of snapshots.

use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec};
use std::sync::LazyLock;

pub(super) struct Metrics {
    pub sent: IntCounter,
    pub received: IntCounter,
    pub installed: IntCounter,
    pub resumed: IntCounter,
    pub damaged: IntCounter,
    pub sent_bytes: IntCounter,
    pub received_bytes: IntCounter,
    pub failures: IntCounterVec,
    pub send_seconds: Histogram,
    pub install_seconds: Histogram,
}

/// Values of the label `step`: what failed.
pub(super) mod failed {
    pub const SEND: &str = "send";
    pub const RECEIVE: &str = "receive";
    pub const INSTALL: &str = "install";
}

/// The number of snapshots that were damaged on this node's disk since the process started.
#[must_use]
pub fn damaged_count() -> u64 {
    Metrics::get().damaged.get()
}

impl Metrics {
    pub fn get() -> &'static Self {
        static METRICS: LazyLock<Metrics> = LazyLock::new(|| {
            let metrics = Metrics::register();
            // The series exist before their first event, so that its increase is seen.
            for label in [failed::SEND, failed::RECEIVE, failed::INSTALL] {
                metrics.failures.with_label_values(&[label]);
            }
            metrics
        });
        &METRICS
    }

    fn register() -> Self {
        let registered = "the name is used once";
        let counter = |name, help| prometheus::register_int_counter!(name, help).expect(registered);
        let seconds = |name, help| {
            let buckets = prometheus::exponential_buckets(0.01, 2.0, 16).expect("valid buckets");
            prometheus::register_histogram!(HistogramOpts::new(name, help).buckets(buckets))
                .expect(registered)
        };
        Self {
            sent: counter(
                "rangedb_snapshot_sent_total",
                "Snapshots of ranges sent and installed by the peer",
            ),
            received: counter(
                "rangedb_snapshot_received_total",
                "Snapshots of ranges received completely and verified",
            ),
            installed: counter(
                "rangedb_snapshot_installed_total",
                "Snapshots of ranges installed on this node",
            ),
            resumed: counter(
                "rangedb_snapshot_resumed_total",
                "Snapshots whose stream broke and was resumed",
            ),
            damaged: counter(
                "rangedb_snapshot_damaged_total",
                "Snapshots that were refused because their file on this node had a wrong checksum",
            ),
            sent_bytes: counter("rangedb_snapshot_sent_bytes_total", "Bytes of snapshots sent"),
            received_bytes: counter(
                "rangedb_snapshot_received_bytes_total",
                "Bytes of snapshots received",
            ),
            failures: prometheus::register_int_counter_vec!(
                "rangedb_snapshot_failures_total",
                "Snapshots that failed",
                &["step"]
            )
            .expect(registered),
            send_seconds: seconds(
                "rangedb_snapshot_send_seconds",
                "Time to send a snapshot, until the peer installed it",
            ),
            install_seconds: seconds(
                "rangedb_snapshot_install_seconds",
                "Time to install a received snapshot",
            ),
        }
    }
}
