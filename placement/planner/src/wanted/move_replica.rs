//! Moves one replica: adds a learner, waits until it has caught up, changes the voters, removes the old replica. If the
//! old replica leads, its leadership is transferred first.

use super::{JobPlanner, NextStep};
use crate::steps::{VoterChange, VotersWait, can_promote};
use crate::{MoveRefusal, RangeView, Step, can_move};
use rangedb_types::{NodeId, Replica, ReplicaRole};

pub(super) fn next_step(
    range: &RangeView,
    from: NodeId,
    to: NodeId,
    planner: &JobPlanner<'_>,
) -> NextStep {
    let descriptor = &range.descriptor;
    let run = |step| NextStep::Run { range_id: descriptor.range_id, step };
    if descriptor.is_joint() {
        return run(Step::LeaveJoint);
    }
    match (descriptor.replica_on(from), descriptor.replica_on(to)) {
        (None, Some(_)) => NextStep::Done,
        (None, None) => {
            NextStep::Failed(format!("the range no longer has a replica on node {from}"))
        }
        (Some(_), None) => add_learner(range, from, to, planner),
        (Some(old), Some(_)) if old.role == ReplicaRole::Learner => {
            run(Step::Remove { replica: *old })
        }
        // The drain would demote the new replica as often as this job promotes it.
        (Some(_), Some(_)) if planner.cluster.is_draining(to) => {
            NextStep::Failed(MoveRefusal::NotAccepting(to).to_string())
        }
        (Some(old), Some(new)) => transfer_vote(range, old, new, planner),
    }
}

fn add_learner(range: &RangeView, from: NodeId, to: NodeId, planner: &JobPlanner<'_>) -> NextStep {
    match can_move(range, from, to, planner.view) {
        Ok(()) => {}
        Err(refusal @ (MoveRefusal::Changing(_) | MoveRefusal::NearlyFull(_))) => {
            return NextStep::WaitUnlocked(refusal.to_string());
        }
        Err(MoveRefusal::Down(_)) if !planner.cluster.is_lost(to) => {
            return NextStep::WaitUnlocked(format!("node {to} has missed heartbeats"));
        }
        Err(refusal @ MoveRefusal::NodeUnavailable { .. }) if !planner.cluster.is_lost(to) => {
            return NextStep::WaitUnlocked(refusal.to_string());
        }
        Err(refusal) => return NextStep::Failed(refusal.to_string()),
    }
    let mut ends = std::iter::once(to).chain(range.leader);
    if let Some(busy) = ends.find(|node_id| !planner.budget.may_receive(*node_id)) {
        return NextStep::WaitLocked(format!("node {busy} is busy with other copies"));
    }
    let step = Step::AddLearner { node_id: to };
    NextStep::Run { range_id: range.descriptor.range_id, step }
}

/// Makes the new replica a voter and the old one a learner.
fn transfer_vote(
    range: &RangeView,
    old: &Replica,
    new: &Replica,
    planner: &JobPlanner<'_>,
) -> NextStep {
    let (cluster, node_id) = (&planner.cluster, new.node_id);
    let mut promote = Vec::new();
    if new.role == ReplicaRole::Learner {
        if cluster.is_lost(node_id) {
            return NextStep::Failed(format!("node {node_id} is down"));
        }
        if let Some(why) = range.failed_learners.get(&new.replica_id) {
            return NextStep::Failed(format!(
                "the new replica on node {node_id} got no data: {why}"
            ));
        }
        if !can_promote(cluster, range, new) {
            return NextStep::WaitLocked(format!("the new replica on node {node_id} catches up"));
        }
        promote.push(*new);
    }
    let mut candidates = std::iter::once(new).chain(&range.descriptor.replicas).copied();
    let successor = candidates
        .find(|it| it != old && it.role == ReplicaRole::Voter && cluster.could_lead(range, it));
    let change =
        VoterChange { promote, demote: vec![*old], demote_max: 1, successor, keeps_leader: false };
    match change.next_step(cluster, range) {
        Ok(step) => NextStep::Run { range_id: range.descriptor.range_id, step },
        Err(VotersWait::Leader) => {
            let why = format!("node {} leads, and no other voter could", old.node_id);
            planner.wait_for_successor(range, why)
        }
        Err(VotersWait::Majority) => {
            NextStep::WaitLocked("a majority of the voters must catch up first".to_owned())
        }
    }
}
