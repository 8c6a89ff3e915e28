//! The coverage marks: rare paths that a run has reached. Those of the product are counted by its own metrics and logs.

use crate::faults::points::POINTS;
use crate::journal;
use crate::logs::right_range_in;
use crate::plan::FaultKind;
use prometheus::proto::{Metric, MetricFamily};
use rangedb_types::RangeId;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use strum::IntoEnumIterator as _;
use tracing::Level;

/// The marks that workloads, faults and the administrator report to the journal, one in each line.
const MARKS: &str = include_str!("marks.txt");

/// A path and its counter. The value of a label may follow after a blank.
const METRICS: &[(&str, &str)] = &[
    ("gateway: abandoned intent resolved", "rangedb_gateway_abandoned_resolved_total"),
    ("gateway: read from any replica", "rangedb_gateway_replica_reads_total replica"),
    ("gateway: read through intents", "rangedb_gateway_reads_through_intents_total"),
    ("gateway: resolver took a step", "rangedb_gateway_resolver_steps_total"),
    ("gateway: resolver returned a step", "rangedb_gateway_retries_total unresolved"),
    ("gateway: restored batch confirmed by checksums", "rangedb_gateway_restore_checksums_total"),
    ("gateway: retry after a lost request", "rangedb_gateway_retries_total lost"),
    ("gateway: retry after an intent", "rangedb_gateway_retries_total locked"),
    ("gateway: retry with new bounds", "rangedb_gateway_retries_total epoch_mismatch"),
    ("gateway: retry without a timestamp", "rangedb_gateway_retries_total no_timestamp"),
    ("gateway: loser had its turn", "rangedb_gateway_queued_conflicts_total turn"),
    ("gateway: loser not queued", "rangedb_gateway_queued_conflicts_total refused"),
    ("gateway: forwarded call answered", "rangedb_gateway_forwarded_calls_total answered"),
    ("gateway: forwarded call lost", "rangedb_gateway_forwarded_calls_total lost"),
    ("gateway: call in a shared request", "rangedb_gateway_pipeline_operations_total"),
    ("gateway: spans reserved", "rangedb_gateway_span_reservations_total granted"),
    ("gateway: spans not reserved", "rangedb_gateway_span_reservations_total refused"),
    ("gateway: link dropped an older write", "rangedb_gateway_replication_lost_writes_total"),
    ("node: chained put of etcd", "rangedb_node_write_chained_total"),
    ("node: conditional write of etcd", "rangedb_node_write_aligned_total"),
    ("node: credit lowered", "rangedb_node_credit_reductions_total"),
    ("node: dead run skipped", "rangedb_store_dead_runs_skipped_total"),
    ("node: expired key removed", "rangedb_node_expired_keys_total"),
    ("node: old version collected", "rangedb_node_gc_versions_removed_total"),
    ("node: history from a scan", "rangedb_node_histories_total scan"),
    ("node: index built", "rangedb_node_index_builds_total"),
    ("node: read index", "rangedb_node_read_confirmations_total read_index"),
    ("node: read waited for an intent", "rangedb_node_read_intents_awaited_total"),
    ("node: repeated write recognised", "rangedb_node_write_already_applied_total"),
    ("node: write answered at its commit", "rangedb_store_answered_at_commit_total"),
    ("node: write fenced off", "rangedb_node_write_fences_total"),
    ("node: write overtaken by a read", "rangedb_node_write_timestamps_discarded_total"),
    ("placement: clock rejected", "rangedb_placement_clock_rejected_total"),
    ("placement: outcome of a proposal unknown", "rangedb_placement_proposals_total unknown"),
    ("placement: snapshot built", "rangedb_placement_snapshots_total built"),
    ("placement: snapshot installed", "rangedb_placement_snapshots_total installed"),
    ("range: snapshot failed", "rangedb_snapshot_failures_total"),
    ("range: snapshot resumed", "rangedb_snapshot_resumed_total"),
    ("range: snapshot sent", "rangedb_snapshot_sent_total"),
];

