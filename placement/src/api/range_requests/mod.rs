//! Requests of administrators for ranges: checks them, and describes their plans.

mod split;

use super::convert;
use crate::leader::LeaderState;
use crate::leader::range_jobs::scatter;
use crate::leader::view::{View, policy};
use crate::state::{Goal, RANGE_JOBS_PER_CALL_MAX, RangeJob, State, StoredKey};
use rangedb_planner::{
    ClusterView, MoveRefusal, RangeView, TransferRefusal, can_move, can_transfer,
};
use rangedb_proto::v1 as wire;
use rangedb_types::key::SYSTEM_PREFIX;
use rangedb_types::limits::KEY_BYTES_MAX;
use rangedb_types::{MonotonicTime, NodeId, RangeDescriptor, RangeId};
use std::collections::BTreeSet;
use tonic::Status;

const NO_RANGE: &str =
    "no range is known for this key yet; try again when its leader has reported it";

/// A request that passed all checks.
pub(super) struct CheckedJob {
    /// The job to store; `None` if the range is already as requested.
    pub(super) job: Option<RangeJob>,
    pub(super) plan: wire::RangePlan,
}

fn unknown_range(range_id: RangeId) -> Status {
    Status::not_found(format!(
        "range {range_id} is not known; list the ranges to see what there is"
    ))
}

pub(super) fn unknown_node(node_id: NodeId) -> Status {
    Status::not_found(format!("node {node_id} is not known; list the nodes to see what there is"))
}

fn stored(state: &State, range_id: RangeId) -> Result<&RangeDescriptor, Status> {
    state.range(range_id).ok_or_else(|| unknown_range(range_id))
}

/// The range of a request, and the nodes. The other ranges are left out, because there may be very many.
fn range_and_nodes(
    state: &State,
    view: &View,
    now: MonotonicTime,
    range_id: RangeId,
) -> Result<(RangeView, ClusterView), Status> {
    let mut cluster = view.cluster_view_of(state, &stored(state, range_id)?.span, now);
    Ok((cluster.ranges.pop().ok_or_else(|| unknown_range(range_id))?, cluster))
}

/// Refuses the request if another job concerns the range.
fn check_no_other_job(state: &State, range_id: RangeId, goal: &Goal) -> Result<(), Status> {
    let involves =
        |job: &&RangeJob| matches!(job.goal, Goal::Merge { right, .. } if right == range_id);
    let own = state.range_job(range_id).filter(|known| known.goal != *goal);
    let Some(known) = own.or_else(|| state.range_jobs().find(involves)) else { return Ok(()) };
    Err(Status::failed_precondition(format!(
        "range {range_id} has an unfinished job: {known}; wait until it has ended"
    )))
}

/// Refuses the request while the range is being changed.
fn check_settled(range: &RangeView) -> Result<(), Status> {
    let range_id = range.descriptor.range_id;
    let changing = if range.descriptor.is_joint() {
        "its replicas are being changed"
    } else if range.merging.is_some() {
        "it is frozen for a merge"
    } else if range.leader.is_none() {
        "its leader is unknown"
    } else {
        return Ok(());
    };
    Err(Status::failed_precondition(format!(
        "range {range_id} cannot be changed now: {changing}; try again when it has settled"
    )))
}

fn checked(range: &RangeView, goal: Option<Goal>, steps: Vec<String>) -> CheckedJob {
    let range_id = range.descriptor.range_id;
    CheckedJob {
        job: goal.map(|goal| RangeJob { range_id, goal }),
        plan: convert::plan(&range.descriptor, steps),
    }
}

fn check_key(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "a key has from 1 to {KEY_BYTES_MAX} bytes; this one has {}",
            key.len()
        )));
    }
    if key.starts_with(SYSTEM_PREFIX) {
        return Err(Status::permission_denied(
            "keys that begin with `_/` belong to the system; name another key",
        ));
    }
    Ok(())
}

