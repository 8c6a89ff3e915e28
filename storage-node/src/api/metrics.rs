//! Metrics of data requests.

use prometheus::{Histogram, IntCounter, exponential_buckets};
use std::sync::LazyLock;
use strum::{EnumCount, VariantNames};

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumCount, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Kind {
    Get,
    Put,
    Delete,
    Increment,
    DeleteRange,
    Scan,
    CommitStatus,
    TransactionStep,
    CloseTimestamp,
    History,
    Query,
    CloseRanges,
    /// A request that could not be decoded.
    Invalid,
}

impl Kind {
    pub(super) const fn label(self) -> &'static str {
        Self::VARIANTS[self as usize]
    }
}

fn buckets(start: f64, factor: f64, count: usize) -> Vec<f64> {
    exponential_buckets(start, factor, count).expect("start, factor and count are positive")
}

rangedb_types::metrics! {
    pub static REQUESTS: IntCounterVec("rangedb_node_requests_total", &["kind", "result"]),
        "Data requests by kind and result";
    static SECONDS: HistogramVec("rangedb_node_request_seconds", &["kind"], buckets(0.000_05, 2.5, 14)),
        "Time from a data request's receipt to its answer";
    pub static STREAMS: IntGauge("rangedb_node_data_streams"), "Open data streams of gateways";
    pub static IN_FLIGHT: IntGauge("rangedb_node_requests_in_flight"), "Data requests whose outcome is not settled yet";
    /// Shows how well answers are combined into messages.
    pub static ANSWERS_PER_MESSAGE: Histogram("rangedb_node_answers_per_message_count", buckets(1.0, 2.0, 11)),
        "Answers in one message";
    pub static REQUESTS_PER_MESSAGE: Histogram("rangedb_node_requests_per_message_count", buckets(1.0, 2.0, 11)),
        "Requests in one message";
    pub static CREDIT_REDUCTIONS: IntCounter("rangedb_node_credit_reductions_total"),
        "Times that a queue made the node lower the credit of gateways";
    pub static REFUSED: IntCounterVec("rangedb_node_refused_for_memory_total", &["what"]) for ["request", "answer"],
        "Requests that were not started, and answers that were not sent, because of memory_limit";
}

/// The metrics of one kind.
pub struct KindMetrics {
    pub done: IntCounter,
    pub seconds: Histogram,
}

/// The metrics of all kinds, by their number. The first use exports them at zero; `register` does not.
pub static KINDS: LazyLock<[KindMetrics; Kind::COUNT]> = LazyLock::new(|| {
    std::array::from_fn(|kind| KindMetrics {
        done: REQUESTS.with_label_values(&[Kind::VARIANTS[kind], "ok"]),
        seconds: SECONDS.with_label_values(&[Kind::VARIANTS[kind]]),
    })
});
