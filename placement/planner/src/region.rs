//! Gives every range a voter in the preferred region, and moves its leadership there (`docs/operate/regions.md`).
//!
//! Invariant: no other rule undoes these steps. The spread of replicas, tiers and disk space take precedence here, and
//! balancing moves neither a leader nor the only replica out of the region.

use crate::balance::transfers_max;
use crate::plan_builder::PlanBuilder;
use crate::target::{Preference, best_leader, candidates};
use rangedb_types::{NodeId, Replica};
use std::collections::BTreeMap;

pub(crate) fn move_leaders(plan: &mut PlanBuilder<'_>) {
    let nodes = plan.cluster.nodes.iter().filter(|node| node.view.preferred).count();
    let Some(share) = plan.view.ranges.len().checked_div(nodes) else { return };
    let mut received = BTreeMap::<NodeId, usize>::new();
    for index in 0..plan.view.ranges.len() {
        let Some(to) = preferred_leader(plan, index) else { continue };
        let count = received.entry(to.node_id).or_default();
        if *count < transfers_max(share) {
            *count += 1;
            plan.transfer_leader(index, to, "its leader is outside leader_region".to_owned());
        } else {
            // A transfer for balancing would be wasted.
            plan.set_busy(index);
        }
    }
}

/// The voter in the region that can take over now from a leader outside it.
fn preferred_leader(plan: &PlanBuilder<'_>, index: usize) -> Option<Replica> {
    let (cluster, range) = (&plan.cluster, plan.range(index));
    let leader = cluster.get(range.leader?).filter(|node| !node.view.preferred)?;
    if plan.is_busy(index) || plan.merge_pairs.is_merging(index) || range.keeps_leader() {
        return None;
    }
    let leaving = plan.removals.get(&index).map_or(&[][..], Vec::as_slice);
    let voter = best_leader(cluster, range, leaving)?;
    let node = cluster.get(voter.node_id)?;
    let is_slower = cluster.is_too_cold(range, node) && !cluster.is_too_cold(range, leader);
    (node.view.preferred && !node.view.just_returned && !is_slower).then_some(voter)
}

/// With more regions than replicas, spreading alone leaves some ranges without a replica in the preferred one.
pub(crate) fn add_replicas(plan: &mut PlanBuilder<'_>) {
    if !plan.cluster.nodes.iter().any(|node| node.view.preferred) {
        return;
    }
    for index in 0..plan.view.ranges.len() {
        let (cluster, range) = (&plan.cluster, plan.range(index));
        let is_there = range.descriptor.replicas.iter().any(|it| cluster.is_preferred(it.node_id));
        if is_there || plan.is_busy(index) || !plan.is_healthy(index) {
            continue;
        }
        let preference = Preference::of(plan, index);
        let emptiest = candidates(cluster, range)
            .filter(|node| node.view.preferred && node.has_room_for_balancing())
            .filter(|node| !cluster.is_misplaced(range, node))
            .min_by_key(|node| preference.rank(node));
        match emptiest.map(|node| node.view.node_id) {
            Some(to) if plan.budget.allows(range, to) => {
                plan.add_learner(index, to, "it has no replica in leader_region".to_owned());
            }
            Some(_) => plan.wait_for_copy(index),
            None => {}
        }
    }
}