pub(super) fn merge(
    leader: &LeaderState,
    request: &wire::MergeRangeRequest,
) -> Result<CheckedJob, Status> {
    leader.with_state(|state, view, now| {
        let range_id = RangeId(request.range_id);
        let (left, _) = &range_and_nodes(state, view, now, range_id)?;
        let right_id = right_neighbour(state, left)?;
        let (right, _) = &range_and_nodes(state, view, now, right_id)?;
        let wanted = RangeId(request.right_range_id);
        if wanted != RangeId(0) && wanted != right_id {
            stored(state, wanted)?;
            return Err(Status::failed_precondition(format!(
                "range {wanted} is not the right neighbour of range {range_id}; range {right_id} is"
            )));
        }
        let goal = Goal::Merge { right: right_id, version: left.descriptor.epoch.version };
        check_no_other_job(state, range_id, &goal)?;
        if state.range_job(range_id).is_none() {
            check_no_other_job(state, right_id, &goal)?;
        }
        check_settled(left)?;
        check_settled(right)?;
        if right.start_pinned {
            return Err(Status::failed_precondition(format!(
                "range {right_id} begins where an etcd store or a key space with a byte limit, a tier or a history begins or ends, or where a node repairs damage, and must stay apart; merge other ranges"
            )));
        }
        let mut nodes = left.descriptor.replicas.iter().map(|replica| replica.node_id);
        if policy(state).is_large(right)
            && let Some(node_id) = nodes.find(|it| right.descriptor.replica_on(*it).is_none())
        {
            return Err(Status::failed_precondition(format!(
                "range {right_id} is large, and has no replica on node {node_id}; first move it to the nodes of range {range_id} (`admin ranges move`)"
            )));
        }
        Ok(checked(left, Some(goal), merge_steps(left, right)))
    })
}

fn right_neighbour(state: &State, left: &RangeView) -> Result<RangeId, Status> {
    let (range_id, end) = (left.descriptor.range_id, &left.descriptor.span.end);
    if end.is_empty() {
        return Err(Status::failed_precondition(format!(
            "range {range_id} is the last one, and has no right neighbour; merge the one on its left"
        )));
    }
    // The view learns of a split before the map, in which the left range then still contains `end`.
    let right = state.range_at(end).filter(|right| right.span.start == *end);
    right.map(|right| right.range_id).ok_or_else(|| {
        Status::not_found(format!(
            "the right neighbour of range {range_id} is not known yet; try again when its leader has reported it"
        ))
    })
}

fn merge_steps(left: &RangeView, right: &RangeView) -> Vec<String> {
    let right_id = right.descriptor.range_id;
    let mut steps = Vec::new();
    for replica in &left.descriptor.replicas {
        if right.descriptor.replica_on(replica.node_id).is_none() {
            steps.push(format!("move a replica of range {right_id} to node {}", replica.node_id));
        }
    }
    if let Some(leader) = left.leader.filter(|_| left.leader != right.leader) {
        steps.push(format!("transfer leadership of range {right_id} to node {leader}"));
    }
    steps.push(format!("freeze range {right_id} until all its replicas have caught up"));
    steps.push(format!("merge range {right_id} into range {}", left.descriptor.range_id));
    steps
}

pub(super) fn move_replica(
    leader: &LeaderState,
    request: &wire::MoveReplicaRequest,
) -> Result<CheckedJob, Status> {
    let (from, to) = (NodeId(request.from_node_id), NodeId(request.to_node_id));
    leader.with_state(|state, view, now| {
        let range_id = RangeId(request.range_id);
        let (range, cluster) = &range_and_nodes(state, view, now, range_id)?;
        let goal = move_goal(state, range, from, to);
        check_no_other_job(state, range_id, &goal)?;
        if state.range_job(range.descriptor.range_id).is_none() {
            check_settled(range)?;
            can_move(range, from, to, cluster).map_err(|refusal| move_status(&refusal))?;
        }
        let mut steps = vec![
            format!("add a learner on node {to}, and send it a snapshot"),
            format!("make it a voter instead of the replica on node {from}, in one joint change"),
            format!("remove the replica on node {from}"),
        ];
        if range.leader == Some(from) {
            steps.insert(1, format!("transfer leadership from node {from} to another voter"));
        }
        if policy(state).is_large(range) {
            steps.insert(0, "cut the range into pieces, and for each of them:".to_owned());
        }
        Ok(checked(range, Some(goal), steps))
    })
}

/// A range that may be cut on its way is named by its bounds. A repeated request finds the bounds of the first one.
fn move_goal(state: &State, range: &RangeView, from: NodeId, to: NodeId) -> Goal {
    let is_same = |goal: &&Goal| match goal {
        Goal::Move { from: old, to: new } | Goal::MoveSpan { from: old, to: new, .. } => {
            (*old, *new) == (from, to)
        }
        _ => false,
    };
    let known = state.range_job(range.descriptor.range_id).map(|job| &job.goal);
    if let Some(goal) = known.filter(is_same) {
        return goal.clone();
    }
    if !may_be_cut(state, range) {
        return Goal::Move { from, to };
    }
    let span = range.descriptor.span.clone();
    Goal::MoveSpan { from, to, start: StoredKey(span.start), end: StoredKey(span.end) }
}

/// True also for a range that may turn out or grow to be large before it has moved.
fn may_be_cut(state: &State, range: &RangeView) -> bool {
    let piece_bytes = policy(state).piece_bytes;
    piece_bytes > 0 && range.size_bytes.is_none_or(|bytes| bytes > piece_bytes)
}

