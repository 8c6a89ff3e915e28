//! The gateway's metrics: one set per process, in the default registry.

use crate::admission::Priority;
use prometheus::core::Collector;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, Opts,
    exponential_buckets,
};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tonic::Code;

/// The public data calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    Get,
    BatchGet,
    Put,
    Delete,
    Increment,
    DeleteRange,
    Range,
    CommitStatus,
    Begin,
    Commit,
    Rollback,
    Batch,
    Acquire,
    TakeSnapshot,
    Renew,
    Conditional,
    Watch,
    Query,
}

impl Method {
    const ALL: [Self; 18] = [
        Self::Get,
        Self::BatchGet,
        Self::Put,
        Self::Delete,
        Self::Increment,
        Self::DeleteRange,
        Self::Range,
        Self::CommitStatus,
        Self::Begin,
        Self::Commit,
        Self::Rollback,
        Self::Batch,
        Self::Acquire,
        Self::TakeSnapshot,
        Self::Renew,
        Self::Conditional,
        Self::Watch,
        Self::Query,
    ];

    /// Label of metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::BatchGet => "batch_get",
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Increment => "increment",
            Self::DeleteRange => "delete_range",
            Self::Range => "range",
            Self::CommitStatus => "commit_status",
            Self::Begin => "begin",
            Self::Commit => "commit",
            Self::Rollback => "rollback",
            Self::Batch => "batch",
            Self::Acquire => "acquire",
            Self::TakeSnapshot => "take_snapshot",
            Self::Renew => "renew",
            Self::Conditional => "conditional",
            Self::Watch => "watch",
            Self::Query => "query",
        }
    }
}

/// Handles that are resolved once, so that the hot path does no lookup by label.
pub struct Metrics {
    requests: IntCounterVec,
    requests_ok: [IntCounter; Method::ALL.len()],
    durations: [Histogram; Method::ALL.len()],
    all_durations: HistogramVec,
    pub retries: IntCounterVec,
    pub replica_reads: IntCounterVec,
    pub route_hits: IntCounter,
    pub route_misses: IntCounter,
    pub abandoned_resolved: IntCounter,
    pub replication_lost_writes: IntCounter,
    pub commits_without_reads: IntCounter,
    pub audit_dropped: IntCounter,
    pub audit_failing: IntGauge,
    pub route_fetches: IntCounterVec,
    pub route_updates: IntCounter,
    pub routes_cached: IntGauge,
    pub node_streams_up: IntGauge,
    pub node_streams_broken: IntCounter,
    pub node_messages: IntCounter,
    pub in_flight: IntGauge,
    /// By [`Priority`].
    pub refused: [IntCounter; Priority::ALL.len()],
    pub window_requests: IntGauge,
    pub held_back: IntGauge,
    pub queue_bytes: IntGauge,
    pub pipeline_streams: IntGauge,
    pub pipeline_operations: IntCounter,
    pub pipeline_messages_in: IntCounter,
    pub pipeline_messages_out: IntCounter,
    pub range_pages: IntCounter,
    /// It also decides how many ranges each of them reads at a time.
    pub queries: IntGauge,
    pub query_bytes: IntCounter,
    pub recent_timestamp: IntGauge,
    pub watches: IntGauge,
    pub watch_feeds: IntGauge,
    pub watch_changes: IntCounter,
    pub watch_queue_bytes: IntGauge,
    pub watches_too_slow: IntCounter,
}

static SHARED: LazyLock<Arc<Metrics>> = LazyLock::new(|| Arc::new(Metrics::register()));

impl Metrics {
    /// The metrics of this process; several gateways in one process share them.
    #[must_use]
    pub fn shared() -> Arc<Self> {
        Arc::clone(&SHARED)
    }

    /// Records a finished call or Pipeline operation.
    pub fn record_request(&self, method: Method, code: Code, took: Duration) {
        if code == Code::Ok {
            self.requests_ok[method as usize].inc();
        } else {
            self.requests.with_label_values(&[method.name(), code_name(code)]).inc();
        }
        self.durations[method as usize].observe(took.as_secs_f64());
    }

    /// The series of a call that is no [`Method`], because only some gateways serve it.
    #[must_use]
    pub fn series_of(&self, method: &'static str) -> CallSeries {
        CallSeries {
            method,
            requests: self.requests.clone(),
            requests_ok: self.requests.with_label_values(&[method, code_name(Code::Ok)]),
            durations: self.all_durations.with_label_values(&[method]),
        }
    }

