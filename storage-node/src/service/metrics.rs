//! Metrics of data requests.

use prometheus::{
    Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, exponential_buckets,
    register_histogram, register_histogram_vec, register_int_counter_vec, register_int_gauge,
};
use std::sync::LazyLock;

const ONCE: &str = "every metric has a unique name";

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    /// A request that could not be decoded.
    Invalid,
}

impl Kind {
    const ALL: [Self; 12] = [
        Self::Get,
        Self::Put,
        Self::Delete,
        Self::Increment,
        Self::DeleteRange,
        Self::Scan,
        Self::CommitStatus,
        Self::TransactionStep,
        Self::CloseTimestamp,
        Self::History,
        Self::Query,
        Self::Invalid,
    ];

    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Increment => "increment",
            Self::DeleteRange => "delete_range",
            Self::Scan => "scan",
            Self::CommitStatus => "commit_status",
            Self::TransactionStep => "transaction_step",
            Self::CloseTimestamp => "close_timestamp",
            Self::History => "history",
            Self::Query => "query",
            Self::Invalid => "invalid",
        }
    }
}

static REQUESTS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    register_int_counter_vec!(
        "rangedb_node_requests_total",
        "Data requests by kind and result",
        &["kind", "result"]
    )
    .expect(ONCE)
});

static SECONDS: LazyLock<HistogramVec> = LazyLock::new(|| {
    register_histogram_vec!(
        "rangedb_node_request_seconds",
        "Time from a data request's receipt to its answer",
        &["kind"],
        exponential_buckets(0.000_05, 2.5, 14).expect("start, factor and count are positive")
    )
    .expect(ONCE)
});

/// The metrics of one kind.
pub struct KindMetrics {
    pub done: IntCounter,
    pub seconds: Histogram,
    label: &'static str,
}

impl KindMetrics {
    pub fn count_error(&self, result: &str) {
        REQUESTS.with_label_values(&[self.label, result]).inc();
    }
}

static KINDS: LazyLock<Vec<KindMetrics>> = LazyLock::new(|| {
    let new = |kind: &Kind| KindMetrics {
        done: REQUESTS.with_label_values(&[kind.label(), "ok"]),
        seconds: SECONDS.with_label_values(&[kind.label()]),
        label: kind.label(),
    };
    Kind::ALL.iter().map(new).collect()
});

/// The metrics of a kind.
#[must_use]
pub fn for_kind(kind: Kind) -> &'static KindMetrics {
    &KINDS[kind as usize]
}

pub static STREAMS: LazyLock<IntGauge> = LazyLock::new(|| {
    register_int_gauge!("rangedb_node_data_streams", "Open data streams of gateways").expect(ONCE)
});

pub static IN_FLIGHT: LazyLock<IntGauge> = LazyLock::new(|| {
    register_int_gauge!(
        "rangedb_node_requests_in_flight",
        "Data requests whose outcome is not settled yet"
    )
    .expect(ONCE)
});

/// Shows how well answers are combined into messages.
pub static ANSWERS_PER_MESSAGE: LazyLock<Histogram> = LazyLock::new(|| {
    register_histogram!(
        "rangedb_node_answers_per_message_count",
        "Answers in one message",
        vec![1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0]
    )
    .expect(ONCE)
});

pub static REQUESTS_PER_MESSAGE: LazyLock<Histogram> = LazyLock::new(|| {
    register_histogram!(
        "rangedb_node_requests_per_message_count",
        "Requests in one message",
        vec![1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0]
    )
    .expect(ONCE)
});

/// Registers every metric at zero.
pub fn register() {
    LazyLock::force(&KINDS);
    LazyLock::force(&STREAMS);
    LazyLock::force(&IN_FLIGHT);
    LazyLock::force(&ANSWERS_PER_MESSAGE);
    LazyLock::force(&REQUESTS_PER_MESSAGE);
    super::admission::register();
}
