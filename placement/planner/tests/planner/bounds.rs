//! Single plans that split or merge ranges, or keep their bounds.

use crate::decisions::{SEED, learner, node, policy, range};
use rangedb_planner::{
    ClusterView, Liveness, NodeView, PendingMerge, Policy, RangeView, SplitAt, Step, plan,
};
use rangedb_types::ReplicaRole::Voter;
use rangedb_types::{NodeId, RangeId, Replica, Span};

/// Regression: the two ranges were never colocated again, so the range stayed frozen.
#[test]
fn a_range_frozen_for_an_aborted_merge_is_colocated_again() {
    let part = |id, start: &str, end: &str, nodes: [u64; 3]| {
        let replicas = nodes.map(|node| (node, Voter));
        let mut range = range(&replicas, &nodes);
        range.descriptor.range_id = RangeId(id);
        range.descriptor.span = Span { start: start.into(), end: end.into() };
        range
    };
    let first_step = |left: RangeView, left_version| {
        let mut right = part(2, "m", "", [1, 2, 3]);
        right.merging = Some(PendingMerge { left_range_id: RangeId(1), left_version });
        let nodes = (1..=6).map(node).collect();
        let view = ClusterView { nodes, ranges: vec![left, right] };
        let (operators, _) = plan(&view, &policy(3), SEED);
        operators.first().map(|operator| (operator.range_id, operator.step.clone()))
    };
    let to = Replica { role: Voter, ..learner(3) };
    let transfer = Some((RangeId(2), Step::TransferLeader { to }));
    assert_eq!(first_step(part(1, "", "m", [4, 3, 5]), 0), transfer);
    assert_eq!(
        first_step(part(7, "", "m", [4, 3, 5]), 1),
        transfer,
        "another range is on the left now"
    );
    let moved = part(1, "", "m", [4, 2, 3]);
    let left_version = moved.descriptor.epoch.version;
    let abort = Some((RangeId(1), Step::AbortMerge { left_version }));
    assert_eq!(first_step(moved, left_version), abort, "the merge cannot continue");
    let add = Some((RangeId(1), Step::AddLearner { node_id: NodeId(1) }));
    assert_eq!(first_step(part(1, "", "m", [4, 5, 6]), 0), add);
    assert_eq!(
        first_step(part(1, "", "m", [1, 5, 6]), 0),
        None,
        "its leader's node has a replica of the left range"
    );
}

/// Regression: a leader reported size 0 before it had measured the range, so the range was merged, and split again
/// after the measurement.
#[test]
fn a_range_of_unknown_size_is_not_merged() {
    let first_step = |left_bytes, right_bytes| {
        let part = |id, start: &str, end: &str, size_bytes| {
            let mut range = range(&[(1, Voter)], &[1]);
            range.descriptor.range_id = RangeId(id);
            range.descriptor.span = Span { start: start.into(), end: end.into() };
            RangeView { size_bytes, ..range }
        };
        let ranges = vec![part(1, "", "m", left_bytes), part(2, "m", "", right_bytes)];
        let view = ClusterView { nodes: vec![node(1)], ranges };
        plan(&view, &policy(1), SEED).0.pop().map(|operator| operator.step)
    };
    assert!(matches!(first_step(Some(0), Some(0)), Some(Step::Merge { .. })));
    for sizes in [(None, Some(0)), (Some(0), None), (None, None)] {
        assert_eq!(first_step(sizes.0, sizes.1), None, "{sizes:?}");
    }
}

#[test]
fn balancing_does_not_part_neighbours_until_the_one_that_has_moved_has_reported() {
    let moves = |right_bytes, leader| {
        let part = |id, start: &str, end: &str, size_bytes| {
            let mut range = range(&[(1, Voter)], &[1]);
            range.descriptor.range_id = RangeId(id);
            range.descriptor.span = Span { start: start.into(), end: end.into() };
            RangeView { size_bytes, ..range }
        };
        let ranges =
            vec![part(1, "", "m", Some(0)), RangeView { leader, ..part(2, "m", "", right_bytes) }];
        let view = ClusterView { nodes: (1..=4).map(node).collect(), ranges };
        plan(&view, &policy(1), SEED).0.iter().any(|it| matches!(it.step, Step::AddLearner { .. }))
    };
    assert!(!moves(None, Some(NodeId(1))));
    assert!(!moves(Some(0), None), "its leadership is being transferred");
    assert!(moves(Some(policy(1).merge_size_bytes), None), "ranges that stay apart are balanced");
}

#[test]
fn a_range_is_split_by_load_only_if_another_node_can_take_a_part() {
    // Node 1 leads the hot range, and each other node a range with so many requests.
    let is_split = |nodes: Vec<NodeView>, other_reads: u64| {
        let ids: Vec<u64> = nodes.iter().map(|node| node.node_id.get()).collect();
        let voters: Vec<_> = ids.iter().map(|id| (*id, Voter)).collect();
        let ranges = ids.iter().map(|id| {
            let mut range = range(&voters, &ids);
            range.descriptor.range_id = RangeId(*id);
            range.descriptor.span = Span { start: vec![*id as u8], end: vec![*id as u8 + 1] };
            let reads_per_second = if *id == 1 { 30_000 } else { other_reads };
            let leader = Some(NodeId(*id));
            RangeView { leader, reads_per_second, load_splittable: true, ..range }
        });
        let view = ClusterView { nodes, ranges: ranges.collect() };
        let policy = Policy { split_requests_per_second: 25_000, ..policy(ids.len()) };
        plan(&view, &policy, SEED).0.iter().any(|it| it.step == Step::Split { at: SplitAt::Load })
    };
    let away = |id| NodeView { liveness: Liveness::Suspect, ..node(id) };
    assert!(is_split(vec![node(1), node(2), node(3)], 20_000));
    assert!(!is_split(vec![node(1), node(2), node(3)], 24_000), "the others are as busy");
    assert!(!is_split(vec![node(1), away(2), away(3)], 0), "the others cannot lead");
    assert!(!is_split(vec![node(1)], 0), "there is no other node");
}

#[test]
fn a_range_is_split_at_a_required_bound_and_not_merged_across_it() {
    let part = |id, start: &str, end: &str| {
        let mut range = range(&[(1, Voter)], &[1]);
        range.descriptor.range_id = RangeId(id);
        range.descriptor.span = Span { start: start.into(), end: end.into() };
        RangeView { size_bytes: Some(0), ..range }
    };
    let steps = |left: &RangeView, right: &RangeView| -> Vec<(RangeId, Step)> {
        let ranges = vec![left.clone(), right.clone()];
        let (operators, _) = plan(&ClusterView { nodes: vec![node(1)], ranges }, &policy(1), SEED);
        operators.into_iter().map(|operator| (operator.range_id, operator.step)).collect()
    };
    let (left, right) = (part(1, "", "m"), part(2, "m", ""));
    let merged = steps(&left, &right);
    assert!(matches!(merged[0], (RangeId(1), Step::Merge { .. })), "{merged:?}");
    let pinned = RangeView { start_pinned: true, ..right.clone() };
    assert!(steps(&left, &pinned).is_empty());
    let wide = RangeView { required_split: Some(b"t".to_vec()), ..right };
    let split = Step::Split { at: SplitAt::Key(b"t".to_vec()) };
    assert_eq!(steps(&left, &wide), [(RangeId(2), split)]);
    // A range without a leader is split later, and not merged meanwhile.
    let waiting = RangeView { leader: None, ..wide };
    assert!(steps(&left, &waiting).is_empty());
}
