//! Steps ranges towards the goals of a layout: splits at their bounds, then copies and transfers.
//!
//! The replica checker completes each move, and `join` or `merge` joins the ranges that have met the same goal. A goal belongs to
//! a span and not to a range, so the pieces into which a large range is cut for its copies all have it.

use super::model::Inputs;
use crate::cluster::Node;
use crate::goal::Goal;
use crate::merge_pairs::may_join;
use crate::plan_builder::PlanBuilder;
use crate::split::can_split;
use crate::{ClusterView, RangeView, SplitAt, Step};
use rangedb_types::{ReplicaRole, Span};

/// The items, which are in key order, that share keys with a span.
fn within<'a, T>(items: &'a [T], span: &Span, span_of: fn(&T) -> &Span) -> &'a [T] {
    let is_before = |left: &Span, right: &Span| !left.end.is_empty() && left.end <= right.start;
    let rest = &items[items.partition_point(|item| is_before(span_of(item), span))..];
    &rest[..rest.partition_point(|item| !is_before(span, span_of(item)))]
}

pub(super) fn overlapping<'a>(goals: &'a [Goal], range: &RangeView) -> &'a [Goal] {
    within(goals, &range.descriptor.span, |goal| &goal.span)
}

fn ranges_of<'a>(goal: &Goal, view: &'a ClusterView) -> &'a [RangeView] {
    within(&view.ranges, &goal.span, |range| &range.descriptor.span)
}

/// False once an administrator or a more urgent rule wants something else. A node that is slow or away only delays the
/// steps: busy nodes often are so for seconds, and the copies for a goal may have taken minutes.
pub(super) fn is_possible(goal: &Goal, Inputs { view, cluster, .. }: Inputs<'_>) -> bool {
    let stays = |node: &Node<'_>| !node.is_lost() && !node.view.draining;
    let fits = |range: &RangeView| {
        let mut missing =
            goal.nodes.iter().filter(|it| range.descriptor.replica_on(**it).is_none());
        let takes = |node: &Node<'_>| {
            stays(node)
                && node.view.accepts_replicas
                && !node.is_low_on_space()
                && !cluster.is_misplaced(range, node)
                && !range.avoided_nodes.contains_key(&node.view.node_id)
        };
        // The goal would remove each learner that another rule adds, and that rule would add it again.
        let newest = range.descriptor.replicas.iter().max_by_key(|it| it.replica_id);
        let moves_elsewhere = newest
            .is_some_and(|it| it.role == ReplicaRole::Learner && !goal.nodes.contains(&it.node_id));
        !range.leader_pinned
            && !moves_elsewhere
            && missing.all(|node_id| cluster.get(*node_id).is_some_and(takes))
    };
    cluster.get(goal.nodes[0]).is_some_and(|leader| stays(leader) && !leader.is_full)
        && ranges_of(goal, view).iter().all(fits)
}

pub(super) fn is_reached(goal: &Goal, Inputs { view, cluster, policy, .. }: Inputs<'_>) -> bool {
    let ranges = ranges_of(goal, view);
    let stay_apart = |pair: &[RangeView]| {
        pair[0].descriptor.span.end == pair[1].descriptor.span.start
            && pair.iter().all(|range| range.size_bytes.is_some())
            && !may_join(&pair[0], &pair[1], cluster, policy)
    };
    // After a split, the view lacks a part until both are reported.
    ranges.first().is_some_and(|first| first.descriptor.span.start == goal.span.start)
        && ranges.last().is_some_and(|last| last.descriptor.span.end == goal.span.end)
        && ranges.iter().all(|range| goal.is_met_by(range))
        && ranges.windows(2).all(stay_apart)
}

/// True while a node of the goal receives a copy.
pub(super) fn is_copying(goal: &Goal, view: &ClusterView) -> bool {
    ranges_of(goal, view).iter().any(|range| {
        let mut learners = range.descriptor.with_role(ReplicaRole::Learner);
        learners.any(|it| goal.nodes.contains(&it.node_id) && !range.down.contains(&it.replica_id))
    })
}

pub(super) fn add_steps(plan: &mut PlanBuilder<'_>, goals: &[Goal]) {
    let mut splits =
        plan.operators.iter().filter(|it| matches!(it.step, Step::Split { .. })).count();
    for (index, range) in plan.view.ranges.iter().enumerate() {
        let (goals, span) = (overlapping(goals, range), &range.descriptor.span);
        if goals.is_empty() || plan.is_busy(index) {
            continue;
        }
        let bounds = goals.iter().flat_map(|goal| [&goal.span.start, &goal.span.end]);
        let inner: Vec<_> = bounds.filter(|key| **key > span.start && span.contains(key)).collect();
        match inner.get(inner.len() / 2) {
            None => move_towards(plan, index, &goals[0]),
            Some(key) if splits < plan.policy.splits_max && can_split(plan, index) => {
                let why = "its load is to be shared by more nodes".to_owned();
                plan.add_operator(index, Step::Split { at: SplitAt::Key((*key).clone()) }, why);
                splits += 1;
            }
            Some(_) => {}
        }
    }
}

/// The new leader comes first, and then sends the other copies in place of the busy node.
fn move_towards(plan: &mut PlanBuilder<'_>, index: usize, goal: &Goal) {
    let range = plan.range(index);
    let descriptor = &range.descriptor;
    let why = || "that spreads the load of busy nodes".to_owned();
    let leader = descriptor.replica_on(goal.nodes[0]).filter(|it| {
        Some(it.node_id) != range.leader
            && it.role == ReplicaRole::Voter
            && plan.cluster.could_lead(range, it)
    });
    if let Some(to) = leader {
        plan.transfer_leader(index, *to, why());
    } else if let Some(to) = goal.nodes.iter().find(|it| descriptor.replica_on(**it).is_none())
        && descriptor.replicas.len() == goal.nodes.len()
        && range.down.is_empty()
        && plan.cluster.get(*to).is_some_and(Node::can_receive_replicas)
    {
        if plan.budget.allows(range, *to) {
            plan.add_learner(index, *to, why());
        } else {
            plan.wait_for_copy(index);
        }
    }
}
