//! Jobs of administrators beside the planner's own rules.

use crate::decisions::{node, policy, range};
use ReplicaRole::{Learner, Voter};
use rangedb_planner::{ClusterView, JobPlanner, NextStep, NodeView, RangeView, Wanted};
use rangedb_types::{NodeId, RangeId, ReplicaRole};

/// The next step of a job for range 1 while a node is draining.
fn next_step(ranges: Vec<RangeView>, draining: u64, wanted: &Wanted) -> NextStep {
    let nodes = (1..=3).map(|id| NodeView { draining: id == draining, ..node(id) }).collect();
    let view = ClusterView { nodes, ranges };
    JobPlanner::new(&view, &policy(1), false).next_step(RangeId(1), wanted)
}

fn fails_for_drain(next: &NextStep) -> bool {
    matches!(next, NextStep::Failed(why) if why.contains("draining"))
}

/// Regression: the job promoted the new replica and the drain demoted it, without end.
#[test]
fn a_move_ends_when_its_target_is_drained() {
    let wanted = Wanted::Move { from: NodeId(1), to: NodeId(2) };
    for role in [Learner, Voter] {
        let moving = || vec![range(&[(1, Voter), (2, role)], &[1, 2])];
        assert!(fails_for_drain(&next_step(moving(), 2, &wanted)), "{role:?}");
        assert!(matches!(next_step(moving(), 1, &wanted), NextStep::Run { .. }), "{role:?}");
    }
    let nearly_done = vec![range(&[(2, Voter), (1, Learner)], &[1, 2])];
    assert!(matches!(next_step(nearly_done, 2, &wanted), NextStep::Run { .. }));
}

#[test]
fn a_merge_does_not_remove_the_replacements_that_a_drain_adds() {
    let (mut left, mut right) =
        (range(&[(1, Voter)], &[1]), range(&[(1, Voter), (2, Learner)], &[1]));
    (left.descriptor.span.end, right.descriptor.span.start) = (b"m".to_vec(), b"m".to_vec());
    right.descriptor.range_id = RangeId(2);
    let wanted = Wanted::Merge { right: RangeId(2), version: 1 };
    assert!(fails_for_drain(&next_step(vec![left, right], 1, &wanted)));
}
