//! Metrics of the transport.

rangedb_types::metrics! {
    pub static SENT: IntCounter("rangedb_raft_messages_sent_total"),
        "Raft messages and notices sent";
    pub static SENT_BYTES: IntCounter("rangedb_raft_sent_bytes_total"),
        "Bytes of frames sent to other nodes";
    pub static RECEIVED: IntCounter("rangedb_raft_messages_received_total"),
        "Raft messages and notices received";
    pub static DROPPED: IntCounterVec("rangedb_raft_messages_dropped_total", &["reason"])
        for [dropped::QUEUE_FULL, dropped::NO_ADDRESS, dropped::UNREACHABLE],
        "Raft messages that were not sent, or rejected by the receiver";
    pub static FRAME_MESSAGES: Histogram("rangedb_raft_frame_messages",
        vec![1.0, 2.0, 4.0, 8.0, 16.0, 64.0, 256.0, 1024.0, 4096.0]),
        "Raft messages sent in one frame";
    pub static CONNECTS: IntCounter("rangedb_raft_connects_total"),
        "Connections made to other nodes for Raft messages";
    pub static CONNECTED: IntGauge("rangedb_raft_connected_nodes"),
        "Nodes to which a connection for Raft messages is open";
}

/// Values of the label `reason`: why a message was dropped.
pub(super) mod dropped {
    pub const QUEUE_FULL: &str = "queue_full";
    pub const NO_ADDRESS: &str = "no_address";
    pub const UNREACHABLE: &str = "unreachable";
    pub const DUPLICATE: &str = "duplicate";
    pub const FORBIDDEN: &str = "forbidden";
    pub const MALFORMED: &str = "malformed";
}
