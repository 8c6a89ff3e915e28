//! Remembers the nodes that spans move to for even bytes, and steps their ranges there.
//!
//! A destination belongs to a span, so the pieces of a range inherit it, and all leave the same nodes. It ends when the
//! range has arrived, or when another rule wants something else. A new leader of placement chooses again.

use crate::cluster::{Cluster, Node};
use crate::goal::PlacedBy;
use crate::plan_builder::PlanBuilder;
use crate::{ClusterView, Policy, RangeView};
use rangedb_types::{NodeId, ReplicaRole, Span};
use std::collections::BTreeMap;

/// Spans in key order, each with its nodes in ascending order.
#[derive(Default)]
pub(crate) struct Destinations(Vec<(Span, Vec<NodeId>)>);

impl Destinations {
    /// Those of a plan, for the next one.
    pub(super) fn of(plan: &PlanBuilder<'_>) -> Self {
        let span = |index: &usize| plan.range(*index).descriptor.span.clone();
        let mut spans: Vec<(Span, Vec<NodeId>)> = Vec::new();
        for (index, nodes) in &plan.destinations {
            let span = span(index);
            match spans.last_mut() {
                Some((last, same)) if last.end == span.start && same == nodes => {
                    last.end = span.end
                }
                _ => spans.push((span, nodes.clone())),
            }
        }
        Self(spans)
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The destinations that ranges have yet to reach and still can, by the index of the range.
    pub(crate) fn of_ranges(
        &self,
        view: &ClusterView,
        cluster: &Cluster<'_>,
        policy: &Policy,
        placed_by: &[PlacedBy<'_>],
    ) -> BTreeMap<usize, Vec<NodeId>> {
        let of_range = |(index, range): (usize, &RangeView)| {
            let own = &range.descriptor.span;
            let after = self.0.partition_point(|(span, _)| span.start <= own.start);
            let (_, nodes) = self.0[..after].last().filter(|(span, _)| span.covers(own))?;
            let holds = !matches!(placed_by[index], PlacedBy::Goal(_))
                && range.nodes().any(|node_id| !nodes.contains(&node_id))
                && nodes.len() == policy.replication_factor
                && is_possible(range, nodes, cluster);
            holds.then(|| (index, nodes.clone()))
        };
        let mut destinations = BTreeMap::new();
        destinations.extend(view.ranges.iter().enumerate().filter_map(of_range));
        destinations
    }
}

fn is_possible(range: &RangeView, nodes: &[NodeId], cluster: &Cluster<'_>) -> bool {
    let takes = |node: &Node<'_>| {
        node.takes_part_in_balancing()
            && node.has_room_for_load()
            && !range.avoided_nodes.contains_key(&node.view.node_id)
    };
    let mut missing = nodes.iter().filter(|it| range.descriptor.replica_on(**it).is_none());
    // The destination would remove each learner that another rule adds, and that rule would add it again.
    let newest = range.descriptor.replicas.iter().max_by_key(|it| it.replica_id);
    let moves_elsewhere =
        newest.is_some_and(|it| it.role == ReplicaRole::Learner && !nodes.contains(&it.node_id));
    !moves_elsewhere
        && !range.nodes().any(|it| cluster.is_lost(it))
        && !nodes.iter().any(|it| cluster.is_draining(*it))
        && missing.all(|node_id| cluster.get(*node_id).is_some_and(takes))
}

/// True if some range is on its way off this node.
pub(super) fn is_leaving(plan: &PlanBuilder<'_>, node_id: NodeId) -> bool {
    plan.destinations.iter().any(|(index, nodes)| {
        !nodes.contains(&node_id) && plan.range(*index).descriptor.replica_on(node_id).is_some()
    })
}

/// Adds a learner to each range that has a destination, as far as the budget allows. The replica checker does the rest.
pub(super) fn add_steps(plan: &mut PlanBuilder<'_>) {
    for index in Vec::from_iter(plan.destinations.keys().copied()) {
        let range = plan.range(index);
        if plan.is_busy(index) || range.descriptor.replicas.len() > plan.replication_factor() {
            plan.set_busy(index);
            continue;
        }
        let can_receive = |node_id: &&NodeId| {
            range.descriptor.replica_on(**node_id).is_none()
                && plan.budget.allows(range, **node_id)
                && plan.cluster.get(**node_id).is_some_and(Node::can_receive_replicas)
        };
        let to = plan.destinations[&index].iter().find(can_receive).copied();
        if let Some(to) = to.filter(|_| plan.is_healthy(index)) {
            plan.add_learner(index, to, format!("node {to} has room for bytes of a fuller node"));
        } else {
            plan.wait_for_copy(index);
        }
    }
}
