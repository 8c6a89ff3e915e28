//! Spreads the replicas and leaders of a key span over the nodes.

use crate::state::{Goal, RangeJob};
use rangedb_planner::{ClusterView, NodeView, RangeView, can_move, can_transfer};
use rangedb_types::{NodeId, Span};
use std::collections::BTreeMap;

/// Replicas and leaders per node, within the span.
#[derive(Default)]
struct Counts {
    replicas: BTreeMap<NodeId, usize>,
    leaders: BTreeMap<NodeId, usize>,
}

impl Counts {
    fn replicas(&self, node_id: NodeId) -> usize {
        self.replicas.get(&node_id).copied().unwrap_or_default()
    }

    fn leaders(&self, node_id: NodeId) -> usize {
        self.leaders.get(&node_id).copied().unwrap_or_default()
    }

    fn change_node(counts: &mut BTreeMap<NodeId, usize>, from: NodeId, to: NodeId) {
        *counts.entry(to).or_default() += 1;
        if let Some(count) = counts.get_mut(&from) {
            *count = count.saturating_sub(1);
        }
    }
}

/// Returns at most `jobs_max` jobs, one per range. A replica moves if its node has at least two replicas more than the
/// target; the same holds for leaders. Busy ranges are counted and left unchanged.
pub fn scatter(
    view: &ClusterView,
    span: &Span,
    jobs_max: usize,
    is_busy: impl Fn(&RangeView) -> bool,
) -> Vec<RangeJob> {
    let ranges: Vec<_> =
        view.ranges.iter().filter(|range| range.descriptor.span.overlaps(span)).collect();
    let mut counts = Counts::default();
    for range in &ranges {
        for replica in &range.descriptor.replicas {
            *counts.replicas.entry(replica.node_id).or_default() += 1;
        }
        if let Some(leader) = range.leader {
            *counts.leaders.entry(leader).or_default() += 1;
        }
    }
    let mut jobs = Vec::new();
    for range in ranges {
        let range_id = range.descriptor.range_id;
        if jobs.len() == jobs_max || is_busy(range) {
            continue;
        }
        let goal =
            move_goal(range, view, &mut counts).or_else(|| transfer_goal(range, view, &mut counts));
        jobs.extend(goal.map(|goal| RangeJob { range_id, goal }));
    }
    jobs
}

fn move_goal(range: &RangeView, view: &ClusterView, counts: &mut Counts) -> Option<Goal> {
    let nodes = range.descriptor.replicas.iter().map(|replica| replica.node_id);
    let from = nodes.max_by_key(|node_id| (counts.replicas(*node_id), *node_id))?;
    let fits = |node: &&NodeView| can_move(range, from, node.node_id, view).is_ok();
    let targets = view.nodes.iter().filter(fits).map(|node| node.node_id);
    let targets = targets.filter(|to| !leaves_preferred_region(from, *to, view));
    let to = targets.min_by_key(|node_id| (counts.replicas(*node_id), *node_id))?;
    if counts.replicas(from) < counts.replicas(to) + 2 || worsens_zone_spread(range, from, to, view)
    {
        return None;
    }
    Counts::change_node(&mut counts.replicas, from, to);
    Some(Goal::Move { from, to })
}

fn leaves_preferred_region(from: NodeId, to: NodeId, view: &ClusterView) -> bool {
    let is_preferred = |id| view.nodes.iter().any(|node| node.preferred && node.node_id == id);
    is_preferred(from) && !is_preferred(to)
}

/// True if fewer replicas of the range would be alone in their zone after the move.
fn worsens_zone_spread(range: &RangeView, from: NodeId, to: NodeId, view: &ClusterView) -> bool {
    let zone = |node_id: NodeId| {
        let node = view.nodes.iter().find(|node| node.node_id == node_id);
        node.map(|node| (&node.region, &node.zone))
    };
    let replicas_beside = |target: NodeId| {
        let others = range.descriptor.replicas.iter().map(|replica| replica.node_id);
        others.filter(|other| *other != from && zone(*other) == zone(target)).count()
    };
    replicas_beside(to) > replicas_beside(from)
}

fn transfer_goal(range: &RangeView, view: &ClusterView, counts: &mut Counts) -> Option<Goal> {
    let from = range.leader?;
    let nodes = range.descriptor.replicas.iter().map(|replica| replica.node_id);
    let able =
        nodes.filter(|node_id| *node_id != from && !leaves_preferred_region(from, *node_id, view));
    let able = able.filter(|node_id| can_transfer(range, *node_id, view).is_ok());
    let to = able.min_by_key(|node_id| (counts.leaders(*node_id), *node_id))?;
    if counts.leaders(from) < counts.leaders(to) + 2 {
        return None;
    }
    Counts::change_node(&mut counts.leaders, from, to);
    Some(Goal::TransferLeader { to })
}