/// A path, and how its message of level INFO or above begins.
const MESSAGES: &[(&str, &str)] = &[
    ("gateway: link needed a resync", "a link needs a resync"),
    ("node: outdated folder recognised", "a process has an outdated copy of a data folder"),
    ("node: pause noticed", "the process was paused"),
    ("node: stalled thread noticed", "a thread makes no progress"),
    ("placement: feature level raised", "the upgrade is finalised"),
    ("placement: leadership handed over", "handed the leadership over"),
    ("placement: leader outside the preferred region", "handing the leadership to the preferred"),
    ("placement: leadership lost", "no longer serving as placement's leader"),
    ("placement: node drained", "the node is drained"),
    ("range: cut into pieces", "cut a range into pieces"),
    ("range: install finished after a restart", "finishing an interrupted snapshot"),
    ("range: leader transfer aborted", "aborted a leadership transfer"),
    ("range: merge caught up by a snapshot", "requesting a snapshot: the range to merge"),
    ("range: merge rolled back", "thawed a range whose merge was aborted"),
    ("range: merged", "the ranges were merged"),
    ("range: replica removed", "the replica was removed from this node"),
    ("range: replica removed while down", "the replica was removed or merged away"),
    ("range: snapshot held back", "holding back a snapshot"),
    ("range: split", "the range was split"),
];

thread_local! {
    /// The second piece of each cut, until it is merged into its left neighbour.
    static SECOND_PIECES: RefCell<BTreeSet<RangeId>> = RefCell::default();
}

/// Every ERROR is a path of its own.
pub fn count_message(level: Level, message: &str, fields: &str) {
    if let Some((path, _)) = MESSAGES.iter().find(|(_, start)| message.starts_with(start)) {
        journal::reached(path);
        follow_pieces(path, fields);
    } else if level == Level::ERROR {
        journal::reached(&format!("logged error: {message:.80}"));
    }
}

fn follow_pieces(path: &str, fields: &str) {
    SECOND_PIECES.with_borrow_mut(|pieces| {
        if path == "range: cut into pieces" {
            pieces.insert(right_range_in(fields));
        } else if path == "range: merged" && pieces.remove(&right_range_in(fields)) {
            journal::reached("range: pieces merged");
        }
    });
}

/// The counters of the journal, and all marks, also those that were not reached.
pub fn collect() -> BTreeMap<String, u64> {
    let families = prometheus::gather();
    let measured = METRICS.iter().map(|(path, counter)| (*path, total(&families, counter)));
    let paths = measured.chain(MESSAGES.iter().map(|(path, _)| (*path, 0)));
    let mut counters = journal::counters();
    for (path, count) in paths {
        *counters.entry(path.to_owned()).or_default() += count;
    }
    let faults = FaultKind::iter().map(|kind| format!("fault: {}", <&str>::from(kind)));
    let points = POINTS.map(|(name, _)| format!("point: {name}"));
    for mark in MARKS.lines().map(str::to_owned).chain(faults).chain(points) {
        counters.entry(mark).or_default();
    }
    counters
}

pub fn metric(counter: &str) -> u64 {
    total(&prometheus::gather(), counter)
}

/// The sum over all servers, which share one registry.
fn total(families: &[MetricFamily], counter: &str) -> u64 {
    let (name, label) = counter.split_once(' ').unwrap_or((counter, ""));
    let has_label = |series: &&Metric| {
        label.is_empty() || series.get_label().iter().any(|pair| pair.get_value() == label)
    };
    let family = families.iter().filter(|family| family.get_name() == name);
    let series = family.flat_map(MetricFamily::get_metric).filter(has_label);
    series
        .map(|series| (series.get_counter().get_value() + series.get_gauge().get_value()) as u64)
        .sum()
}