fn move_status(refusal: &MoveRefusal) -> Status {
    let advice = match refusal {
        MoveRefusal::UnknownNode(node_id) => return unknown_node(*node_id),
        MoveRefusal::NoReplica { .. } => "name a node that has one (`admin ranges show`)",
        MoveRefusal::HasReplica { .. }
        | MoveRefusal::Down(_)
        | MoveRefusal::NodeUnavailable { .. }
        | MoveRefusal::NotAccepting(_)
        | MoveRefusal::NearlyFull(_) => "name another node (`admin nodes list`)",
        MoveRefusal::OtherTier { .. } => {
            "name another node, or pin the keys with `admin keyspaces set --tier`"
        }
        MoveRefusal::Changing(_) => return Status::failed_precondition(refusal.to_string()),
    };
    Status::failed_precondition(format!("{refusal}; {advice}"))
}

pub(super) fn transfer_leader(
    leader: &LeaderState,
    request: &wire::TransferLeaderRequest,
) -> Result<CheckedJob, Status> {
    let to = NodeId(request.to_node_id);
    leader.with_state(|state, view, now| {
        let range_id = RangeId(request.range_id);
        let (range, cluster) = &range_and_nodes(state, view, now, range_id)?;
        let goal = Goal::TransferLeader { to };
        check_no_other_job(state, range_id, &goal)?;
        if range.leader == Some(to) {
            return Ok(checked(range, None, Vec::new()));
        }
        check_settled(range)?;
        can_transfer(range, to, cluster).map_err(|refusal| transfer_status(&refusal))?;
        let steps = vec![format!("transfer leadership to node {to}")];
        Ok(checked(range, Some(goal), steps))
    })
}

fn transfer_status(refusal: &TransferRefusal) -> Status {
    let advice = match refusal {
        TransferRefusal::UnknownNode(node_id) => return unknown_node(*node_id),
        TransferRefusal::Changing(_) => return Status::failed_precondition(refusal.to_string()),
        TransferRefusal::NotCaughtUp { .. } => "try again when it has, or name another node",
        TransferRefusal::NoReplica { .. }
        | TransferRefusal::Learner { .. }
        | TransferRefusal::Down(_)
        | TransferRefusal::Draining(_) => "name the node of another voter (`admin ranges show`)",
    };
    Status::failed_precondition(format!("{refusal}; {advice}"))
}

/// Jobs that spread the ranges of a span over the nodes, with their plans.
pub(super) fn scatter_ranges(
    leader: &LeaderState,
    request: &wire::ScatterRangesRequest,
) -> Result<(Vec<RangeJob>, wire::ScatterPlan), Status> {
    let span = convert::span(&request.start, &request.end)?;
    if !span.start.is_empty() {
        check_key(&span.start)?;
    }
    let cluster = leader.cluster_view();
    leader.consensus.read(|state| {
        let busy: BTreeSet<RangeId> = state.range_jobs().flat_map(RangeJob::range_ids).collect();
        let is_busy = |range: &RangeView| {
            busy.contains(&range.descriptor.range_id) || check_settled(range).is_err()
        };
        let mut jobs = scatter(&cluster, &span, RANGE_JOBS_PER_CALL_MAX, is_busy);
        // Both are in key order.
        let mut ranges = cluster.ranges.iter();
        for job in &mut jobs {
            if let Goal::Move { from, to } = job.goal
                && let Some(range) = ranges.find(|range| range.descriptor.range_id == job.range_id)
            {
                job.goal = move_goal(state, range, from, to);
            }
        }
        let plan = |job: &RangeJob| {
            let range = stored(state, job.range_id)?;
            Ok(convert::plan(range, vec![job.to_string()]))
        };
        let plans = jobs.iter().map(plan).collect::<Result<_, Status>>()?;
        Ok((jobs, wire::ScatterPlan { plans }))
    })
}

/// A range with its job and its running operator.
pub(super) fn get_range(
    leader: &LeaderState,
    request: &wire::GetRangeRequest,
) -> Result<wire::GetRangeResponse, Status> {
    let (range_id, range, job) = leader.with_state(|state, view, now| {
        let range = match (request.range_id, &request.key) {
            (0, key) if key.is_empty() => {
                Err(Status::invalid_argument("name the range by its id or by one of its keys"))
            }
            (0, key) => state.range_at(key).ok_or_else(|| Status::not_found(NO_RANGE)),
            (range_id, _) => stored(state, RangeId(range_id)),
        }?;
        let job = state.range_job(range.range_id).cloned();
        Ok::<_, Status>((range.range_id, convert::range(view, range, now), job))
    })?;
    let job = convert::range_job(&leader.range_jobs.lock(), range_id, job.as_ref());
    let operator = leader.operator_of(range_id).map(convert::operator);
    Ok(wire::GetRangeResponse { range: Some(range), operator, job })
}
