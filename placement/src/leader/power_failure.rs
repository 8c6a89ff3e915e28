//! Records and reports power failures that have left ranges without enough voters. See docs/internals/durability.md.

use super::backups::recent_time;
use super::state::LeaderState;
use crate::metrics::POSSIBLE_LOSS;
use crate::state::{PowerFailure, State};
use rangedb_planner::count_of;
use rangedb_planner::recovery::Assessment;
use rangedb_types::NodeId;
use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

/// How long a possible loss is reported.
const REPORTED_FOR: Duration = Duration::from_secs(24 * 3600);

/// True if a connected node reports rejoining replicas.
pub(super) fn has_rejoining_replicas(leader: &LeaderState) -> bool {
    leader.with_state(|state, view, _| {
        let mut nodes = state.nodes().filter(|node| view.is_connected(node.node_id));
        nodes.any(|node| view.stats(node.node_id).rejoining_replicas > 0)
    })
}

/// The record for a recovery that begins now; `None` if no rejoining replica has unavailable keys.
pub(super) fn record(
    leader: &LeaderState,
    found: &Assessment<'_>,
    absent: BTreeSet<NodeId>,
) -> Option<PowerFailure> {
    let (mut ranges, mut nodes) = (BTreeSet::new(), BTreeSet::new());
    for replica in found.affected.iter().filter(|it| it.rejoining) {
        ranges.insert(replica.range.range_id);
        nodes.insert(replica.node_id);
    }
    (!ranges.is_empty()).then(|| PowerFailure {
        recovered_at: leader.consensus.read(recent_time),
        nodes,
        ranges: ranges.len() as u64,
        absent,
    })
}

fn recent_failure(state: &State) -> Option<PowerFailure> {
    state.power_failure().filter(|it| recent_time(state).since(it.recovered_at) < REPORTED_FOR)
}

/// What an administrator must know, as sentences: what the ranges wait for, and which writes may be lost.
pub(crate) fn power_failures(leader: &LeaderState) -> (Option<String>, Option<String>) {
    let (failure, recovery) =
        leader.consensus.read(|state| (recent_failure(state), state.unfinished_recovery()));
    let waiting_for = match recovery {
        Some(it) if it.lost.is_empty() => Some(leader.recovery.result_for(&it).waiting_for),
        Some(_) => None,
        None => leader.recovery.rejoining_wait_for.lock().clone(),
    };
    let waiting = waiting_for.map(|what| {
        format!("waiting: ranges have no leader after a power failure, and wait for {what}")
    });
    (waiting, failure.as_ref().map(possible_loss))
}

fn possible_loss(failure: &PowerFailure) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(failure.recovered_at.physical_ms());
    let nodes: Vec<String> = failure.nodes.iter().map(NodeId::to_string).collect();
    format!(
        "possible loss: node{} {} lost power, and placement recovered {} at {}; writes of the last sync interval before the failure may be lost",
        if nodes.len() == 1 { "" } else { "s" },
        nodes.join(", "),
        count_of(failure.ranges as usize, "range"),
        humantime::format_rfc3339_seconds(time),
    )
}

pub(super) fn update_metrics(state: &State) {
    POSSIBLE_LOSS.set(i64::from(recent_failure(state).is_some()));
}
