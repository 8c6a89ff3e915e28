//! Metrics of the store.

use prometheus::{HistogramTimer, exponential_buckets};
use rangedb_replica::apply::CommittedEntry;

rangedb_types::metrics! {
    pub static REPLICAS: IntGauge("rangedb_store_replicas_count"),
        "Replicas on this node";
    pub static ACTIVE: IntGauge("rangedb_store_active_replicas_count"),
        "Replicas on this node that are not quiescent: they have entries in progress, or lack a leader";
    pub static VISITS: IntCounter("rangedb_store_replica_visits_total"),
        "Replicas that ticks and background work have looked at";
    pub static ROUND_TRIP: HistogramVec("rangedb_node_peer_round_trip_seconds",
        &["peer"], exponential_buckets(0.001, 4.0, 6).expect("valid buckets")),
        "Round trip of the rounds that support leases, to each other node";
    pub static READ_ROUNDS: IntCounter("rangedb_node_read_rounds_total"),
        "Rounds with other nodes that reads have requested to confirm their leaderships; concurrent reads share one";
    pub static HALTED: IntGauge("rangedb_store_halted_replicas_count"),
        "Replicas on this node that stopped at a log entry which this release cannot apply";
    pub static REJOINING: IntGauge("rangedb_store_rejoining_replicas_count"),
        "Replicas on this node that do not vote, because a power failure may have cost them log entries";
    pub static INBOX_DRAINED: Histogram("rangedb_store_inbox_drained_tasks",
        vec![1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0, 16384.0]),
        "Tasks that a Raft thread handled in one pass";
    pub static INBOX_DROPPED: IntCounter("rangedb_store_messages_dropped_total"),
        "Raft messages dropped because the inbox was full; their senders send them again";
    pub static LOG_WRITE_SECONDS: Histogram("rangedb_store_log_write_seconds",
        exponential_buckets(0.000_05, 2.0, 16).expect("valid buckets")),
        "Time to write (and sync) the log entries of all ready ranges in one batch";
    pub static PROPOSALS: IntCounter("rangedb_node_proposals_total"),
        "Commands proposed to Raft by the leaders on this node; plain writes that arrive together are one";
    pub static ANSWERED_AT_COMMIT: IntCounter("rangedb_store_answered_at_commit_total"),
        "Commands that were answered when their entry was committed, before it was applied";
    pub static DEAD_RUNS_SKIPPED: IntCounter("rangedb_store_dead_runs_skipped_total"),
        "Times that a read has skipped a run of deleted or expired keys";
    pub static PROPOSALS_WAITING: IntGauge("rangedb_store_waiting_proposals"),
        "Commands proposed to Raft by the leaders on this node and not applied yet";
    pub static APPLY_QUEUE_ENTRIES: IntGauge("rangedb_store_apply_queue_entries"),
        "Committed log entries that wait for the apply threads";
    pub static APPLY_QUEUE_BYTES: IntGauge("rangedb_store_apply_queue_bytes"),
        "Bytes of the committed log entries that wait for the apply threads";
    static PROPOSAL_SECONDS: Histogram("rangedb_store_proposal_seconds",
        exponential_buckets(0.000_2, 2.0, 16).expect("valid buckets")),
        "Time from the proposal of a write until it is replicated and applied, or has failed";
}

/// Updates the gauges when committed entries are sent to an apply thread.
pub fn apply_queue_grew(entries: &[CommittedEntry]) {
    let (count, bytes) = size_of(entries);
    APPLY_QUEUE_ENTRIES.add(count);
    APPLY_QUEUE_BYTES.add(bytes);
}

/// Updates the gauges when an apply thread begins to apply committed entries.
pub fn apply_queue_shrank(entries: &[CommittedEntry]) {
    let (count, bytes) = size_of(entries);
    APPLY_QUEUE_ENTRIES.sub(count);
    APPLY_QUEUE_BYTES.sub(bytes);
}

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
        PROPOSALS_WAITING.inc();
        Self { _timer: PROPOSAL_SECONDS.start_timer() }
    }
}

impl Drop for WaitingProposal {
    fn drop(&mut self) {
        PROPOSALS_WAITING.dec();
    }
}
