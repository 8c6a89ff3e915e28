//! Converts the state of the cluster to the answers for administrators.

use crate::leader::LeaderState;
use crate::leader::range_jobs::RangeJobs;
use crate::leader::view::{ReportedRange, View};
use crate::state::{MetaEntry, NodeState, RangeJob, SettingView, State};
use rangedb_planner::{Liveness, Operator};
use rangedb_proto::v1 as wire;
use rangedb_types::{
    MonotonicTime, NodeId, RangeDescriptor, RangeId, ReplicaRole, Span, SupportedLevels,
};
use std::collections::BTreeMap;
use tonic::Status;

pub(super) fn nodes(leader: &LeaderState) -> Vec<wire::NodeStatus> {
    leader.with_state(|state, view, now| {
        let (replicas, leaders) = count_replicas_and_leaders(state, view, now);
        state
            .present_nodes()
            .map(|node| {
                let stats = view.stats(node.node_id);
                let dead_after = state.node_dead_after();
                let liveness = view.liveness(node.node_id, now, dead_after);
                let is_reachable = !view.is_unreachable(node.node_id);
                wire::NodeStatus {
                    node_id: node.node_id.get(),
                    address: node.address.clone(),
                    zone: node.locality.zone.clone(),
                    state: state_name(node.state, liveness, is_reachable).to_owned(),
                    replicas: match liveness {
                        Liveness::Up if view.has_full_report(node.node_id) => stats.replicas,
                        _ => replicas.get(&node.node_id).copied().unwrap_or_default(),
                    },
                    leaders: leaders.get(&node.node_id).copied().unwrap_or_default(),
                    used_bytes: stats.used_bytes,
                    capacity_bytes: stats.capacity_bytes,
                    region: node.locality.region.clone(),
                    rack: node.locality.rack.clone(),
                    tier: node.tier.to_string(),
                    engine: stats.engine.to_owned(),
                    encrypted: stats.is_encrypted,
                    software_version: node.software_version.clone(),
                    disk: stats.disk.label().to_owned(),
                    problem: view.problem(node, now, dead_after),
                    sync_interval_ms: stats.sync_interval_ms,
                    rejoining_replicas: stats.rejoining_replicas,
                    busy_permille: match liveness {
                        Liveness::Up => stats.load.map(|load| load.used_permille),
                        _ => None,
                    },
                    http_address: String::new(),
                }
            })
            .collect()
    })
}

/// By the range map. The last heartbeat of a silent node still counts ranges that others lead by now, and a new leader
/// of placement, which has no heartbeat of it, would show it as empty.
fn count_replicas_and_leaders(
    state: &State,
    view: &View,
    now: MonotonicTime,
) -> (BTreeMap<NodeId, u64>, BTreeMap<NodeId, u64>) {
    let (mut replicas, mut leaders) = (BTreeMap::new(), BTreeMap::new());
    for range in state.ranges() {
        for replica in &range.replicas {
            *replicas.entry(replica.node_id).or_default() += 1;
        }
        if let Some(leader) = view.leader_of(range.range_id, now) {
            *leaders.entry(leader).or_default() += 1;
        }
    }
    (replicas, leaders)
}

/// The state of a node as shown: whether it drains matters only while it is up.
const fn state_name(wanted: NodeState, liveness: Liveness, is_reachable: bool) -> &'static str {
    match (liveness, wanted) {
        (Liveness::Down, _) => "down",
        (Liveness::Suspect, _) => "suspect",
        (Liveness::Up, NodeState::Draining) => "draining",
        (Liveness::Up, NodeState::Drained) => "drained",
        (Liveness::Up, NodeState::Active | NodeState::Removed) if is_reachable => "up",
        (Liveness::Up, NodeState::Active | NodeState::Removed) => "unreachable",
    }
}

pub(super) fn range(
    view: &View,
    stored: &RangeDescriptor,
    now: MonotonicTime,
) -> wire::RangeStatus {
    let range = super::lookup::newest_descriptor(view, stored);
    let leader = view.leader_of(range.range_id, now).map_or(0, rangedb_types::NodeId::get);
    let reported = view.range(range.range_id);
    // The load that a former leader reported is out of date.
    let load = reported.filter(|_| leader != 0);
    let caught_up = reported.map(|reported| view.caught_up_replicas(reported)).unwrap_or_default();
    let lagging = range.replicas.iter().filter(|replica| !caught_up.contains(&replica.replica_id));
    wire::RangeStatus {
        range_id: range.range_id.get(),
        start: range.span.start.clone().into(),
        end: range.span.end.clone().into(),
        version: range.epoch.version,
        conf_version: range.epoch.conf_version,
        leader_node_id: leader,
        size_bytes: reported.and_then(|reported| reported.size_bytes),
        reads_per_second: load.map_or(0, |load| load.reads_per_second),
        writes_per_second: load.map_or(0, |load| load.writes_per_second),
        bytes_written_per_second: load.map_or(0, |load| load.bytes_written_per_second),
        lagging_node_ids: lagging.map(|replica| replica.node_id.get()).collect(),
        load_quantiles: load.map(load_quantiles).unwrap_or_default(),
        replicas: range
            .replicas
            .iter()
            .map(|replica| wire::ReplicaStatus {
                node_id: replica.node_id.get(),
                replica_id: replica.replica_id.get(),
                role: role_name(replica.role).to_owned(),
            })
            .collect(),
    }
}

