//! Moves replicas to the tier of their range, one of a range at a time (`docs/internals/cold-data.md`).
//!
//! Invariant: no move puts replicas closer together, so spreading never undoes it.

use crate::cluster::Node;
use crate::explanation::count_of;
use crate::membership::{displaced_by, locality_overlap};
use crate::plan_builder::PlanBuilder;
use crate::target::{Preference, best_leader, candidates};
use rangedb_types::{RangeId, Tier};
use std::collections::BTreeMap;

/// Why a range cannot move to its tier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Blocker {
    NoNode,
    Locality,
}

pub(crate) fn move_misplaced(plan: &mut PlanBuilder<'_>) {
    let mut blocked: BTreeMap<(Tier, Blocker), (RangeId, usize)> = BTreeMap::new();
    for index in 0..plan.view.ranges.len() {
        if !must_move(plan, index) {
            continue;
        }
        plan.explanation.misplaced.ranges += 1;
        if plan.is_busy(index) || !plan.is_healthy(index) {
            continue;
        }
        if let Err(blocker) = move_replica(plan, index) {
            let range = plan.range(index);
            let kind = (plan.cluster.tier_of(range), blocker);
            blocked.entry(kind).or_insert((range.descriptor.range_id, 0)).1 += 1;
            plan.explanation.misplaced.blocked += 1;
            move_leader_to_hot_node(plan, index);
        }
    }
    for ((tier, blocker), (first, count)) in blocked {
        let why = match blocker {
            Blocker::NoNode => format!("no further {tier} node is up and has room"),
            Blocker::Locality => {
                format!("the free {tier} nodes are in regions, zones or racks that have a replica")
            }
        };
        let ranges = count_of(count, "range");
        plan.explanation.add_pending(|| {
            format!(
                "replicas of {ranges}, such as range {first}, stay outside the {tier} tier: {why}"
            )
        });
    }
}

fn must_move(plan: &PlanBuilder<'_>, index: usize) -> bool {
    let range = plan.range(index);
    // An idle range without a tier may be cold already, which a new leader of placement does not know yet.
    let is_decided = range.tier.is_some() || range.requests() > 0;
    is_decided
        && (plan.cluster.has_cold_nodes || range.tier == Some(Tier::Cold))
        && plan.cluster.has_misplaced_replica(range)
}

/// Adds a learner in place of a misplaced replica, or lets the range wait for other copies.
fn move_replica(plan: &mut PlanBuilder<'_>, index: usize) -> Result<(), Blocker> {
    let (cluster, range) = (&plan.cluster, plan.range(index));
    let tier = cluster.tier_of(range);
    let mut nodes: Vec<&Node<'_>> = candidates(cluster, range)
        .filter(|node| node.view.tier == tier && node.has_room_for_balancing())
        .collect();
    if nodes.is_empty() {
        return Err(Blocker::NoNode);
    }
    if !plan.budget.may_send(range)
        || !nodes.iter().any(|it| plan.budget.may_receive(it.view.node_id))
    {
        plan.wait_for_copy(index);
        return Ok(());
    }
    // Those that are apart from the replicas that stay come first: the later moves then find a place, too.
    let mut stay = range.descriptor.replicas.clone();
    stay.retain(|replica| cluster.is_in_tier(replica.node_id, tier));
    let preference = Preference::of(plan, index);
    nodes.sort_by_cached_key(|node| {
        (locality_overlap(cluster, &stay, node.view.node_id, None), preference.rank(node))
    });
    let mut moves = nodes.iter().filter_map(|node| {
        let to = node.view.node_id;
        let from = displaced_by(cluster, range, to)?.node_id;
        cluster.is_misplaced(range, cluster.get(from)?).then_some((from, *node))
    });
    let best = moves.next().ok_or(Blocker::Locality)?;
    let accepted = std::iter::once(best).chain(moves).find(|(_, to)| preference.accepts(plan, to));
    match accepted.map(|(from, to)| (from, to.view.node_id)) {
        Some((from, to)) if plan.budget.may_receive(to) => {
            plan.add_learner(index, to, format!("it belongs on {tier} nodes"));
            plan.cluster.remove_replica(range, from);
        }
        _ => plan.wait_for_copy(index),
    }
    Ok(())
}

/// Reads and writes wait for the disk of the leader, but not for that of one follower.
fn move_leader_to_hot_node(plan: &mut PlanBuilder<'_>, index: usize) {
    let (cluster, range) = (&plan.cluster, plan.range(index));
    let is_led_cold = range.leader.is_some_and(|leader| cluster.is_in_tier(leader, Tier::Cold));
    if is_led_cold
        && cluster.tier_of(range) == Tier::Hot
        && !range.keeps_leader()
        && let Some(to) = best_leader(cluster, range, &[])
        && cluster.is_in_tier(to.node_id, Tier::Hot)
    {
        plan.transfer_leader(index, to, "it is hot, and a cold node leads it".to_owned());
    }
}