    // tidy: long because it is one list: every metric.
    fn register() -> Self {
        let requests = counters(
            "rangedb_gateway_requests_total",
            "Finished calls and Pipeline operations.",
            &["method", "code"],
        );
        let durations = histograms(
            "rangedb_gateway_request_seconds",
            "From receipt to answer; a Range counts until its last page.",
            &["method"],
        );
        let retries = counters("rangedb_gateway_retries_total", "Repeated attempts.", &["reason"]);
        // An alert uses this series, so it exists before its first event.
        retries.with_label_values(&["overloaded"]);
        let pipeline_messages = counters(
            "rangedb_gateway_pipeline_messages_total",
            "Messages on Pipeline streams.",
            &["direction"],
        );
        let refused = counters(
            "rangedb_gateway_refused_total",
            "Requests that were refused because a storage node or the gateway is overloaded.",
            &["priority"],
        );
        Self {
            requests_ok: Method::ALL
                .map(|method| requests.with_label_values(&[method.name(), code_name(Code::Ok)])),
            requests,
            durations: Method::ALL.map(|method| durations.with_label_values(&[method.name()])),
            all_durations: durations,
            retries,
            replica_reads: counters(
                "rangedb_gateway_replica_reads_total",
                "Stale and follower reads, by the kind of replica that answered.",
                &["answered_by"],
            ),
            watches: gauge("rangedb_gateway_watches", "Open watches."),
            watch_feeds: gauge(
                "rangedb_gateway_watch_feeds",
                "Spans whose changes the gateway follows for all watches together.",
            ),
            watch_changes: counter(
                "rangedb_gateway_watch_changes_total",
                "Changes that were sent to clients of watches.",
            ),
            watch_queue_bytes: gauge(
                "rangedb_gateway_watch_queue_bytes",
                "Size of the changes that wait for clients of watches.",
            ),
            watches_too_slow: counter(
                "rangedb_gateway_watches_too_slow_total",
                "Watches that ended because their clients read more slowly than keys change.",
            ),
            route_hits: counter("rangedb_gateway_route_hits_total", "Routes found in the cache."),
            audit_dropped: counter(
                "rangedb_gateway_audit_dropped_total",
                "Refusals and logins that were not written to the audit log, because it is slow or fails.",
            ),
            audit_failing: gauge(
                "rangedb_gateway_audit_failing",
                "1 while the audit log cannot be written; changes of the cluster are refused.",
            ),
            replication_lost_writes: counter(
                "rangedb_gateway_replication_lost_writes_total",
                "Writes of another cluster that two-way links dropped, because this cluster has newer ones.",
            ),
            abandoned_resolved: counter(
                "rangedb_gateway_abandoned_resolved_total",
                "Intents and primaries of abandoned transactions that this gateway resolved.",
            ),
            commits_without_reads: counter(
                "rangedb_gateway_commits_without_reads_total",
                "Commit calls that were checked as snapshot: Begin named no level, and they had no reads.",
            ),
            route_misses: counter(
                "rangedb_gateway_route_misses_total",
                "Routes that were not in the cache.",
            ),
            route_fetches: counters(
                "rangedb_gateway_route_fetches_total",
                "Lookups at placement.",
                &["result"],
            ),
            route_updates: counter(
                "rangedb_gateway_route_updates_total",
                "Cached routes updated by changes that placement announced.",
            ),
            routes_cached: gauge("rangedb_gateway_routes_cached", "Ranges in the route cache."),
            node_streams_up: gauge(
                "rangedb_gateway_node_streams_up",
                "Open streams to storage nodes.",
            ),
            node_streams_broken: counter(
                "rangedb_gateway_node_streams_broken_total",
                "Streams to storage nodes that ended.",
            ),
            node_messages: counter(
                "rangedb_gateway_node_messages_total",
                "Messages sent to storage nodes; each holds many requests.",
            ),
            in_flight: gauge(
                "rangedb_gateway_node_requests_in_flight",
                "Requests queued for or sent to storage nodes.",
            ),
            refused: Priority::ALL.map(|priority| refused.with_label_values(&[priority.into()])),
            window_requests: gauge(
                "rangedb_gateway_node_window_requests",
                "How many requests may be sent to storage nodes at a time.",
            ),
            held_back: gauge(
                "rangedb_gateway_node_requests_held_back",
                "Requests that wait because a storage node is overloaded.",
            ),
            queue_bytes: gauge(
                "rangedb_gateway_node_queue_bytes",
                "Bytes of requests not yet passed to a stream.",
            ),
            pipeline_streams: gauge("rangedb_gateway_pipeline_streams", "Open Pipeline streams."),
            pipeline_operations: counter(
                "rangedb_gateway_pipeline_operations_total",
                "Operations received on Pipeline streams.",
            ),
            pipeline_messages_in: pipeline_messages.with_label_values(&["in"]),
            pipeline_messages_out: pipeline_messages.with_label_values(&["out"]),
            range_pages: counter("rangedb_gateway_range_pages_total", "Pages of range reads sent."),
            queries: gauge("rangedb_gateway_queries", "Queries in progress."),
            query_bytes: counter(
                "rangedb_gateway_query_received_bytes_total",
                "Size of the answers of storage nodes to queries.",
            ),
            recent_timestamp: gauge(
                "rangedb_gateway_recent_timestamp_seconds",
                "Physical part of the newest timestamp known, seconds since 1970.",
            ),
        }
    }
}

