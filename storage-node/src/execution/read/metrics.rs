//! Metrics of reads.

fn buckets() -> Vec<f64> {
    prometheus::exponential_buckets(0.000_01, 3.0, 12)
        .expect("start, factor and count are positive")
}

rangedb_types::metrics! {
    pub static POOL_QUEUED: IntGauge("rangedb_node_read_pool_queued"),
        "Reads that wait for a thread";
    pub static POOL_WAIT: Histogram("rangedb_node_read_pool_wait_seconds", buckets()),
        "Time reads wait for a thread";
    pub static QUERY_QUEUED: IntGauge("rangedb_node_query_pool_queued"),
        "Pages of queries that wait for a thread";
    pub static QUERY_WAIT: Histogram("rangedb_node_query_pool_wait_seconds", buckets()),
        "Time pages of queries wait for a thread";
    /// Examined rows by how they were found: `scan` or `index`.
    pub static QUERY_ROWS: IntCounterVec("rangedb_node_query_rows_examined_total", &["by"]) for ["scan", "index"],
        "Rows on which queries have evaluated their filter, by how they were found";
    /// Reads by how their leadership was confirmed: `lease` or `read_index`.
    pub static CONFIRMED: IntCounterVec("rangedb_node_read_confirmations_total", &["by"]) for ["lease", "read_index"],
        "Reads by how the leadership was confirmed";
    pub static WRITES_AWAITED: Histogram("rangedb_node_read_writes_awaited_seconds", buckets()),
        "Time reads wait for writes that they must show";
    pub static INTENTS_AWAITED: IntCounter("rangedb_node_read_intents_awaited_total"),
        "Intents that were removed while a read waited for them, which saved a status check";
    pub static METADATA_LOADED: IntCounter("rangedb_node_read_metadata_loaded_total"),
        "How often the metadata of a range (fences, range tombstones, safe point) was not in its cache";
    pub static CACHED_GETS: IntCounter("rangedb_node_cached_gets_total"),
        "Gets that were answered from the version cache, without a read thread";
    /// Histories by how their changes were found: in the `log`, by a `scan` of the data, in the `index` by version, or in
    /// the `list` that an earlier page has left.
    pub static HISTORIES: IntCounterVec("rangedb_node_histories_total", &["by"]) for ["log", "scan", "index", "list"],
        "Pages of changes that were read for watches, by where they were found";
}
