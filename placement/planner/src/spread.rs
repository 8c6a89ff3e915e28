//! Spreads replicas: no two in one zone while another zone has room, then the same for racks.

use crate::cluster::Locality;
use crate::membership::{locality_overlap, select_removals};
use crate::plan_builder::PlanBuilder;
use crate::target::candidates;
use rangedb_types::{NodeId, Replica, ReplicaId, ReplicaRole};
use std::collections::BTreeMap;

/// A hypothetical learner, newer than all replicas.
pub(crate) const fn hypothetical_learner(node_id: NodeId) -> Replica {
    Replica { replica_id: ReplicaId(u64::MAX), node_id, role: ReplicaRole::Learner }
}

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
    let mut known: BTreeMap<Vec<Locality>, bool> = BTreeMap::new();
    for index in 0..plan.view.ranges.len() {
        if plan.is_busy(index) {
            continue;
        }
        let replicas = &plan.range(index).descriptor.replicas;
        let nodes = replicas.iter().filter_map(|replica| plan.cluster.get(replica.node_id));
        let mut localities: Vec<_> = nodes.map(|node| node.locality).collect();
        localities.sort_unstable();
        let can_improve = match known.get(&localities) {
            Some(can_improve) => *can_improve,
            None => {
                let can_improve = can_move_apart(&localities, &free);
                known.insert(localities, can_improve);
                can_improve
            }
        };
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
    if !plan.budget.may_send(range) {
        return;
    }
    let cluster = &plan.cluster;
    let replicas = &range.descriptor.replicas;
    let better = candidates(cluster, range)
        .filter(|node| plan.budget.may_receive(node.view.node_id))
        .filter_map(|node| {
            let node_id = node.view.node_id;
            let mut members = replicas.clone();
            members.push(hypothetical_learner(node_id));
            let removed = *select_removals(cluster, range, members, 1, None).first()?;
            let member = replicas.iter().position(|replica| *replica == removed)?;
            let before = locality_overlap(cluster, replicas, removed.node_id, Some(member));
            let after = locality_overlap(cluster, replicas, node_id, Some(member));
            let misplaced = cluster.is_misplaced(range, node);
            (after < before).then_some((after, misplaced, node.replicas, node.tie_breaker, node_id))
        })
        .min();
    if let Some((.., node_id)) = better {
        let why = "two replicas are in the same region, zone or rack although another one has room"
            .to_owned();
        plan.add_learner(index, node_id, why);
    }
}
