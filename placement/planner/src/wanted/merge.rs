//! Requested merges: moves the right range's replicas to the nodes of the left one, transfers its leadership to the
//! left one's leader, then merges. Once the right range is frozen the planner finishes the merge.

use super::{JobPlanner, NextStep, move_replica};
use crate::steps::MergeStage;
use crate::{RangeView, Step};
use rangedb_types::{NodeId, RangeId, ReplicaRole};

pub(super) fn next_step(
    left: &RangeView,
    right: RangeId,
    version: u64,
    planner: &JobPlanner<'_>,
) -> NextStep {
    let begun = left.descriptor.epoch.version > version;
    let Some(right) = planner.range(right) else {
        return if begun {
            NextStep::Done
        } else {
            planner.missing_range(format!(
                "range {right} no longer exists; it was merged into another range"
            ))
        };
    };
    let right_id = right.descriptor.range_id;
    if left.descriptor.span.covers(&right.descriptor.span) {
        return NextStep::Done;
    }
    if planner.right_of(left).map(|next| next.descriptor.range_id) != Some(right_id) {
        return NextStep::Failed(format!("range {right_id} is no longer the right neighbour"));
    }
    if begun {
        return NextStep::Failed("the merge took too long and was aborted; try again".to_owned());
    }
    if right.merging.is_some() || left.merging.is_some() {
        return NextStep::WaitUnlocked(format!(
            "range {right_id} is frozen, and its replicas catch up"
        ));
    }
    if right.leader.is_none() {
        return NextStep::WaitLocked(format!("the leader of range {right_id} is unknown"));
    }
    let voters = left.descriptor.with_role(ReplicaRole::Voter).count();
    if voters < left.descriptor.replicas.len() {
        return NextStep::WaitUnlocked(
            "a change of the range's replicas must end first".to_owned(),
        );
    }
    colocate(left, right, planner)
}

fn colocate(left: &RangeView, right: &RangeView, planner: &JobPlanner<'_>) -> NextStep {
    let right_id = right.descriptor.range_id;
    if right.descriptor.is_joint() {
        return NextStep::Run { range_id: right_id, step: Step::LeaveJoint };
    }
    if let Some((from, to)) = misplaced_replica(left, right) {
        // The drain moves the right range away from that node, and this job would remove each replacement.
        let mut nodes = left.descriptor.replicas.iter().map(|replica| replica.node_id);
        if let Some(node_id) = nodes.find(|it| planner.cluster.is_draining(*it)) {
            return NextStep::Failed(format!(
                "node {node_id} has a replica of the left range and is draining; merge the ranges after the drain"
            ));
        }
        return match move_replica::next_step(right, from, to, planner) {
            NextStep::Failed(why) => NextStep::Failed(format!(
                "range {right_id} cannot move to the left range's nodes: {why}"
            )),
            other => other,
        };
    }
    match MergeStage::of(&planner.cluster, left, right) {
        MergeStage::Colocate => NextStep::WaitUnlocked(format!(
            "a change of range {right_id}'s replicas must end first"
        )),
        MergeStage::CatchUp => {
            NextStep::WaitLocked("every replica of both ranges must catch up first".to_owned())
        }
        MergeStage::TransferLeader(None) => planner.wait_for_successor(
            right,
            format!("range {right_id} cannot be led from the left range's leader node"),
        ),
        MergeStage::TransferLeader(Some(to)) => {
            NextStep::Run { range_id: right_id, step: Step::TransferLeader { to } }
        }
        MergeStage::Merge => {
            let step = Step::Merge { right: right_id, right_epoch: right.descriptor.epoch };
            NextStep::Run { range_id: left.descriptor.range_id, step }
        }
    }
}

/// A replica of the right range to move: its node, and the node of the left range that it moves to.
fn misplaced_replica(left: &RangeView, right: &RangeView) -> Option<(NodeId, NodeId)> {
    let (left, right) = (&left.descriptor, &right.descriptor);
    let outside = |replica: &&rangedb_types::Replica| left.replica_on(replica.node_id).is_none();
    let from = right.replicas.iter().find(outside)?.node_id;
    let mut nodes = left.replicas.iter().map(|replica| replica.node_id);
    // A move that has begun continues first; otherwise a node without a replica is chosen.
    let learner = |node_id: &NodeId| {
        right.replica_on(*node_id).is_some_and(|replica| replica.role == ReplicaRole::Learner)
    };
    let to = nodes.clone().find(learner);
    let to = to.or_else(|| nodes.clone().find(|node_id| right.replica_on(*node_id).is_none()));
    to.or_else(|| nodes.next()).map(|to| (from, to))
}
