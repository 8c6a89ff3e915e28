//! The metrics of links. Placement reports their lag, because the gateway that should execute one may be gone.

rangedb_types::metrics! {
    pub(super) static LOST_WRITES: IntCounter("rangedb_gateway_replication_lost_writes_total"),
        "Writes of another cluster that two-way links dropped, because this cluster has newer ones.";
}
