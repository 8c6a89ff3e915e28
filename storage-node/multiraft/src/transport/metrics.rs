//! Metrics of the transport.

use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge};
use std::sync::LazyLock;

pub(super) struct Metrics {
    pub sent: IntCounter,
    pub sent_bytes: IntCounter,
    pub received: IntCounter,
    pub dropped: IntCounterVec,
    pub frame_messages: Histogram,
    pub connects: IntCounter,
    pub connected: IntGauge,
}

/// Values of the label `reason`: why a message was dropped.
pub(super) mod dropped {
    pub const QUEUE_FULL: &str = "queue_full";
    pub const NO_ADDRESS: &str = "no_address";
    pub const UNREACHABLE: &str = "unreachable";
    pub const FORBIDDEN: &str = "forbidden";
    pub const MALFORMED: &str = "malformed";
}

impl Metrics {
    pub fn get() -> &'static Self {
        static METRICS: LazyLock<Metrics> = LazyLock::new(|| {
            let metrics = Metrics::register();
            // The series exist before their first event, so that its increase is seen.
            for label in [dropped::QUEUE_FULL, dropped::NO_ADDRESS, dropped::UNREACHABLE] {
                metrics.dropped.with_label_values(&[label]);
            }
            metrics
        });
        &METRICS
    }

    fn register() -> Self {
        let registered = "the name is used once";
        let counter = |name, help| prometheus::register_int_counter!(name, help).expect(registered);
        Self {
            sent: counter("rangedb_raft_messages_sent_total", "Raft messages and notices sent"),
            sent_bytes: counter(
                "rangedb_raft_sent_bytes_total",
                "Bytes of frames sent to other nodes",
            ),
            received: counter(
                "rangedb_raft_messages_received_total",
                "Raft messages and notices received",
            ),
            dropped: prometheus::register_int_counter_vec!(
                "rangedb_raft_messages_dropped_total",
                "Raft messages that were not sent, or rejected by the receiver",
                &["reason"]
            )
            .expect(registered),
            frame_messages: prometheus::register_histogram!(
                HistogramOpts::new(
                    "rangedb_raft_frame_messages",
                    "Raft messages sent in one frame"
                )
                .buckets(vec![1.0, 2.0, 4.0, 8.0, 16.0, 64.0, 256.0, 1024.0, 4096.0])
            )
            .expect(registered),
            connects: counter(
                "rangedb_raft_connects_total",
                "Connections made to other nodes for Raft messages",
            ),
            connected: prometheus::register_int_gauge!(
                "rangedb_raft_connected_nodes",
                "Nodes to which a connection for Raft messages is open"
            )
            .expect(registered),
        }
    }
}
