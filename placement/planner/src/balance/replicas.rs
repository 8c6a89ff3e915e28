//! Balances the number of small replicas per node, and moves them off disks that are nearly full.
//!
//! A replica only moves from a node above the mean to one below it, so that the moves add up to what an even
//! distribution needs. Replicas move between nodes on the same side of the mean only if locality or existing
//! replicas prevent every other move, and no move is in progress.

use super::destinations::is_leaving;
use super::{EvenSpread, stays_for_load};
use crate::cluster::{Locality, Node};
use crate::membership::displaced_by;
use crate::merge_pairs::awaits_report;
use crate::plan_builder::PlanBuilder;
use rangedb_types::Tier;
use std::cmp::Reverse;

pub(super) fn balance(plan: &mut PlanBuilder<'_>, tier: Tier) {
    let members = || plan.cluster.in_tier(tier).filter(|node| node.takes_part_in_balancing());
    let even = EvenSpread::of(members().map(|node| node.replicas as u64));
    let low = members().any(Node::is_low_on_space);
    let uneven = members().any(|node| even.is_over(node.replicas) || even.is_under(node.replicas));
    if !low && !uneven {
        return;
    }
    let mut balancer = ReplicaBalancer::of(plan, tier, even);
    if low {
        balancer.relieve_low_disks();
    }
    if uneven && !balancer.balance_counts(true) && is_idle(balancer.plan) {
        balancer.balance_counts(false);
    }
}

fn is_idle(plan: &PlanBuilder<'_>) -> bool {
    plan.removals.is_empty() && plan.operators.is_empty()
}

struct ReplicaBalancer<'a, 'p> {
    plan: &'p mut PlanBuilder<'a>,
    tier: Tier,
    even: EvenSpread,
    /// Ranges by node index. Those that the node does not lead come first, because they move without a leadership
    /// transfer.
    ranges: Vec<Vec<u32>>,
    /// Nodes that may receive replicas, the emptiest first.
    targets: Vec<usize>,
}

impl<'a, 'p> ReplicaBalancer<'a, 'p> {
    fn of(plan: &'p mut PlanBuilder<'a>, tier: Tier, even: EvenSpread) -> Self {
        let cluster = &plan.cluster;
        let mut ranges = vec![Vec::new(); cluster.nodes.len()];
        let mut led = ranges.clone();
        for (index, range) in plan.view.ranges.iter().enumerate() {
            let may_be_large = plan.policy.piece_bytes > 0 && range.size_bytes.is_none();
            if may_be_large || plan.policy.weight(range).is_some() {
                continue;
            }
            let index = u32::try_from(index).expect("fewer ranges than 2^32");
            for replica in &range.descriptor.replicas {
                if let Some(node) = cluster.index(replica.node_id) {
                    let leads = range.leader == Some(replica.node_id);
                    if leads { led[node].push(index) } else { ranges[node].push(index) }
                }
            }
        }
        for (all, mut led) in ranges.iter_mut().zip(led) {
            all.append(&mut led);
        }
        let mut targets: Vec<_> = (0..cluster.nodes.len())
            .filter(|node| {
                let node = &cluster.nodes[*node];
                node.view.tier == tier
                    && node.can_receive_replicas()
                    && node.has_room_for_balancing()
            })
            .collect();
        targets.sort_unstable_by_key(|node| {
            let node = &cluster.nodes[*node];
            (node.replicas, node.tie_breaker)
        });
        Self { plan, tier, even, ranges, targets }
    }

    fn sources(&self) -> Vec<usize> {
        let nodes = &self.plan.cluster.nodes;
        let is_member =
            |node: &Node<'_>| node.view.tier == self.tier && node.takes_part_in_balancing();
        let mut sources: Vec<_> =
            (0..nodes.len()).filter(|node| is_member(&nodes[*node])).collect();
        sources.sort_unstable_by_key(|node| {
            (Reverse(nodes[*node].replicas), nodes[*node].tie_breaker)
        });
        sources
    }

