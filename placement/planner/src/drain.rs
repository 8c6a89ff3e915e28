//! Drains nodes: leaderships first, then replicas. Nodes with a slow or full disk only lose their leaderships.

use crate::balance::transfers_max;
use crate::cluster::Node;
use crate::membership::Membership;
use crate::plan_builder::PlanBuilder;
use crate::replica_checker::add_learner_on_best_node;
use crate::target::{best_successor, repair_candidates};
use rangedb_types::NodeId;
use std::collections::BTreeMap;

pub(crate) fn drain(plan: &mut PlanBuilder<'_>) {
    if !plan.cluster.nodes.iter().any(|node| node.view.draining) {
        return;
    }
    for index in 0..plan.view.ranges.len() {
        let range = plan.range(index);
        if plan.is_busy(index) || plan.merge_pairs.is_merging(index) {
            continue;
        }
        let mut nodes = range.descriptor.replicas.iter().map(|replica| replica.node_id);
        let Some(node_id) = nodes.find(|it| plan.cluster.is_draining(*it)) else { continue };
        if !move_leader_away(plan, index) {
            replace(plan, index, node_id);
        }
    }
}

/// A write waits for the leader's disk, but only for the faster ones among the followers'. The same holds for disk
/// space and processor time.
pub(crate) fn move_leaders_off_bad_nodes(plan: &mut PlanBuilder<'_>) {
    let is_bad = |node: &Node<'_>| (node.is_slow && !node.view.just_slowed) || node.is_full;
    if !plan.cluster.nodes.iter().any(|node| is_bad(node) && node.leaders > 0) {
        return;
    }
    let mut moved_per_node = BTreeMap::<NodeId, usize>::new();
    for index in 0..plan.view.ranges.len() {
        if plan.is_busy(index) || plan.merge_pairs.is_merging(index) {
            continue;
        }
        let range = plan.range(index);
        if range.keeps_leader() {
            continue;
        }
        let leader = range.leader.and_then(|node_id| plan.cluster.get(node_id));
        let Some(bad) = leader.filter(|node| is_bad(node)) else { continue };
        let (node_id, sync, is_full) = (bad.view.node_id, bad.view.disk_sync, bad.is_full);
        let is_starved = bad.view.is_starved;
        let moved = moved_per_node.entry(node_id).or_default();
        if *moved >= transfers_max(bad.leaders) {
            continue;
        }
        if let Some(to) = best_successor(&plan.cluster, range, &[]) {
            let why = if is_full {
                format!("the disk of node {node_id} is full")
            } else if is_starved {
                format!("node {node_id} gets too little processor time")
            } else {
                format!("the disk of node {node_id} is slow: {sync:?} to sync a write")
            };
            plan.transfer_leader(index, to, why);
            *moved += 1;
        }
    }
}

fn move_leader_away(plan: &mut PlanBuilder<'_>, index: usize) -> bool {
    let range = plan.range(index);
    let Some(leader) = range.leader.filter(|node_id| plan.cluster.is_draining(*node_id)) else {
        return false;
    };
    let Some(to) = best_successor(&plan.cluster, range, &[]) else { return false };
    plan.transfer_leader(index, to, format!("node {leader} is draining, and is the leader"));
    true
}

/// Starts one move away from a draining node, unless enough moves are in progress.
fn replace(plan: &mut PlanBuilder<'_>, index: usize, node_id: NodeId) {
    let range = plan.range(index);
    let members = Membership::of(range, &plan.cluster, plan.replication_factor());
    let mut stay = members.kept();
    stay.retain(|replica| {
        !plan.cluster.is_lost(replica.node_id) && !plan.cluster.is_draining(replica.node_id)
    });
    let has = stay.len();
    if has >= plan.replication_factor() {
        return;
    }
    let range_id = range.descriptor.range_id;
    // The new replica would replace the one that is away, and the drain would have to copy the range again.
    let is_up = |node_id| plan.cluster.get(node_id).is_some_and(Node::is_up);
    let away = stay.iter().map(|replica| replica.node_id).find(|it| !is_up(*it));
    if let Some(away) = away.filter(|_| is_up(node_id)) {
        plan.explanation.add_pending(|| {
            format!(
                "the drain of node {node_id} waits for node {away}, which also has range {range_id}"
            )
        });
        return;
    }
    if repair_candidates(&plan.cluster, range).next().is_none() {
        plan.explanation.add_pending(|| {
            format!("node {node_id} cannot be drained: no other node can receive range {range_id}")
        });
        return;
    }
    add_learner_on_best_node(plan, index, &stay, has, format!("node {node_id} is draining"));
}
