//! A plan under construction: its inputs, the budget it has used, and the operators so far.

use crate::budget::Budget;
use crate::cluster::Cluster;
use crate::goal::PlacedBy;
use crate::membership::{Membership, select_removals};
use crate::merge_pairs::MergePairs;
use crate::{ClusterView, Explanation, Operator, Policy, RangeView, Step};
use rangedb_types::{NodeId, Replica};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) struct PlanBuilder<'a> {
    pub(crate) view: &'a ClusterView,
    pub(crate) policy: &'a Policy,
    pub(crate) cluster: Cluster<'a>,
    pub(crate) budget: Budget,
    pub(crate) merge_pairs: MergePairs,
    pub(crate) placed_by: Vec<PlacedBy<'a>>,
    /// The nodes that ranges move to for even bytes, by the index of the range.
    pub(crate) destinations: BTreeMap<usize, Vec<NodeId>>,
    /// Ranges that get a learner in this plan, or would but for the budget.
    pub(crate) to_copy: BTreeSet<usize>,
    /// Ranges whose leaders stay near placement's leader.
    pub(crate) packed: BTreeSet<usize>,
    /// Ranges with surplus replicas, and the replicas to remove.
    pub(crate) removals: BTreeMap<usize, Vec<Replica>>,
    pub(crate) explanation: Explanation,
    pub(crate) operators: Vec<Operator>,
    /// Ranges that get no further operator in this plan.
    busy: Vec<bool>,
    /// The nodes of the learners that this plan adds, by the index of the range.
    learners: Vec<Option<NodeId>>,
}

impl<'a> PlanBuilder<'a> {
    pub(crate) fn new(
        view: &'a ClusterView,
        policy: &'a Policy,
        mut cluster: Cluster<'a>,
        placed_by: Vec<PlacedBy<'a>>,
        destinations: BTreeMap<usize, Vec<NodeId>>,
    ) -> Self {
        cluster.policy = *policy;
        let budget = Budget::of(view, &cluster, policy);
        let merge_pairs = MergePairs::of(view, &cluster, policy, &placed_by, &destinations);
        let mut plan = Self {
            view,
            policy,
            cluster,
            budget,
            merge_pairs,
            placed_by,
            destinations,
            to_copy: BTreeSet::new(),
            packed: BTreeSet::new(),
            removals: BTreeMap::new(),
            explanation: Explanation::default(),
            operators: Vec::new(),
            busy: vec![false; view.ranges.len()],
            learners: vec![None; view.ranges.len()],
        };
        plan.count_replicas();
        plan
    }

    /// Counts every replica on the node where it is after the moves in progress.
    fn count_replicas(&mut self) {
        let wanted = self.replication_factor();
        let mut in_motion = Vec::new();
        for (index, range) in self.view.ranges.iter().enumerate() {
            if range.descriptor.replicas.len() <= wanted {
                for replica in &range.descriptor.replicas {
                    self.count(range, replica);
                }
                continue;
            }
            let members = Membership::of(range, &self.cluster, wanted);
            let staying = members.kept();
            for replica in &staying {
                self.count(range, replica);
            }
            let is_joint = range.descriptor.is_joint();
            if staying.len() > wanted && !is_joint {
                in_motion.push((index, staying));
            }
        }
        for (index, staying) in in_motion {
            let count = staying.len() - wanted;
            let range = self.range(index);
            let chosen = select_removals(
                &self.cluster,
                range,
                staying,
                count,
                self.destination(index).as_deref(),
            );
            for removed in &chosen {
                self.cluster.remove_replica(range, removed.node_id);
            }
            self.removals.insert(index, chosen);
        }
    }

    fn count(&mut self, range: &RangeView, replica: &Replica) {
        if range.caught_up.contains(&replica.replica_id) {
            self.cluster.count_replica(range, replica.node_id);
        } else {
            self.cluster.add_replica(range, replica.node_id);
        }
    }

