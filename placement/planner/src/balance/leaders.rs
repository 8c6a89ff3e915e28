//! Balances the number of leaders per node. Ranges with the lowest load move first, so that load that is already
//! balanced stays where it is.

use super::EvenSpread;
use crate::cluster::{LeaderGroup, Node};
use crate::goal::PlacedBy;
use crate::plan_builder::PlanBuilder;
use rangedb_types::{Replica, ReplicaRole};
use std::cmp::Reverse;
use std::collections::VecDeque;

/// Maximum number of nodes for which a path is searched: each search scans all ranges.
const PATH_SEARCHES_MAX: usize = 3;

pub(super) fn balance(plan: &mut PlanBuilder<'_>, group: LeaderGroup) {
    let leaders = || plan.cluster.in_group(group).filter(|node| node.may_lead());
    let even = EvenSpread::of(leaders().map(|node| node.leaders as u64));
    if !leaders().any(|node| even.is_over(node.leaders) || even.is_under(node.leaders)) {
        return;
    }
    let mut led = led_ranges(plan);
    for ranges in &mut led {
        ranges.sort_by_cached_key(|index| (plan.range(*index).requests(), *index));
    }
    let nodes = &plan.cluster.nodes;
    let mut sources: Vec<_> = (0..led.len()).filter(|node| nodes[*node].group() == group).collect();
    sources.sort_unstable_by_key(|node| (Reverse(nodes[*node].leaders), nodes[*node].tie_breaker));
    let mut received = vec![0; led.len()];
    let mut any = false;
    for from in &sources {
        any |= transfer_leaders(plan, even, *from, &led[*from], &mut received);
    }
    // One path per plan: each changes the counts that the next one depends on.
    let _ = any
        || sources
            .iter()
            .take(PATH_SEARCHES_MAX)
            .any(|from| transfer_along_path(plan, even, *from, &led));
}

/// Transfers leaderships to followers on nodes with fewer leaders; returns true if there was one.
fn transfer_leaders(
    plan: &mut PlanBuilder<'_>,
    even: EvenSpread,
    from: usize,
    ranges: &[usize],
    received: &mut [usize],
) -> bool {
    let mut moved = 0;
    for index in ranges {
        if moved >= even.transfers_max() || !has_target(plan, even, from) {
            break;
        }
        if let Some((to, node)) = target(plan, *index, from, even, received) {
            transfer(plan, *index, from, (to, node));
            received[node] += 1;
            moved += 1;
        }
    }
    moved > 0
}

fn transfer(plan: &mut PlanBuilder<'_>, index: usize, from: usize, (to, node): (Replica, usize)) {
    let nodes = &plan.cluster.nodes;
    let (has, other) = (nodes[from].leaders, nodes[node].leaders);
    let why = format!("its node leads {has} ranges, the target {other}");
    plan.transfer_leader(index, to, why);
}

/// Ranges by the index of the node that leads them.
fn led_ranges(plan: &PlanBuilder<'_>) -> Vec<Vec<usize>> {
    let mut led = vec![Vec::new(); plan.cluster.nodes.len()];
    for (index, range) in plan.view.ranges.iter().enumerate() {
        if let Some(node) = range.leader.and_then(|leader| plan.cluster.index(leader)) {
            led[node].push(index);
        }
    }
    led
}

/// True if some node has few enough leaders to receive one from this node.
fn has_target(plan: &PlanBuilder<'_>, even: EvenSpread, from: usize) -> bool {
    let from = &plan.cluster.nodes[from];
    let mut nodes = plan.cluster.in_group(from.group());
    nodes.any(|node| node.may_lead() && should_move(even, from.leaders, node.leaders))
}

fn should_move(even: EvenSpread, from: usize, to: usize) -> bool {
    from >= to + 2 && (even.is_over(from) || even.is_under(to))
}

fn target(
    plan: &PlanBuilder<'_>,
    index: usize,
    from: usize,
    even: EvenSpread,
    received: &[usize],
) -> Option<(Replica, usize)> {
    let count = plan.cluster.nodes[from].leaders;
    possible_leaders(plan, index)
        .into_iter()
        .filter(|(_, node)| {
            received[*node] < even.transfers_max()
                && should_move(even, count, plan.cluster.nodes[*node].leaders)
        })
        .min_by_key(|(_, node)| {
            let node = &plan.cluster.nodes[*node];
            (node.leaders, node.requests, node.tie_breaker)
        })
}

/// If no node with fewer leaders has a follower of this node's ranges, leadership moves along the shortest path
/// over other nodes: each node on the path transfers one leadership to the next.
fn transfer_along_path(
    plan: &mut PlanBuilder<'_>,
    even: EvenSpread,
    from: usize,
    led: &[Vec<usize>],
) -> bool {
    if !has_target(plan, even, from) {
        return false;
    }
    let count = plan.cluster.nodes[from].leaders;
    let mut reached_by: Vec<Option<(usize, usize, Replica)>> = vec![None; led.len()];
    let mut queue = VecDeque::from([from]);
    while let Some(node) = queue.pop_front() {
        for index in &led[node] {
            for (voter, next) in possible_leaders(plan, *index) {
                if next == from || reached_by[next].is_some() {
                    continue;
                }
                reached_by[next] = Some((node, *index, voter));
                if should_move(even, count, plan.cluster.nodes[next].leaders) {
                    transfer_each_on_path(plan, &reached_by, next);
                    return true;
                }
                queue.push_back(next);
            }
        }
    }
    false
}

fn transfer_each_on_path(
    plan: &mut PlanBuilder<'_>,
    reached_by: &[Option<(usize, usize, Replica)>],
    mut node: usize,
) {
    while let Some((from, index, voter)) = reached_by[node] {
        transfer(plan, index, from, (voter, node));
        node = from;
    }
}

/// Voters in the leader's group that could lead instead, with the indices of their nodes; none if the range must not
/// change its leader now.
pub(crate) fn possible_leaders(plan: &PlanBuilder<'_>, index: usize) -> Vec<(Replica, usize)> {
    let range = plan.range(index);
    let is_fixed = plan.is_busy(index)
        || plan.placed_by[index] != PlacedBy::Count
        || plan.packed.contains(&index)
        || range.keeps_leader()
        || range.merging.is_some()
        || range.descriptor.is_joint()
        || plan.removals.contains_key(&index);
    if is_fixed {
        return Vec::new();
    }
    let leader = range.leader.and_then(|node_id| plan.cluster.get(node_id));
    let group = leader.map(Node::group).unwrap_or_default();
    range
        .descriptor
        .with_role(ReplicaRole::Voter)
        .filter(|voter| {
            Some(voter.node_id) != range.leader && plan.cluster.could_lead(range, voter)
        })
        .filter_map(|voter| plan.cluster.index(voter.node_id).map(|node| (*voter, node)))
        .filter(|(_, node)| plan.cluster.nodes[*node].group() == group)
        .collect()
}
