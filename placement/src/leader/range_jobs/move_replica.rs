//! Moves one replica: adds a learner, waits until it has caught up, changes the voters, removes the old replica. If the
//! old replica leads, its leadership is transferred first.

use super::cluster_index::ClusterIndex;
use super::next_step::NextStep;
use rangedb_planner::{MoveRefusal, RangeView, Step, can_move};
use rangedb_types::{NodeId, Replica, ReplicaRole};

pub(super) fn next_step(
    range: &RangeView,
    from: NodeId,
    to: NodeId,
    index: &ClusterIndex<'_>,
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
        (Some(_), None) => add_learner(range, from, to, index),
        (Some(old), Some(new)) => match (old.role, new.role) {
            (ReplicaRole::Learner, _) => run(Step::Remove { replica: *old }),
            (_, ReplicaRole::Learner) => transfer_vote(range, old, new, index),
            _ => demote_old(range, old, new, index),
        },
    }
}

fn add_learner(range: &RangeView, from: NodeId, to: NodeId, index: &ClusterIndex<'_>) -> NextStep {
    match can_move(range, from, to, index.view) {
        Ok(()) => {}
        Err(refusal @ (MoveRefusal::Changing(_) | MoveRefusal::NearlyFull(_))) => {
            return NextStep::WaitUnlocked(refusal.to_string());
        }
        Err(MoveRefusal::Down(_)) if !index.is_lost(to) => {
            return NextStep::WaitUnlocked(format!("node {to} has missed heartbeats"));
        }
        Err(refusal @ MoveRefusal::NodeUnavailable { .. }) if !index.is_lost(to) => {
            return NextStep::WaitUnlocked(refusal.to_string());
        }
        Err(refusal) => return NextStep::Failed(refusal.to_string()),
    }
    if let Some(busy) = index.node_at_copy_limit(range, to) {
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
    index: &ClusterIndex<'_>,
) -> NextStep {
    let node_id = new.node_id;
    if index.is_lost(node_id) {
        return NextStep::Failed(format!("node {node_id} is down"));
    }
    if let Some(why) = range.failed_learners.get(&new.replica_id) {
        return NextStep::Failed(format!("the new replica on node {node_id} got no data: {why}"));
    }
    if !index.is_healthy(range, new) || !index.is_up(node_id) {
        return NextStep::WaitLocked(format!("the new replica on node {node_id} catches up"));
    }
    let mut demote = vec![*old];
    if range.leader == Some(old.node_id) {
        if let Some(step) = transfer_away(range, old, index) {
            return NextStep::Run { range_id: range.descriptor.range_id, step };
        }
        if range.descriptor.with_role(ReplicaRole::Voter).count() > 1 {
            return NextStep::WaitLocked(format!(
                "node {} leads, and no other voter could",
                old.node_id
            ));
        }
        // A sole voter can transfer leadership only after the new replica has become a voter.
        demote.clear();
    }
    change_voters(range, vec![*new], demote, index)
}

/// Makes the old replica a learner; the new one is a voter already.
fn demote_old(
    range: &RangeView,
    old: &Replica,
    new: &Replica,
    index: &ClusterIndex<'_>,
) -> NextStep {
    if range.leader == Some(old.node_id) {
        let to = if index.could_lead(range, new) {
            Some(Step::TransferLeader { to: *new })
        } else {
            transfer_away(range, old, index)
        };
        return match to {
            Some(step) => NextStep::Run { range_id: range.descriptor.range_id, step },
            None => NextStep::WaitLocked(format!(
                "node {} leads, and no other voter could",
                old.node_id
            )),
        };
    }
    change_voters(range, Vec::new(), vec![*old], index)
}

fn transfer_away(range: &RangeView, old: &Replica, index: &ClusterIndex<'_>) -> Option<Step> {
    let others =
        range.descriptor.replicas.iter().filter(|other| other.replica_id != old.replica_id);
    let mut able = others.filter(|other| index.could_lead(range, other));
    able.next().map(|to| Step::TransferLeader { to: *to })
}

fn change_voters(
    range: &RangeView,
    promote: Vec<Replica>,
    demote: Vec<Replica>,
    index: &ClusterIndex<'_>,
) -> NextStep {
    let voters = range.descriptor.with_role(ReplicaRole::Voter);
    let stay = voters.filter(|voter| !demote.contains(voter)).chain(&promote);
    let (mut count, mut good) = (0, 0);
    for voter in stay {
        count += 1;
        good += usize::from(index.is_healthy(range, voter));
    }
    if good <= count / 2 {
        return NextStep::WaitLocked("a majority of the voters must catch up first".to_owned());
    }
    let step = Step::ChangeVoters { promote, demote };
    NextStep::Run { range_id: range.descriptor.range_id, step }
}
