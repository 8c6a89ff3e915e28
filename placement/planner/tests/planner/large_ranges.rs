//! Single plans for two large neighbours on the same nodes: what keeps them apart.

use crate::decisions::{node, range};
use rangedb_planner::{ClusterView, Planner, Policy, RangeView, SplitAt, Step, plan};
use rangedb_types::ReplicaRole::Voter;
use rangedb_types::{MonotonicTime, NodeId, RangeId, Span};
use std::time::Duration;

type Change = fn(&mut [RangeView], &mut Policy);

fn neighbours(change: Change) -> (ClusterView, Policy) {
    let part = |(id, start, end): (u64, &str, &str)| {
        let mut range = range(&[(1, Voter), (2, Voter), (3, Voter)], &[1, 2, 3]);
        range.descriptor.range_id = RangeId(id);
        range.descriptor.span = Span { start: start.into(), end: end.into() };
        RangeView { size_bytes: Some(1 << 30), reads_per_second: 30_000, ..range }
    };
    let (mut ranges, mut policy) =
        ([(1, "", "m"), (2, "m", "")].map(part), Policy::with_pieces(256 << 20));
    change(&mut ranges, &mut policy);
    (ClusterView { nodes: (1..=3).map(node).collect(), ranges: ranges.into() }, policy)
}

fn steps(change: Change) -> Vec<Step> {
    let (view, policy) = neighbours(change);
    plan(&view, &policy, 1).0.into_iter().map(|operator| operator.step).collect()
}

#[test]
fn large_neighbours_merge_unless_a_reason_keeps_them_apart() {
    assert!(matches!(steps(|_, _| {})[..], [Step::Merge { .. }]));
    let reasons: [Change; _] = [
        |ranges, _| ranges[1].start_pinned = true,
        |ranges, _| ranges[0].kept_apart = true,
        |ranges, _| ranges[1].needs_snapshot = true,
        |ranges, _| ranges[1].size_bytes = None,
        // The other parts of a cut have not been reported yet.
        |ranges, _| ranges[1].descriptor.span.end = b"t".into(),
        |ranges, _| _ = ranges[1].caught_up.pop_last(),
        |_, policy| policy.merges_any_size = false,
        |_, policy| policy.split_size_bytes = 2 << 30,
        |_, policy| policy.split_requests_per_second = 100_000,
        |_, policy| *policy = Policy { split_size_bytes: 16 << 30, ..Policy::default() },
    ];
    for (number, reason) in reasons.into_iter().enumerate() {
        assert!(!steps(reason).iter().any(|it| matches!(it, Step::Merge { .. })), "{number}");
    }
}

#[test]
fn ranges_that_stay_small_split_and_merge_at_small_sizes() {
    let large = steps(|ranges, _| ranges.iter_mut().for_each(|it| it.stays_small = true));
    assert_eq!(large, [SplitAt::Size, SplitAt::Size].map(|at| Step::Split { at }));
    for (mib, merges) in [(90_u64, true), (100, false)] {
        let (mut view, policy) = neighbours(|_, _| {});
        for range in &mut view.ranges {
            (range.stays_small, range.size_bytes) = (true, Some(mib << 20));
        }
        let (operators, _) = plan(&view, &policy, 1);
        assert_eq!(operators.iter().any(|it| matches!(it.step, Step::Merge { .. })), merges);
    }
}

#[test]
fn a_leader_that_an_administrator_has_placed_draws_its_neighbours() {
    let steps = steps(|ranges, _| {
        (ranges[1].leader, ranges[1].leader_pinned) = (Some(NodeId(2)), true);
        ranges[0].size_bytes = Some(9 << 30);
    });
    assert!(matches!(steps[..], [Step::TransferLeader { to }] if to.node_id == NodeId(2)));
}

#[test]
fn merges_and_cuts_are_not_missed_by_a_plan_of_changed_ranges() {
    let needs_snapshot: Change = |ranges, _| ranges[1].needs_snapshot = true;
    assert!(steps(needs_snapshot).contains(&Step::Split { at: SplitAt::Pieces(4) }));
    for (view, policy) in [neighbours(|_, _| {}), neighbours(needs_snapshot)] {
        assert_eq!(Planner::default().plan_changed(&view, &policy, 1), None);
    }
}

#[test]
fn a_span_whose_pieces_merge_again_is_cut_ever_more_rarely() {
    let (mut view, policy) = neighbours(|ranges, _| ranges[0].size_bytes = Some(4 << 30));
    view.ranges.truncate(1);
    view.ranges[0].descriptor.span = Span::all();
    view.nodes.push(node(4));
    let (mut planner, mut cut_at) = (Planner::default(), Vec::new());
    for second in (0..1_000).step_by(10) {
        let now = MonotonicTime::default() + Duration::from_secs(second);
        let (operators, _) = planner.plan(&view, &policy, 1, now);
        if operators.iter().any(|it| it.step == Step::Split { at: SplitAt::Pieces(16) }) {
            cut_at.push(second);
            view.ranges[0].descriptor.epoch.version += 2;
        }
    }
    assert_eq!(cut_at, [0, 60, 180, 420, 900]);
}