    fn relieve_low_disks(&mut self) {
        for from in self.sources() {
            if !self.plan.cluster.nodes[from].is_low_on_space() {
                continue;
            }
            let percent = self.plan.cluster.nodes[from].used_percent();
            let most = self.plan.policy.moves_per_node_max;
            let moved = self.move_replicas(
                from,
                most,
                |_, _| true,
                |_| format!("the disk of its node is {percent} % full"),
            );
            let node_id = self.plan.cluster.nodes[from].view.node_id;
            if moved == 0 && !is_leaving(self.plan, node_id) {
                self.plan.explanation.add_pending(|| {
                    format!("the disk of node {node_id} is {percent} % full, and no other node can receive a replica now")
                });
            }
        }
    }

    /// Moves replicas until the counts are even, only across the mean if `crossing`. Returns true if any replica
    /// moves.
    fn balance_counts(&mut self, crossing: bool) -> bool {
        let even = self.even;
        let mut any = false;
        for from in self.sources() {
            let wanted = move |from: usize, to: usize| {
                from >= to + 2
                    && (even.is_over(from) || even.is_under(to))
                    && (!crossing || (even.is_above(from) && even.is_below(to)))
            };
            let moved = self.move_replicas(from, usize::MAX, wanted, |counts| {
                format!("its node has {} replicas, the target has {}", counts.0, counts.1)
            });
            any |= moved > 0;
        }
        any
    }

    /// Moves up to `most` replicas away from a node, to nodes where `wanted` accepts the two counts.
    fn move_replicas(
        &mut self,
        from: usize,
        most: usize,
        wanted: impl Fn(usize, usize) -> bool,
        why: impl Fn((usize, usize)) -> String,
    ) -> usize {
        let ranges = std::mem::take(&mut self.ranges[from]);
        let mut moved = 0;
        for range in &ranges {
            let count = self.plan.cluster.nodes[from].replicas;
            if moved >= most || !self.targets.iter().any(|to| self.is_target(count, *to, &wanted)) {
                break;
            }
            let index = *range as usize;
            if self.plan.is_busy(index)
                || !self.plan.budget.may_send(self.plan.range(index))
                || !self.plan.is_healthy(index)
                || stays_for_load(self.plan, index, &self.plan.cluster.nodes[from])
                || awaits_report(self.plan.view, self.plan.policy, index)
            {
                continue;
            }
            let Some(to) = self.target(index, from, &wanted) else { continue };
            let counts = (count, self.plan.cluster.nodes[to].replicas);
            let node_id = self.plan.cluster.nodes[to].view.node_id;
            self.plan.add_learner(index, node_id, why(counts));
            let from_id = self.plan.cluster.nodes[from].view.node_id;
            self.plan.cluster.remove_replica(self.plan.range(index), from_id);
            moved += 1;
        }
        // A replica that cannot cross the mean may still move on one side of it.
        self.ranges[from] = ranges;
        moved
    }

    fn is_target(&self, count: usize, to: usize, wanted: &impl Fn(usize, usize) -> bool) -> bool {
        let node = &self.plan.cluster.nodes[to];
        wanted(count, node.replicas) && self.plan.budget.may_receive(node.view.node_id)
    }

    /// The emptiest node that can receive the replica such that the replica on `from` is then the one to remove.
    /// The result is the same for all candidates in one locality, so each locality is tried once.
    fn target(
        &self,
        index: usize,
        from: usize,
        wanted: &impl Fn(usize, usize) -> bool,
    ) -> Option<usize> {
        let nodes = &self.plan.cluster.nodes;
        let from_id = nodes[from].view.node_id;
        let range = self.plan.range(index);
        let replicas = &range.descriptor.replicas;
        let mut tried: Vec<Locality> = Vec::new();
        for to in self.targets.iter().copied() {
            let to_id = nodes[to].view.node_id;
            let is_target = self.is_target(nodes[from].replicas, to, wanted)
                && !tried.contains(&nodes[to].locality)
                && !range.avoided_nodes.contains_key(&to_id)
                && !replicas.iter().any(|replica| replica.node_id == to_id);
            if !is_target {
                continue;
            }
            if replicas.len() >= self.plan.replication_factor()
                && displaced_by(&self.plan.cluster, range, to_id)
                    .is_some_and(|it| it.node_id == from_id)
            {
                return Some(to);
            }
            tried.push(nodes[to].locality);
        }
        None
    }
}
