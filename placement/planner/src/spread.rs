//! Spreads replicas: no two in one zone while another zone has room, then the same for racks.

use crate::cluster::Locality;
use crate::membership::{displaced_by, locality_overlap};
use crate::plan_builder::PlanBuilder;
use crate::target::{Preference, candidates};
use std::collections::HashMap;

pub(crate) fn spread(plan: &mut PlanBuilder<'_>) {
    if !plan.cluster.has_localities {
        return;
    }
    let mut free: Vec<Locality> = plan
        .cluster
        .nodes
        .iter()
        .filter(|n| n.can_receive_replicas())
        .map(|n| n.locality)
        .collect();
    free.sort_unstable();
    free.dedup();
    // The result is the same for all ranges whose replicas are in the same localities.
    let mut known: HashMap<Vec<Locality>, bool> = HashMap::new();
    for index in 0..plan.view.ranges.len() {
        if plan.is_busy(index) {
            continue;
        }
        let replicas = &plan.range(index).descriptor.replicas;
        let nodes = replicas.iter().filter_map(|replica| plan.cluster.get(replica.node_id));
        let mut localities: Vec<_> = nodes.map(|node| node.locality).collect();
        localities.sort_unstable();
        let can_improve =
            *known.entry(localities).or_insert_with_key(|it| can_move_apart(it, &free));
        if can_improve && plan.is_healthy(index) {
            move_apart(plan, index);
        }
    }
}

/// True if some replica would overlap less in one of the free localities than where it is.
fn can_move_apart(localities: &[Locality], free: &[Locality]) -> bool {
    localities.iter().enumerate().any(|(member, locality)| {
        let others = || {
            let others = localities.iter().enumerate().filter(move |(other, _)| *other != member);
            others.map(|(_, other)| *other)
        };
        let now = locality.overlap_with(others());
        free.iter().any(|locality| locality.overlap_with(others()) < now)
    })
}

fn move_apart(plan: &mut PlanBuilder<'_>, index: usize) {
    let range = plan.range(index);
    let (cluster, replicas) = (&plan.cluster, &range.descriptor.replicas);
    let by_bytes = plan.policy.weight(range).is_some();
    if !plan.budget.may_send(range) {
        plan.to_copy.extend(by_bytes.then_some(index));
        return;
    }
    let preference = Preference::of(plan, index);
    let better = candidates(cluster, range)
        .filter(|node| by_bytes || preference.accepts(plan, node))
        .filter_map(|node| {
            let node_id = node.view.node_id;
            let removed = displaced_by(cluster, range, node_id)?;
            let member = replicas.iter().position(|replica| *replica == removed)?;
            let before = locality_overlap(cluster, replicas, removed.node_id, Some(member));
            let after = locality_overlap(cluster, replicas, node_id, Some(member));
            let misplaced = cluster.is_misplaced(range, node);
            let waits = !preference.accepts(plan, node);
            (after < before).then(|| (after, misplaced, waits, preference.rank(node), node_id))
        })
        .min();
    let Some((.., node_id)) = better else { return };
    if plan.budget.may_receive(node_id) {
        let why = "two replicas are in the same region, zone or rack although another one has room"
            .to_owned();
        plan.add_learner(index, node_id, why);
    } else {
        plan.wait_for_copy(index);
    }
}