/// The counts and durations of one kind of call.
pub struct CallSeries {
    method: &'static str,
    requests: IntCounterVec,
    requests_ok: IntCounter,
    durations: Histogram,
}

/// A call in progress. It is recorded when this is dropped; as cancelled, unless it has got a code.
pub struct SeriesTimer<'a> {
    series: &'a CallSeries,
    began: Instant,
    code: Code,
}

impl CallSeries {
    #[must_use]
    pub fn start(&self) -> SeriesTimer<'_> {
        SeriesTimer { series: self, began: Instant::now(), code: Code::Cancelled }
    }
}

impl SeriesTimer<'_> {
    pub fn record(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for SeriesTimer<'_> {
    fn drop(&mut self) {
        let CallSeries { method, requests, requests_ok, durations } = self.series;
        match self.code {
            Code::Ok => requests_ok.inc(),
            code => requests.with_label_values(&[*method, code_name(code)]).inc(),
        }
        durations.observe(self.began.elapsed().as_secs_f64());
    }
}

const fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "ok",
        Code::Cancelled => "cancelled",
        Code::Unknown => "unknown",
        Code::InvalidArgument => "invalid_argument",
        Code::DeadlineExceeded => "deadline_exceeded",
        Code::NotFound => "not_found",
        Code::AlreadyExists => "already_exists",
        Code::PermissionDenied => "permission_denied",
        Code::ResourceExhausted => "resource_exhausted",
        Code::FailedPrecondition => "failed_precondition",
        Code::Aborted => "aborted",
        Code::OutOfRange => "out_of_range",
        Code::Unimplemented => "unimplemented",
        Code::Internal => "internal",
        Code::Unavailable => "unavailable",
        Code::DataLoss => "data_loss",
        Code::Unauthenticated => "unauthenticated",
    }
}

fn registered<C: Collector + Clone + 'static>(collector: prometheus::Result<C>) -> C {
    let collector = collector.expect("metric names and labels are constants");
    prometheus::register(Box::new(collector.clone())).expect("registered once per process");
    collector
}

fn counter(name: &str, help: &str) -> IntCounter {
    registered(IntCounter::new(name, help))
}

fn gauge(name: &str, help: &str) -> IntGauge {
    registered(IntGauge::new(name, help))
}

fn counters(name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    registered(IntCounterVec::new(Opts::new(name, help), labels))
}

fn histograms(name: &str, help: &str, labels: &[&str]) -> HistogramVec {
    let buckets = exponential_buckets(0.000_1, 2.0, 17).expect("start, factor and count are valid");
    registered(HistogramVec::new(HistogramOpts::new(name, help).buckets(buckets), labels))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_metrics_is_known() {
        let metrics = Metrics::shared();
        metrics.record_request(Method::Get, Code::Unavailable, Duration::from_millis(1));
        metrics.retries.with_label_values(&["lost"]).inc();
        metrics.route_fetches.with_label_values(&["ok"]).inc();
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
            "rangedb_gateway_commits_without_reads_total",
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
            "rangedb_gateway_range_pages_total",
            "rangedb_gateway_recent_timestamp_seconds",
            "rangedb_gateway_refused_total",
            "rangedb_gateway_replication_lost_writes_total",
            "rangedb_gateway_request_seconds",
            "rangedb_gateway_requests_total",
            "rangedb_gateway_retries_total",
            "rangedb_gateway_route_fetches_total",
            "rangedb_gateway_route_hits_total",
            "rangedb_gateway_route_misses_total",
            "rangedb_gateway_route_updates_total",
            "rangedb_gateway_routes_cached",
            "rangedb_gateway_watch_changes_total",
            "rangedb_gateway_watch_feeds",
            "rangedb_gateway_watch_queue_bytes",
            "rangedb_gateway_watches",
            "rangedb_gateway_watches_too_slow_total",
        ];
        assert_eq!(names, expected);
    }
}
