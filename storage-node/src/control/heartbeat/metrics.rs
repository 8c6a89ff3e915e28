//! Metrics of the connection to placement.

rangedb_types::metrics! {
    pub static NODE_ID: IntGauge("rangedb_node_id"),
        "The id that placement gave this node";
    pub static SESSIONS: IntCounter("rangedb_node_placement_sessions_total"),
        "Streams to placement on which the node was registered";
    pub static HEARTBEATS: IntCounter("rangedb_node_heartbeats_total"),
        "Heartbeats sent to placement";
    pub static COMMANDS: IntCounterVec("rangedb_node_placement_commands_total", &["command"])
        for ["bootstrap", "change_replicas", "transfer_leader", "config", "nodes", "keyspaces"],
        "Commands received from placement";
    pub static REPLICAS: IntGauge("rangedb_node_replicas"),
        "Replicas on this node";
    pub static LEADERS: IntGauge("rangedb_node_leaders"),
        "Replicas on this node that lead";
    pub static BUSY: Gauge("rangedb_node_busy_ratio"),
        "Use of the fullest of the node's CPU quota, processors, threads and disk";
    pub static DISK: IntGaugeVec("rangedb_node_disk_bytes", &["what"]) for ["used", "available", "capacity"],
        "The disk of the data folder";
}
