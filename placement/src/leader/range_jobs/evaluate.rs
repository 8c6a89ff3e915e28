//! Computes the next step of one job from the present view. Keeps no state between two steps.

use super::cluster_index::ClusterIndex;
use super::next_step::NextStep;
use super::{merge, move_replica};
use crate::state::{Goal, RangeJob, SplitMethod};
use rangedb_planner::{RangeView, SplitAt, Step, TransferRefusal, can_transfer};
use rangedb_types::{NodeId, ReplicaRole};

pub(super) fn next_step(job: &RangeJob, index: &ClusterIndex<'_>) -> NextStep {
    let mut range = index.range(job.range_id);
    if let Goal::Split { at: SplitMethod::Key(key), .. } = &job.goal {
        // Another split or a merge may have moved the key to another range.
        let ends_at_key = range.is_some_and(|range| range.descriptor.span.end == key.0);
        range = index.range_at(&key.0);
        if ends_at_key || range.is_some_and(|range| range.descriptor.span.start == key.0) {
            return NextStep::Done;
        }
    }
    let Some(range) = range else {
        return index.missing_range(
            "the range no longer exists; it was merged into its left neighbour".to_owned(),
        );
    };
    if range.leader.is_none() {
        return NextStep::WaitLocked("the range's leader is unknown".to_owned());
    }
    if let Goal::Merge { right, version } = job.goal {
        return merge::next_step(range, right, version, index);
    }
    if let Goal::Split { at: SplitMethod::Size | SplitMethod::Load, version } = job.goal
        && range.descriptor.epoch.version > version
    {
        return NextStep::Done;
    }
    if range.merging.is_some() || index.right_neighbour_is_frozen_for(range) {
        return NextStep::WaitUnlocked("a merge of the range must end first".to_owned());
    }
    match &job.goal {
        Goal::Split { at, .. } => split(range, at),
        Goal::Move { from, to } => move_replica::next_step(range, *from, *to, index),
        Goal::TransferLeader { to } => transfer_leader(range, *to, index),
        Goal::Merge { .. } => NextStep::WaitUnlocked(String::new()),
    }
}

fn split(range: &RangeView, at: &SplitMethod) -> NextStep {
    let descriptor = &range.descriptor;
    if descriptor.is_joint() {
        return NextStep::WaitUnlocked(
            "a change of the range's replicas must end first".to_owned(),
        );
    }
    let mut learners = descriptor.with_role(ReplicaRole::Learner);
    if learners.any(|learner| !range.caught_up.contains(&learner.replica_id)) {
        return NextStep::WaitUnlocked("a learner of the range must catch up first".to_owned());
    }
    let at = match at {
        SplitMethod::Key(key) => SplitAt::Key(key.0.clone()),
        SplitMethod::Size => SplitAt::Size,
        SplitMethod::Load => SplitAt::Load,
    };
    NextStep::Run { range_id: descriptor.range_id, step: Step::Split { at } }
}

fn transfer_leader(range: &RangeView, to: NodeId, index: &ClusterIndex<'_>) -> NextStep {
    if range.leader == Some(to) {
        return NextStep::Done;
    }
    match can_transfer(range, to, index.view) {
        Ok(()) => {
            let replica =
                range.descriptor.replica_on(to).expect("`can_transfer` requires a replica");
            let step = Step::TransferLeader { to: *replica };
            NextStep::Run { range_id: range.descriptor.range_id, step }
        }
        Err(
            refusal @ (TransferRefusal::Down(_)
            | TransferRefusal::NotCaughtUp { .. }
            | TransferRefusal::Changing(_)),
        ) => NextStep::WaitUnlocked(refusal.to_string()),
        Err(refusal) => NextStep::Failed(refusal.to_string()),
    }
}
