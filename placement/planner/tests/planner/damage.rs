//! Single plans for a range that has to be split for damage: what does not delay that.

use crate::decisions::{node, policy, range};
use rangedb_planner::{
    ClusterView, JobPlanner, Liveness, NextStep, Policy, RangeView, SplitAt, Step, Wanted, plan,
};
use rangedb_types::ReplicaRole::{IncomingVoter, Learner, Voter};
use rangedb_types::{NodeId, RangeId, ReplicaRole};

const VOTERS: [(u64, ReplicaRole); 3] = [(1, Voter), (2, Voter), (3, Voter)];
const FILLING: [(u64, ReplicaRole); 4] = [(1, Voter), (2, Voter), (3, Voter), (4, Learner)];

/// Four nodes, and one range that must be split at "m".
fn damaged(replicas: &[(u64, ReplicaRole)], caught_up: &[u64]) -> ClusterView {
    let required_split = Some(b"m".to_vec());
    let range = RangeView { required_split, splits_for_damage: true, ..range(replicas, caught_up) };
    ClusterView { nodes: (1..=4).map(node).collect(), ranges: vec![range] }
}

fn steps(view: &ClusterView) -> Vec<Step> {
    plan(view, &policy(3), 1).0.into_iter().map(|operator| operator.step).collect()
}

fn split() -> Step {
    Step::Split { at: SplitAt::Key(b"m".to_vec()) }
}

#[test]
fn only_a_split_for_damage_does_not_wait_for_a_learner() {
    for liveness in [Liveness::Down, Liveness::Suspect] {
        let mut view = damaged(&FILLING, &[1, 2]);
        view.nodes[2].liveness = liveness;
        assert_eq!(steps(&view), [split()], "{liveness:?}");
        view.ranges[0].splits_for_damage = false;
        assert_eq!(steps(&view), [], "{liveness:?}");
    }
}

#[test]
fn a_split_for_damage_comes_before_the_end_of_a_move_unless_that_replaces_a_lost_voter() {
    let mut view = damaged(&FILLING, &[1, 2, 3, 4]);
    assert_eq!(steps(&view), [split()]);
    view.nodes[2].liveness = Liveness::Down;
    assert!(matches!(steps(&view)[..], [Step::ChangeVoters { .. }]));
}

#[test]
fn a_split_for_damage_comes_before_a_drain_and_after_a_joint_configuration() {
    let mut view = damaged(&VOTERS, &[1, 2, 3]);
    view.nodes[2].draining = true;
    assert_eq!(steps(&view), [split()]);
    let joint = damaged(&[(1, Voter), (2, Voter), (3, IncomingVoter)], &[1, 2, 3]);
    assert_eq!(steps(&joint), [Step::LeaveJoint]);
}

#[test]
fn a_split_for_damage_comes_first_within_the_limit_of_splits() {
    let mut view = damaged(&VOTERS, &[1, 2, 3]);
    let mut other = RangeView { splits_for_damage: false, ..view.ranges[0].clone() };
    other.descriptor.range_id = RangeId(0);
    view.ranges.insert(0, other);
    let (operators, _) = plan(&view, &Policy { splits_max: 1, ..policy(3) }, 1);
    let splits = operators.iter().filter(|it| it.step == split()).map(|it| it.range_id);
    assert_eq!(splits.collect::<Vec<_>>(), [RangeId(1)]);
}

#[test]
fn a_job_neither_changes_nor_locks_a_range_before_its_split_for_damage() {
    let next = |view: &ClusterView| {
        let wanted = Wanted::Move { from: NodeId(2), to: NodeId(4) };
        JobPlanner::new(view, &policy(3), false).next_step(RangeId(1), &wanted)
    };
    for mut view in [damaged(&VOTERS, &[1, 2, 3]), damaged(&FILLING, &[1, 2, 3])] {
        assert!(matches!(next(&view), NextStep::WaitUnlocked(_)));
        view.ranges[0].splits_for_damage = false;
        assert!(matches!(next(&view), NextStep::Run { .. } | NextStep::WaitLocked(_)));
    }
}
