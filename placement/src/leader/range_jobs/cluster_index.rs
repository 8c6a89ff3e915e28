//! The view of one round, indexed for the evaluation of range jobs.

use super::next_step::NextStep;
use crate::state::have_gap;
use rangedb_planner::{ClusterView, Liveness, NodeView, Policy, RangeView};
use rangedb_types::{NodeId, RangeId, Replica, ReplicaRole};
use std::collections::BTreeMap;

/// Finds ranges and nodes, and counts replicas that are being copied.
pub(super) struct ClusterIndex<'a> {
    pub(super) view: &'a ClusterView,
    moves_per_node_max: usize,
    positions: BTreeMap<RangeId, usize>,
    /// For each node, the learners that it sends or receives data for.
    copies: BTreeMap<NodeId, usize>,
}

impl<'a> ClusterIndex<'a> {
    pub(super) fn of(view: &'a ClusterView, policy: &Policy) -> Self {
        let position =
            |(position, range): (usize, &RangeView)| (range.descriptor.range_id, position);
        let mut index = Self {
            view,
            moves_per_node_max: policy.moves_per_node_max,
            positions: view.ranges.iter().enumerate().map(position).collect(),
            copies: BTreeMap::new(),
        };
        for range in &view.ranges {
            for learner in range.descriptor.with_role(ReplicaRole::Learner) {
                let id = learner.replica_id;
                if !range.caught_up.contains(&id) && !range.failed_learners.contains_key(&id) {
                    index.count_copy(range, learner.node_id);
                }
            }
        }
        index
    }

    pub(super) fn range(&self, range_id: RangeId) -> Option<&'a RangeView> {
        self.positions.get(&range_id).map(|position| &self.view.ranges[*position])
    }

    /// Fails a job that does not find a range, unless the range may come back: the right part of a split replaces the
    /// whole range in the map until the left part is reported too.
    pub(super) fn missing_range(&self, why: String) -> NextStep {
        if have_gap(self.view.ranges.iter().map(|range| &range.descriptor)) {
            return NextStep::WaitUnlocked("a range has not been reported yet".to_owned());
        }
        NextStep::Failed(why)
    }

    /// The next range in key order.
    pub(super) fn right_of(&self, range: &RangeView) -> Option<&'a RangeView> {
        let position = self.positions.get(&range.descriptor.range_id)?;
        self.view.ranges.get(position + 1)
    }

    /// The range that contains a key.
    pub(super) fn range_at(&self, key: &[u8]) -> Option<&'a RangeView> {
        let after = self.view.ranges.partition_point(|range| *range.descriptor.span.start <= *key);
        self.view.ranges[..after].last().filter(|range| range.descriptor.span.contains(key))
    }

    /// True if the right neighbour of the range is frozen to be merged into it.
    pub(super) fn right_neighbour_is_frozen_for(&self, range: &RangeView) -> bool {
        let intent = self.right_of(range).and_then(|right| right.merging);
        intent.is_some_and(|intent| intent.left_range_id == range.descriptor.range_id)
    }

    pub(super) fn node(&self, node_id: NodeId) -> Option<&'a NodeView> {
        self.view.nodes.iter().find(|node| node.node_id == node_id)
    }

    pub(super) fn is_up(&self, node_id: NodeId) -> bool {
        self.node(node_id).is_some_and(|node| node.liveness == Liveness::Up)
    }

    /// True if the node counts as dead, or is not known.
    pub(super) fn is_lost(&self, node_id: NodeId) -> bool {
        self.node(node_id).is_none_or(|node| node.liveness == Liveness::Down)
    }

    /// True if the replica has the data and both its leader and placement receive messages from its node.
    pub(super) fn is_healthy(&self, range: &RangeView, replica: &Replica) -> bool {
        range.caught_up.contains(&replica.replica_id)
            && !range.down.contains(&replica.replica_id)
            && !self.is_lost(replica.node_id)
    }

    /// True if the replica is a voter to which leadership can be transferred.
    pub(super) fn could_lead(&self, range: &RangeView, replica: &Replica) -> bool {
        replica.role == ReplicaRole::Voter
            && self.is_healthy(range, replica)
            && self.node(replica.node_id).is_some_and(|node| {
                node.liveness == Liveness::Up && !node.draining && !node.catching_up
            })
    }

    /// The node that cannot take part in another copy of this range, if there is one.
    pub(super) fn node_at_copy_limit(&self, range: &RangeView, to: NodeId) -> Option<NodeId> {
        let is_at_limit =
            |node_id: &NodeId| self.copies.get(node_id).copied() >= Some(self.moves_per_node_max);
        std::iter::once(to).chain(range.leader).find(is_at_limit)
    }

    /// Counts a copy of the range that begins in this round.
    pub(super) fn count_copy(&mut self, range: &RangeView, to: NodeId) {
        for node_id in std::iter::once(to).chain(range.leader) {
            *self.copies.entry(node_id).or_default() += 1;
        }
    }
}
