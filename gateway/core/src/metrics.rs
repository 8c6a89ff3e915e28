//! The metrics of the data path. Several gateways in one process share them.

use crate::admission::{Priority, Requester};
use crate::costs::{CallCosts, FinishedCall, counting_examined};
use crate::errors::Failure;
use prometheus::{Histogram, IntCounter, exponential_buckets};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use strum::IntoEnumIterator as _;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

rangedb_types::metrics! {
    static REQUESTS: IntCounterVec("rangedb_gateway_requests_total", &["method", "code"]),
        "Finished calls, also those of shared requests and Pipelines.";
    static DURATIONS: HistogramVec("rangedb_gateway_request_seconds", &["method"], duration_buckets()),
        "From receipt to answer; a Range counts until its last page.";
    pub static RESOLVER_STEPS: IntCounter("rangedb_gateway_resolver_steps_total"),
        "Steps of decided transactions that were passed to the resolver of a range.";
    /// An alert uses the reason `overloaded`, so that series exists before its first event.
    pub static RETRIES: IntCounterVec("rangedb_gateway_retries_total", &["reason"]) for ["overloaded"],
        "Repeated attempts.";
    static REFUSALS: IntCounterVec("rangedb_gateway_refused_total", &["priority"]),
        "Requests that were refused because a storage node or the gateway is overloaded.";
    pub static QUEUED_CONFLICTS: IntCounterVec("rangedb_gateway_queued_conflicts_total", &["result"]) for ["turn", "timeout", "refused"],
        "Lost attempts of transactions, by how their wait in the queues of their keys ended.";
    pub static RESERVATIONS: IntCounterVec("rangedb_gateway_span_reservations_total", &["result"]) for ["granted", "refused"],
        "Attempts of transactions that asked to reserve their spans after several conflicts.";
    pub static REPLICA_READS: IntCounterVec("rangedb_gateway_replica_reads_total", &["answered_by"]),
        "Stale and follower reads, by the kind of replica that answered.";
    pub static WATCHES: IntGauge("rangedb_gateway_watches"),
        "Open watches.";
    pub static WATCH_FEEDS: IntGauge("rangedb_gateway_watch_feeds"),
        "Spans whose changes the gateway follows for all watches together.";
    pub static WATCH_CHANGES: IntCounter("rangedb_gateway_watch_changes_total"),
        "Changes that were sent to clients of watches.";
    pub static WATCH_QUEUE_BYTES: IntGauge("rangedb_gateway_watch_queue_bytes"),
        "Size of the changes that wait for clients of watches.";
    pub static WATCHES_TOO_SLOW: IntCounter("rangedb_gateway_watches_too_slow_total"),
        "Watches that ended because their clients read more slowly than keys change.";
    pub static FORWARDED_CALLS: IntCounterVec("rangedb_gateway_forwarded_calls_total", &["result"]) for ["answered", "declined", "lost"],
        "Calls that were handed to the gateway beside the leaders of their keys.";
    pub static ROUTE_HITS: IntCounter("rangedb_gateway_route_hits_total"),
        "Routes found in the cache.";
    pub static ABANDONED_RESOLVED: IntCounter("rangedb_gateway_abandoned_resolved_total"),
        "Intents and primaries of abandoned transactions that this gateway resolved.";
    pub static READS_THROUGH_INTENTS: IntCounter("rangedb_gateway_reads_through_intents_total"),
        "Reads that were repeated to take the intents of a committed transaction for versions";
    pub static ROUTE_MISSES: IntCounter("rangedb_gateway_route_misses_total"),
        "Routes that were not in the cache.";
    pub static ROUTE_FETCHES: IntCounterVec("rangedb_gateway_route_fetches_total", &["result"]),
        "Lookups at placement.";
    pub static ROUTE_UPDATES: IntCounter("rangedb_gateway_route_updates_total"),
        "Cached routes updated by changes that placement announced.";
    pub static ROUTES_CACHED: IntGauge("rangedb_gateway_routes_cached"),
        "Ranges in the route cache.";
    pub static NODE_STREAMS_UP: IntGauge("rangedb_gateway_node_streams_up"),
        "Open streams to storage nodes.";
    pub static NODE_STREAMS_BROKEN: IntCounter("rangedb_gateway_node_streams_broken_total"),
        "Streams to storage nodes that ended.";
    pub static NODE_MESSAGES: IntCounter("rangedb_gateway_node_messages_total"),
        "Messages sent to storage nodes; each holds many requests.";
    pub static IN_FLIGHT: IntGauge("rangedb_gateway_node_requests_in_flight"),
        "Requests queued for or sent to storage nodes.";
    pub static WINDOW_REQUESTS: IntGauge("rangedb_gateway_node_window_requests"),
        "How many requests may be sent to storage nodes at a time.";
    pub static HELD_BACK: IntGauge("rangedb_gateway_node_requests_held_back"),
        "Requests that wait because a storage node is overloaded.";
    pub static BULK_WAIT: Counter("rangedb_gateway_bulk_wait_seconds_total"),
        "Time for which batches of bulk work have waited for the write backlog of storage nodes.";
    pub static QUEUE_BYTES: IntGauge("rangedb_gateway_node_queue_bytes"),
        "Bytes of requests not yet passed to a stream.";
}

