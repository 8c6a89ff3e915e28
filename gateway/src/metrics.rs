//! The metrics of the public interface, of queries and of the audit log. The other crates of the gateway declare their own.

use prometheus::IntCounter;
use std::sync::LazyLock;

rangedb_types::metrics! {
    pub static AUDIT_DROPPED: IntCounter("rangedb_gateway_audit_dropped_total"),
        "Refusals and logins that were not written to the audit log, because it is slow or fails.";
    pub static AUDIT_FAILING: IntGauge("rangedb_gateway_audit_failing"),
        "1 while the audit log cannot be written; changes of the cluster are refused.";
    pub static RANGE_PAGES: IntCounter("rangedb_gateway_range_pages_total"),
        "Pages of range reads sent.";
    pub static SHARE_REQUESTS: IntCounter("rangedb_gateway_share_requests_total"),
        "Requests that carry several calls.";
    pub static PIPELINE_STREAMS: IntGauge("rangedb_gateway_pipeline_streams"),
        "Open Pipeline streams.";
    pub static PIPELINE_OPERATIONS: IntCounter("rangedb_gateway_pipeline_operations_total"),
        "Calls received in shared requests and on Pipeline streams.";
    static PIPELINE_MESSAGES: IntCounterVec("rangedb_gateway_pipeline_messages_total", &["direction"]) for ["in", "out"],
        "Messages of shared requests and Pipeline streams.";
    pub static QUERIES: IntGauge("rangedb_gateway_queries"),
        "Queries in progress.";
    pub static QUERY_BYTES: IntCounter("rangedb_gateway_query_received_bytes_total"),
        "Size of the answers of storage nodes to queries.";
    pub static RECENT_TIMESTAMP: IntGauge("rangedb_gateway_recent_timestamp_seconds"),
        "Physical part of the newest timestamp known, seconds since 1970.";
}

pub static PIPELINE_MESSAGES_IN: LazyLock<IntCounter> =
    LazyLock::new(|| PIPELINE_MESSAGES.with_label_values(&["in"]));
pub static PIPELINE_MESSAGES_OUT: LazyLock<IntCounter> =
    LazyLock::new(|| PIPELINE_MESSAGES.with_label_values(&["out"]));

/// Registers the metrics of all crates of the gateway at zero.
pub fn register_all() {
    register();
    rangedb_gateway_core::metrics::register_series();
    rangedb_gateway_jobs::metrics::register();
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_gateway_core::metrics::{Method, RETRIES, ROUTE_FETCHES, record_request};
    use std::time::Duration;
    use tonic::Code;

    #[test]
    fn the_list_of_metrics_is_known() {
        register_all();
        record_request(Method::Get, Code::Unavailable, Duration::from_millis(1));
        RETRIES.with_label_values(&["lost"]).inc();
        ROUTE_FETCHES.with_label_values(&["ok"]).inc();
        let mut names: Vec<_> = prometheus::gather()
            .iter()
            .map(|family| family.get_name().to_owned())
            .filter(|name| name.starts_with("rangedb_gateway_"))
            .collect();
        names.sort();
        let expected = [
            "rangedb_gateway_abandoned_resolved_total",
            "rangedb_gateway_audit_dropped_total",
            "rangedb_gateway_audit_failing",
            "rangedb_gateway_bulk_wait_seconds_total",
            "rangedb_gateway_forwarded_calls_total",
            "rangedb_gateway_node_messages_total",
            "rangedb_gateway_node_queue_bytes",
            "rangedb_gateway_node_requests_held_back",
            "rangedb_gateway_node_requests_in_flight",
            "rangedb_gateway_node_streams_broken_total",
            "rangedb_gateway_node_streams_up",
            "rangedb_gateway_node_window_requests",
            "rangedb_gateway_pipeline_messages_total",
            "rangedb_gateway_pipeline_operations_total",
            "rangedb_gateway_pipeline_streams",
            "rangedb_gateway_queries",
            "rangedb_gateway_query_received_bytes_total",
            "rangedb_gateway_queued_conflicts_total",
            "rangedb_gateway_range_pages_total",
            "rangedb_gateway_reads_through_intents_total",
            "rangedb_gateway_recent_timestamp_seconds",
            "rangedb_gateway_refused_total",
            "rangedb_gateway_replication_lost_writes_total",
            "rangedb_gateway_request_seconds",
            "rangedb_gateway_requests_total",
            "rangedb_gateway_resolver_steps_total",
            "rangedb_gateway_restore_checksums_total",
            "rangedb_gateway_retries_total",
            "rangedb_gateway_route_fetches_total",
            "rangedb_gateway_route_hits_total",
            "rangedb_gateway_route_misses_total",
            "rangedb_gateway_route_updates_total",
            "rangedb_gateway_routes_cached",
            "rangedb_gateway_share_requests_total",
            "rangedb_gateway_span_reservations_total",
            "rangedb_gateway_watch_changes_total",
            "rangedb_gateway_watch_feeds",
            "rangedb_gateway_watch_queue_bytes",
            "rangedb_gateway_watches",
            "rangedb_gateway_watches_too_slow_total",
        ];
        assert_eq!(names, expected);
    }
}
