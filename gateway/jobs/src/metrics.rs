//! The metrics of links and restores. Placement reports the lag of links, because the gateway that should execute one
//! may be gone.

rangedb_types::metrics! {
    pub(crate) static LOST_WRITES: IntCounter("rangedb_gateway_replication_lost_writes_total"),
        "Writes of another cluster that two-way links dropped, because this cluster has newer ones.";
    pub(crate) static RESTORE_CHECKSUMS: IntCounter("rangedb_gateway_restore_checksums_total"),
        "Batches of restores that were confirmed by checksums, without a get of each key.";
}