    /// The number of replicas that each range should have.
    pub(crate) fn replication_factor(&self) -> usize {
        self.policy.replication_factor.max(1)
    }

    pub(crate) fn range(&self, index: usize) -> &'a RangeView {
        &self.view.ranges[index]
    }

    /// The nodes that the range moves to: those of its goal, those for even bytes, or those of
    /// the neighbour that it is to be merged into.
    fn destination(&self, index: usize) -> Option<Vec<NodeId>> {
        if let PlacedBy::Goal(goal) = self.placed_by[index] {
            return Some(goal.nodes.clone());
        }
        if let Some(nodes) = self.destinations.get(&index) {
            return Some(nodes.clone());
        }
        Some(self.range(self.merge_pairs.left_of(index)?).nodes().collect())
    }

    /// The nodes of a range after the moves in progress and those of this plan.
    pub(crate) fn planned_nodes(&self, index: usize) -> Vec<NodeId> {
        if let Some(nodes) = self.destinations.get(&index) {
            return nodes.clone();
        }
        let range = self.range(index);
        let mut nodes: Vec<_> = range.nodes().chain(self.learners[index]).collect();
        if range.descriptor.replicas.len() > self.replication_factor() {
            let kept = Membership::of(range, &self.cluster, self.replication_factor()).kept();
            let removals = self.removals.get(&index).map_or(&[][..], Vec::as_slice);
            let leaves = |it: &Replica| !kept.contains(it) || removals.contains(it);
            nodes.retain(|node_id| !range.descriptor.replica_on(*node_id).is_some_and(leaves));
        }
        nodes.sort_unstable();
        nodes
    }

    pub(crate) fn adds_learner(&self, index: usize) -> bool {
        self.learners[index].is_some()
    }

    pub(crate) fn is_busy(&self, index: usize) -> bool {
        self.busy[index]
    }

    pub(crate) fn set_busy(&mut self, index: usize) {
        self.busy[index] = true;
    }

    /// Adds an operator for a range that has a leader, and marks the range busy.
    pub(crate) fn add_operator(&mut self, index: usize, step: Step, why: String) {
        let range = self.range(index);
        let Some(leader) = range.leader else { return };
        self.busy[index] = true;
        self.operators.push(Operator {
            range_id: range.descriptor.range_id,
            epoch: range.descriptor.epoch,
            leader,
            step,
            why,
        });
    }

    /// Adds a learner, and counts it in the budget and on its node.
    pub(crate) fn add_learner(&mut self, index: usize, node_id: NodeId, why: String) {
        let range = self.range(index);
        self.to_copy.insert(index);
        self.learners[index] = Some(node_id);
        self.budget.reserve(range, node_id);
        self.cluster.add_replica(range, node_id);
        self.add_operator(index, Step::AddLearner { node_id }, why);
    }

    /// Lets a range wait for the budget. Another copy of it would be wasted, and a merge would be cut again.
    pub(crate) fn wait_for_copy(&mut self, index: usize) {
        self.to_copy.insert(index);
        self.set_busy(index);
    }

    /// Adds a leadership transfer, and counts it.
    pub(crate) fn transfer_leader(&mut self, index: usize, to: Replica, why: String) {
        let range = self.range(index);
        self.cluster.move_leader(range, to.node_id);
        self.add_operator(index, Step::TransferLeader { to }, why);
    }

    /// True if the range has a leader, no change in progress and no surplus, and all replicas are healthy.
    pub(crate) fn is_healthy(&self, index: usize) -> bool {
        let range = self.range(index);
        range.leader.is_some()
            && range.merging.is_none()
            && !range.descriptor.is_joint()
            && range.descriptor.replicas.len() <= self.replication_factor()
            && range.descriptor.replicas.iter().all(|replica| {
                self.cluster.is_healthy(range, replica)
                    && !self.cluster.is_draining(replica.node_id)
            })
    }
}