fn load_quantiles(reported: &ReportedRange) -> Vec<wire::LoadQuantile> {
    /// Keeps a page of busy ranges small.
    const KEY_BYTES_MAX: usize = 128;
    let quantiles = reported.load.split_keys.iter().map(|it| wire::LoadQuantile {
        key: it.key[..it.key.len().min(KEY_BYTES_MAX)].to_vec().into(),
        left_permille: it.left_permille,
    });
    quantiles.collect()
}

pub(super) const fn role_name(role: ReplicaRole) -> &'static str {
    match role {
        ReplicaRole::Voter => "voter",
        ReplicaRole::Learner => "learner",
        ReplicaRole::IncomingVoter => "incoming_voter",
        ReplicaRole::DemotingVoter => "demoting_voter",
    }
}

pub(super) fn operator(operator: Operator) -> wire::OperatorStatus {
    wire::OperatorStatus {
        range_id: operator.range_id.get(),
        description: operator.step.to_string(),
        reason: operator.why,
    }
}

/// The range's job, or the one that ended last.
pub(super) fn range_job(
    range_jobs: &RangeJobs,
    range_id: RangeId,
    stored: Option<&RangeJob>,
) -> Option<wire::RangeJobStatus> {
    use wire::range_job_status::State;
    if let Some(job) = stored {
        let (description, message) = (job.to_string(), range_jobs.progress(range_id));
        return Some(wire::RangeJobStatus { state: State::Running.into(), description, message });
    }
    range_jobs.last_finished(range_id).map(|finished| wire::RangeJobStatus {
        state: if finished.succeeded { State::Succeeded } else { State::Failed }.into(),
        description: finished.job.to_string(),
        message: finished.why.clone(),
    })
}

/// The plan of a request for a range.
pub(super) fn plan(range: &RangeDescriptor, steps: Vec<String>) -> wire::RangePlan {
    wire::RangePlan {
        range_id: range.range_id.get(),
        version: range.epoch.version,
        conf_version: range.epoch.conf_version,
        steps,
    }
}

/// The range jobs and the running operators of all other ranges, and the changes that cannot start.
pub(super) fn operators(leader: &LeaderState) -> (Vec<wire::OperatorStatus>, Vec<String>) {
    let (planned, mut pending) = leader.operators_and_pending();
    let jobs: Vec<RangeJob> = leader.consensus.read(|state| state.range_jobs().cloned().collect());

    let status = |job: &RangeJob| wire::OperatorStatus {
        range_id: job.range_id.get(),
        description: job.to_string(),
        reason: format!(
            "requested by an administrator; {}",
            leader.range_jobs.lock().progress(job.range_id)
        ),
    };
    let mut operators: Vec<_> = jobs.iter().map(status).collect();
    for planned in planned {
        if jobs.binary_search_by_key(&planned.range_id, |job| job.range_id).is_err() {
            operators.push(operator(planned));
        }
    }
    leader.with_state(|state, view, _| {
        if state.range_count() == 0 {
            pending.insert(0, "the first range waits for a storage node to register".to_owned());
        }
        for id in state.present_nodes().map(|node| node.node_id) {
            pending.extend(view.halted_texts(id).map(|text| format!("node {id}: {text}")));
        }
    });
    (operators, pending)
}

pub(super) fn damage(leader: &LeaderState) -> Vec<(NodeId, wire::DamageState, String)> {
    let mut all = Vec::new();
    leader.with_state(|state, view, _| {
        for id in state.present_nodes().map(|node| node.node_id) {
            for (damage, text) in view.damage(id) {
                all.push((id, *damage, format!("node {id}: {text}")));
            }
        }
    });
    all
}

pub(super) fn setting(view: SettingView) -> wire::ConfigEntry {
    wire::ConfigEntry {
        name: view.name,
        value: view.value,
        version: view.version,
        default_value: view.default_value,
        description: view.description,
        warning: view.warning,
    }
}

pub(super) fn meta(entry: MetaEntry) -> wire::MetaEntry {
    wire::MetaEntry {
        key: entry.key,
        value: entry.value.into_bytes().into(),
        revision: entry.revision,
    }
}

/// The span of a request.
pub(super) fn span(start: &[u8], end: &[u8]) -> Result<Span, Status> {
    Span::new(start.to_vec(), end.to_vec())
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

/// The state in the metadata of a backup.
pub(super) fn backed_up_state(snapshot: &[u8]) -> Result<State, Status> {
    State::from_snapshot(snapshot, SupportedLevels::THIS_RELEASE)
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

pub(super) fn json(record: &impl serde::Serialize) -> String {
    serde_json::to_string(record).expect("plain records serialise")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_down_is_not_shown_as_draining() {
        assert_eq!(state_name(NodeState::Draining, Liveness::Down, true), "down");
        assert_eq!(state_name(NodeState::Draining, Liveness::Up, true), "draining");
        assert_eq!(state_name(NodeState::Active, Liveness::Suspect, true), "suspect");
        assert_eq!(state_name(NodeState::Active, Liveness::Up, true), "up");
        assert_eq!(state_name(NodeState::Active, Liveness::Up, false), "unreachable");
        assert_eq!(state_name(NodeState::Drained, Liveness::Up, false), "drained");
    }
}
