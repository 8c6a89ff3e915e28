//! Moves leaderships off nodes that some gateways cannot call (`docs/internals/broken-links.md`).
//!
//! Invariant: no other rule moves them back, because such a node may not lead.

use crate::cluster::Node;
use crate::plan_builder::PlanBuilder;
use crate::target::best_leader;
use rangedb_types::NodeId;
use std::collections::BTreeMap;

/// Calls fail until the leaderships have moved, so one plan takes more of them from a node than balancing does.
const TRANSFERS_PER_NODE_MAX: usize = 256;

/// Also moves a leadership that has just moved, or that an administrator has chosen.
pub(crate) fn move_leaders(plan: &mut PlanBuilder<'_>) {
    let must_yield = |node: &Node<'_>| node.is_unreached && node.view.is_unreached_for_long;
    if !plan.cluster.nodes.iter().any(|node| must_yield(node) && node.leaders > 0) {
        return;
    }
    let mut moved_per_node = BTreeMap::<NodeId, usize>::new();
    for index in 0..plan.view.ranges.len() {
        if plan.is_busy(index) || plan.merge_pairs.is_merging(index) {
            continue;
        }
        let range = plan.range(index);
        let leader = range.leader.filter(|id| plan.cluster.get(*id).is_some_and(must_yield));
        let Some(node_id) = leader else { continue };
        let moved = moved_per_node.entry(node_id).or_default();
        if *moved < TRANSFERS_PER_NODE_MAX
            && let Some(to) = best_leader(&plan.cluster, range, &[])
        {
            plan.transfer_leader(index, to, format!("some gateways cannot call node {node_id}"));
            *moved += 1;
        }
    }
}