// These series are resolved once, so that a request makes no lookup by label.
pub static REFUSED: LazyLock<[IntCounter; Priority::ALL.len()]> =
    LazyLock::new(|| Priority::ALL.map(|priority| REFUSALS.with_label_values(&[priority.into()])));
static METHODS: LazyLock<Vec<CallSeries>> =
    LazyLock::new(|| Method::iter().map(|method| CallSeries::of(method.into())).collect());

/// Registers every metric at zero, with the series of all priorities and methods.
pub fn register_series() {
    register();
    LazyLock::force(&REFUSED);
    LazyLock::force(&METHODS);
}

fn duration_buckets() -> Vec<f64> {
    exponential_buckets(0.000_1, 2.0, 17).expect("start, factor and count are valid")
}

/// The public data calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumIter, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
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
    BeginAgain,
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

/// Records a finished call.
pub fn record_request(method: Method, code: Code, took: Duration) {
    METHODS[method as usize].record(code, took);
}

/// The counts and durations of one kind of call.
pub struct CallSeries {
    method: &'static str,
    requests_ok: IntCounter,
    durations: Histogram,
}

/// Times a call, and records it when dropped. The call counts as cancelled unless [`Self::record`] has set a status
/// code.
pub struct CallTimer<'a> {
    series: &'a CallSeries,
    began: Instant,
    code: Code,
    /// The log of slow calls, and the number of the caller.
    log: Option<(Arc<CallCosts>, u64)>,
    rows_examined: u64,
}

impl CallSeries {
    /// Registers the series with this `method` label. Takes a name, because calls that only some gateways serve have no
    /// [`Method`].
    pub fn of(method: &'static str) -> Self {
        Self {
            method,
            requests_ok: REQUESTS.with_label_values(&[method, code_name(Code::Ok)]),
            durations: DURATIONS.with_label_values(&[method]),
        }
    }

    /// Counts a call without its duration.
    pub fn count(&self, code: Code) {
        rangedb_host::load::count_gateway_request();
        match code {
            Code::Ok => self.requests_ok.inc(),
            code => REQUESTS.with_label_values(&[self.method, code_name(code)]).inc(),
        }
    }

    fn record(&self, code: Code, took: Duration) {
        self.count(code);
        self.durations.observe(took.as_secs_f64());
    }

    pub fn start(&self) -> CallTimer<'_> {
        let (began, code) = (Instant::now(), Code::Cancelled);
        CallTimer { series: self, began, code, log: None, rows_examined: 0 }
    }
}

impl CallTimer<'_> {
    pub fn start(method: Method) -> Self {
        METHODS[method as usize].start()
    }

    /// Logs the call of the present requester if it is slow. Not for calls that last as long as their clients like.
    #[must_use]
    pub fn logged_in(mut self, costs: &Arc<CallCosts>) -> Self {
        self.log = Some((Arc::clone(costs), Requester::current().caller));
        self
    }

    /// Runs a part of the call, and counts the rows that its range reads and queries examine.
    pub fn counting<F: Future + Unpin>(&mut self, work: F) -> impl Future<Output = F::Output> {
        counting_examined(&mut self.rows_examined, work)
    }

    /// Records the call, and converts a failure into a status.
    pub fn finish<T>(self, result: Result<T, Failure>) -> Result<Response<T>, Status> {
        self.record(result.as_ref().map_or_else(Failure::code, |_| Code::Ok));
        Ok(Response::new(result?))
    }

    pub fn record(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for CallTimer<'_> {
    fn drop(&mut self) {
        let took = self.began.elapsed();
        self.series.record(self.code, took);
        if let Some((costs, caller)) = &self.log {
            costs.log_if_slow(&FinishedCall {
                caller: *caller,
                operation: self.series.method,
                result: code_name(self.code),
                took,
                rows_examined: self.rows_examined,
            });
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The recorded calls with this code, of a method that no other test uses.
    fn counted(code: &str) -> f64 {
        let families = prometheus::gather();
        let family = families.iter().find(|it| it.get_name() == "rangedb_gateway_requests_total");
        let metrics = family.map(|family| family.get_metric()).unwrap_or_default();
        let wanted = |metric: &&prometheus::proto::Metric| {
            let labels: Vec<_> = metric.get_label().iter().map(|label| label.get_value()).collect();
            labels.contains(&"commit_status") && labels.contains(&code)
        };
        metrics.iter().find(wanted).map_or(0.0, |metric| metric.get_counter().get_value())
    }

    #[tokio::test]
    async fn a_call_whose_client_disconnects_counts_as_cancelled() {
        let start = || CallTimer::start(Method::CommitStatus);
        let before = ["ok", "cancelled", "unavailable"].map(counted);
        let call = start();
        let served = async move {
            std::future::pending::<()>().await;
            call.finish(Ok(()))
        };
        let gone = tokio::time::timeout(std::time::Duration::from_millis(1), served).await;
        assert!(gone.is_err());
        assert!(start().finish(Ok(())).is_ok());
        let away = Failure::PlacementUnavailable { why: String::new() };
        assert!(start().finish::<()>(Err(away)).is_err());
        let after = ["ok", "cancelled", "unavailable"].map(counted);
        assert_eq!(after, before.map(|count| count + 1.0));
    }
}
