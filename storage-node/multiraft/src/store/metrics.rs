//! Metrics of the store.

use prometheus::{Histogram, HistogramOpts, HistogramTimer, HistogramVec, IntCounter, IntGauge};
use rangedb_replica::apply::CommittedEntry;
use std::sync::LazyLock;

static PROPOSAL_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    let help =
        "Time from the proposal of a write until it is replicated and applied, or has failed";
    let buckets = prometheus::exponential_buckets(0.000_2, 2.0, 16).expect("valid buckets");
    prometheus::register_histogram!("rangedb_store_proposal_seconds", help, buckets)
        .expect("the name is used once")
});

/// Number and payload bytes of entries.
fn size_of(entries: &[CommittedEntry]) -> (i64, i64) {
    let bytes: usize = entries.iter().map(|committed| committed.entry.data.len()).sum();
    let gauge = |number| i64::try_from(number).unwrap_or(i64::MAX);
    (gauge(entries.len()), gauge(bytes))
}

/// Counts a proposal as waiting until this guard is dropped together with the reply.
pub struct WaitingProposal {
    _timer: HistogramTimer,
}

impl WaitingProposal {
    pub fn new() -> Self {
        Metrics::get().proposals_waiting.inc();
        Self { _timer: PROPOSAL_SECONDS.start_timer() }
    }
}

impl Drop for WaitingProposal {
    fn drop(&mut self) {
        Metrics::get().proposals_waiting.dec();
    }
}

/// Metrics of the Raft threads and the apply threads.
pub struct Metrics {
    pub replicas: IntGauge,
    pub active: IntGauge,
    pub visits: IntCounter,
    /// By the id of the other node.
    pub round_trip: HistogramVec,
    pub halted: IntGauge,
    pub rejoining: IntGauge,
    pub inbox_drained: Histogram,
    pub inbox_dropped: IntCounter,
    pub log_write_seconds: Histogram,
    pub proposals: IntCounter,
    pub proposals_waiting: IntGauge,
    pub apply_queue_entries: IntGauge,
    pub apply_queue_bytes: IntGauge,
}

impl Metrics {
    /// Committed entries were sent to an apply thread.
    pub fn apply_queue_grew(&self, entries: &[CommittedEntry]) {
        let (count, bytes) = size_of(entries);
        self.apply_queue_entries.add(count);
        self.apply_queue_bytes.add(bytes);
    }

    /// An apply thread received committed entries.
    pub fn apply_queue_shrank(&self, entries: &[CommittedEntry]) {
        let (count, bytes) = size_of(entries);
        self.apply_queue_entries.sub(count);
        self.apply_queue_bytes.sub(bytes);
    }

    /// The process's metrics, registered on first use.
    #[must_use]
    pub fn get() -> &'static Self {
        static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::register);
        &METRICS
    }

    // tidy: long because it is one list: an entry for every metric.
    fn register() -> Self {
        let registered = "the name is used once";
        Self {
            replicas: prometheus::register_int_gauge!(
                "rangedb_store_replicas_count",
                "Replicas on this node"
            )
            .expect(registered),
            active: prometheus::register_int_gauge!(
                "rangedb_store_active_replicas_count",
                "Replicas on this node that are not quiescent: they have entries in progress, or lack a leader"
            )
            .expect(registered),
            visits: prometheus::register_int_counter!(
                "rangedb_store_replica_visits_total",
                "Replicas that ticks and background work have looked at"
            )
            .expect(registered),
            round_trip: prometheus::register_histogram_vec!(
                "rangedb_node_peer_round_trip_seconds",
                "Round trip of the rounds that support leases, to each other node",
                &["peer"],
                prometheus::exponential_buckets(0.001, 4.0, 6).expect("valid buckets")
            )
            .expect(registered),
            halted: prometheus::register_int_gauge!(
                "rangedb_store_halted_replicas_count",
                "Replicas on this node that stopped at a log entry which this release cannot apply"
            )
            .expect(registered),
            rejoining: prometheus::register_int_gauge!(
                "rangedb_store_rejoining_replicas_count",
                "Replicas on this node that do not vote, because a power failure may have cost them log entries"
            )
            .expect(registered),
            inbox_drained: prometheus::register_histogram!(
                HistogramOpts::new(
                    "rangedb_store_inbox_drained_tasks",
                    "Tasks that a Raft thread handled in one pass"
                )
                .buckets(vec![1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0, 16384.0])
            )
            .expect(registered),
            inbox_dropped: prometheus::register_int_counter!(
                "rangedb_store_messages_dropped_total",
                "Raft messages dropped because the inbox was full; their senders send them again"
            )
            .expect(registered),
            proposals: prometheus::register_int_counter!(
                "rangedb_node_proposals_total",
                "Commands proposed to Raft by the leaders on this node; plain writes that arrive together are one"
            )
            .expect(registered),
            proposals_waiting: prometheus::register_int_gauge!(
                "rangedb_store_waiting_proposals",
                "Commands proposed to Raft by the leaders on this node and not applied yet"
            )
            .expect(registered),
            apply_queue_entries: prometheus::register_int_gauge!(
                "rangedb_store_apply_queue_entries",
                "Committed log entries that wait for the apply threads"
            )
            .expect(registered),
            apply_queue_bytes: prometheus::register_int_gauge!(
                "rangedb_store_apply_queue_bytes",
                "Bytes of the committed log entries that wait for the apply threads"
            )
            .expect(registered),
            log_write_seconds: prometheus::register_histogram!(
                HistogramOpts::new(
                    "rangedb_store_log_write_seconds",
                    "Time to write (and sync) the log entries of all ready ranges in one batch"
                )
                .buckets(
                    prometheus::exponential_buckets(0.000_05, 2.0, 16).expect("valid buckets")
                )
            )
            .expect(registered),
        }
    }
}
