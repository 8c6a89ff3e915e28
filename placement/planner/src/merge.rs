//! Merges small neighbours with low load: moves the right range's replicas to the nodes of the left one, then its
//! leadership, then merges. Completes or aborts every merge that has started.

use crate::Step;
use crate::merge_pairs::{are_colocated, missing_nodes};
use crate::plan_builder::PlanBuilder;
use crate::steps::MergeStage;
use rangedb_types::ReplicaRole;

/// Continues merges for which a range is already frozen, or aborts them.
pub(crate) fn resume_merges(plan: &mut PlanBuilder<'_>) {
    for (left, right) in plan.merge_pairs.started() {
        let neighbour = right.checked_sub(1).filter(|neighbour| {
            let left = &plan.range(*neighbour).descriptor.span;
            !plan.is_busy(*neighbour) && left.end == plan.range(right).descriptor.span.start
        });
        if let Some(neighbour) = neighbour {
            if left == Some(neighbour) {
                resume_merge(plan, neighbour, right);
            } else {
                // The range it is frozen for was split, or no longer exists.
                colocate_to_thaw(plan, neighbour, right);
            }
        } else {
            let range_id = plan.range(right).descriptor.range_id;
            plan.explanation.add_pending(|| {
                format!("range {range_id} is frozen, and waits for its left neighbour")
            });
        }
        for index in neighbour.into_iter().chain([right]) {
            plan.set_busy(index);
        }
    }
}

fn resume_merge(plan: &mut PlanBuilder<'_>, left: usize, right: usize) {
    let (left_range, right_range) = (plan.range(left), plan.range(right));
    let Some(intent) = right_range.merging else { return };
    let range_id = right_range.descriptor.range_id;
    if left_range.descriptor.epoch.version > intent.left_version {
        colocate_to_thaw(plan, left, right);
        return;
    }
    let abort = Step::AbortMerge { left_version: intent.left_version };
    // The left range may move before a leader of the frozen one has reported the freeze.
    if !are_colocated(left_range, right_range) {
        let why = format!("range {range_id} is frozen for it, but has replicas on other nodes");
        plan.add_operator(left, abort, why);
        return;
    }
    if right_range.frozen_for >= plan.policy.merge_timeout {
        let seconds = right_range.frozen_for.as_secs();
        plan.add_operator(left, abort, format!("range {range_id} has been frozen for {seconds} s"));
        return;
    }
    if right_range.leader.is_none() {
        plan.explanation.add_pending(|| format!("range {range_id} is frozen, and has no leader"));
        return;
    }
    if left_range.leader == right_range.leader {
        let why = format!("range {range_id} is frozen for this merge");
        add_merge(plan, left, right, why);
        return;
    }
    // The frozen range cannot change its leader, so the left one transfers leadership.
    let to = right_range.leader.and_then(|node_id| left_range.descriptor.replica_on(node_id));
    if let Some(to) = to.filter(|to| plan.cluster.could_lead(left_range, to)).copied() {
        plan.transfer_leader(
            left,
            to,
            format!("its right neighbour, range {range_id}, is frozen and led there"),
        );
    }
}

/// After an aborted merge, the leader of the frozen range thaws it when a replica of the left range on its own node
/// shows that the merge cannot happen any more. The replicas were colocated when the range was frozen; if they no
/// longer are, they are colocated again.
fn colocate_to_thaw(plan: &mut PlanBuilder<'_>, left: usize, right: usize) {
    let (left_range, right_range) = (plan.range(left), plan.range(right));
    let range_id = right_range.descriptor.range_id;
    let Some(leader) = right_range.leader else { return };
    let is_there = |node_id| left_range.descriptor.replica_on(node_id).is_some();
    if is_there(leader) {
        plan.explanation
            .add_pending(|| format!("range {range_id} is frozen for a merge that was aborted"));
        return;
    }
    let mut members = right_range.descriptor.with_role(ReplicaRole::Voter);
    let to = members
        .find(|member| is_there(member.node_id) && plan.cluster.could_lead(right_range, member));
    if let Some(to) = to.copied() {
        let why =
            "its merge was aborted, and it can be thawed where its left neighbour has a replica"
                .to_owned();
        plan.transfer_leader(right, to, why);
    } else if !left_range.descriptor.is_joint()
        && left_range.merging.is_none()
        && plan.budget.allows(left_range, leader)
    {
        let why = format!(
            "range {range_id}, which is led there, can then be thawed after its aborted merge"
        );
        plan.add_learner(left, leader, why);
    }
}

pub(crate) fn add_merge(plan: &mut PlanBuilder<'_>, left: usize, right: usize, why: String) {
    let right_range = &plan.range(right).descriptor;
    let step = Step::Merge { right: right_range.range_id, right_epoch: right_range.epoch };
    plan.add_operator(left, step, why);
    plan.set_busy(right);
}

/// Prepares and starts merges.
pub(crate) fn start_merges(plan: &mut PlanBuilder<'_>) {
    for (left, right) in plan.merge_pairs.planned() {
        if !plan.is_busy(left) && !plan.is_busy(right) {
            prepare_merge(plan, left, right);
        }
        // No other operator may separate the two ranges meanwhile.
        plan.set_busy(left);
        plan.set_busy(right);
    }
}

fn prepare_merge(plan: &mut PlanBuilder<'_>, left: usize, right: usize) {
    let (left_range, right_range) = (plan.range(left), plan.range(right));
    let (left_id, right_id) = (left_range.descriptor.range_id, right_range.descriptor.range_id);
    match MergeStage::of(&plan.cluster, left_range, right_range) {
        MergeStage::Colocate => {
            let in_motion =
                right_range.descriptor.replicas.len() > left_range.descriptor.replicas.len();
            let missing = missing_nodes(left_range, right_range)
                .find(|node_id| plan.budget.allows(right_range, *node_id));
            match missing {
                Some(node_id) if !in_motion => {
                    let why = format!("it is to be merged into range {left_id}, which has a replica there");
                    plan.add_learner(right, node_id, why);
                }
                _ => plan.explanation.add_pending(|| {
                    format!(
                        "range {right_id} is to be merged into range {left_id}, and its replicas move to the same nodes first"
                    )
                }),
            }
        }
        MergeStage::CatchUp => plan.explanation.add_pending(|| {
            format!("range {right_id} is to be merged into range {left_id} once all replicas have caught up")
        }),
        MergeStage::TransferLeader(None) => {}
        MergeStage::TransferLeader(Some(to)) => {
            let why = format!("it is to be merged into range {left_id}, which is led there");
            plan.transfer_leader(right, to, why);
        }
        MergeStage::Merge => {
            let why = format!("it and range {right_id} are small, and their load needs no bound");
            add_merge(plan, left, right, why);
        }
    }
}
