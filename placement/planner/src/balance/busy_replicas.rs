//! Moves a replica of a busy range to a cool node, where transfers of leadership cannot relieve a node because the
//! followers are on hot nodes, too. `load` then transfers the leadership to it.
//!
//! A copy is expensive, so nothing may undo or repeat it. It needs more imbalance and more gain than a transfer, and a
//! load that has lasted. It keeps the numbers of replicas within their tolerance, and the localities as far apart as
//! they were. Each hot node waits for one copy at a time, and so does each cool node.

use super::EvenSpread;
use super::load::LoadBalancer;
use crate::membership::select_removals;
use crate::spread::hypothetical_learner;
use crate::target::candidates;
use std::collections::BTreeSet;
use std::time::Duration;

/// A node gives a replica away when it has this much of the mean load.
const OVERLOADED_PERCENT: u64 = 150;
/// Neither of the two nodes may then be within this much of the mean of what the hot one had.
const GAIN_PERCENT: u64 = 25;
/// How long a range must have been busy under its present leader.
const BUSY_FOR_MIN: Duration = Duration::from_secs(60);
/// Maximum number of a node's hottest ranges, and of the coolest nodes for each, that are checked.
const RANGES_MAX: usize = 16;
const TARGETS_MAX: usize = 16;

impl LoadBalancer<'_, '_> {
    /// Starts at most one move for each of these nodes.
    pub(super) fn move_busy_replicas(&mut self, sources: &[usize]) {
        let members = self
            .plan
            .cluster
            .in_tier(self.group.tier)
            .filter(|node| node.takes_part_in_balancing());
        let counts = EvenSpread::of(members.map(|node| node.replicas as u64));
        let overloaded = self.percent_of_mean(OVERLOADED_PERCENT);
        // The load of a copy does not count on its node yet.
        let mut taken: BTreeSet<usize> =
            sources.iter().flat_map(|from| self.awaited_nodes(*from)).collect();
        for from in sources.iter().copied() {
            let node = &self.plan.cluster.nodes[from];
            let is_settled = !self.hottest(from).any(|index| self.is_changing(index));
            if node.requests > overloaded && node.may_lead() && is_settled {
                let to = self.move_one_replica(from, counts, &taken);
                taken.extend(to);
            }
        }
    }

    /// The hottest ranges of a node, as far as each alone would give the gain.
    fn hottest(&self, from: usize) -> impl Iterator<Item = usize> {
        let gain = self.percent_of_mean(GAIN_PERCENT);
        let ranges = self.led[from].iter().copied().take(RANGES_MAX);
        ranges.filter(move |index| self.plan.range(*index).requests() >= gain)
    }

    /// The nodes that have or receive a replica of one of the node's hottest ranges, and are about to lead it.
    fn awaited_nodes(&self, from: usize) -> Vec<usize> {
        let changing = self.hottest(from).filter(|index| self.is_changing(*index));
        changing.filter_map(|index| self.newest_node(index)).collect()
    }

    /// True also if the range has just changed its leader.
    fn is_changing(&self, index: usize) -> bool {
        let plan = &self.plan;
        plan.is_busy(index) || !plan.is_healthy(index) || plan.range(index).leader_cooldown
    }

    /// The node of the newest replica of a range.
    fn newest_node(&self, index: usize) -> Option<usize> {
        let replicas = self.plan.range(index).descriptor.replicas.iter();
        self.plan.cluster.index(replicas.max_by_key(|replica| replica.replica_id)?.node_id)
    }

    /// Returns the node that gets a replica. If a move would help and none is possible, the plan says so.
    fn move_one_replica(
        &mut self,
        from: usize,
        counts: EvenSpread,
        taken: &BTreeSet<usize>,
    ) -> Option<usize> {
        let moves: Vec<(usize, usize)> = self
            .hottest(from)
            .filter(|index| self.may_move(*index, from))
            .flat_map(|index| self.cool_nodes(index, from, taken).map(move |to| (index, to)))
            .collect();
        let (hottest, _) = *moves.first()?;
        let possible = moves.into_iter().find(|(index, to)| {
            self.keeps_replicas_even(*index, *to, counts)
                && self.cold_transfers(*index, from, *to).is_some()
        });
        let (node, mean) = (&self.plan.cluster.nodes[from], self.mean);
        let (node_id, requests) = (node.view.node_id, node.requests);
        let load =
            format!("node {node_id} serves {requests} requests a second, the mean is {mean}");
        let Some((index, to)) = possible else {
            let range_id = self.plan.range(hottest).descriptor.range_id;
            self.plan.explanation.add_pending(|| {
                format!(
                    "{load}; moving range {range_id} to a node with less load would put replicas closer together, or make the numbers of replicas or leaders uneven"
                )
            });
            return None;
        };
        let to_id = self.plan.cluster.nodes[to].view.node_id;
        if !self.plan.budget.allows(self.plan.range(index), to_id) {
            return None;
        }
        let why = format!("{load}, and no node of its followers can take the load of this range");
        self.plan.add_learner(index, to_id, why);
        Some(to)
    }

    /// False also if the range may have moved before, to a node that is still cool.
    fn may_move(&self, index: usize, from: usize) -> bool {
        let range = self.plan.range(index);
        let nodes = &self.plan.cluster.nodes;
        let is_cool = |to: usize| {
            nodes[to].may_lead()
                && nodes[to].view.preferred == self.group.preferred
                && self.is_worth(index, from, to)
        };
        range.busy_for >= BUSY_FOR_MIN
            && !range.leader_pinned
            && range.descriptor.replicas.len() == self.plan.replication_factor()
            && !self.newest_node(index).is_some_and(is_cool)
    }

    fn is_worth(&self, index: usize, from: usize, to: usize) -> bool {
        let nodes = &self.plan.cluster.nodes;
        let after = nodes[to].requests.saturating_add(self.plan.range(index).requests());
        after.saturating_add(self.percent_of_mean(GAIN_PERCENT)) <= nodes[from].requests
    }

    /// The nodes without a replica of the range where its load is worth a copy, the coolest first.
    fn cool_nodes(
        &self,
        index: usize,
        from: usize,
        taken: &BTreeSet<usize>,
    ) -> impl Iterator<Item = usize> + use<> {
        let cluster = &self.plan.cluster;
        let mut nodes: Vec<usize> = candidates(cluster, self.plan.range(index))
            .filter(|node| node.group() == self.group)
            .filter(|node| node.may_lead() && node.has_room_for_balancing())
            .filter_map(|node| cluster.index(node.view.node_id))
            .filter(|to| !taken.contains(to) && self.is_worth(index, from, *to))
            .collect();
        nodes.sort_unstable_by_key(|to| {
            (cluster.nodes[*to].requests, cluster.nodes[*to].tie_breaker)
        });
        nodes.into_iter().take(TARGETS_MAX)
    }

    /// True if another replica than the new one would be removed, and both nodes stay within the tolerance.
    fn keeps_replicas_even(&self, index: usize, to: usize, counts: EvenSpread) -> bool {
        let (cluster, range) = (&self.plan.cluster, self.plan.range(index));
        let to = &cluster.nodes[to];
        let mut members = range.descriptor.replicas.clone();
        members.push(hypothetical_learner(to.view.node_id));
        let removed = select_removals(cluster, range, members, 1, self.plan.merge_target(index));
        let left = removed.first().and_then(|removed| cluster.get(removed.node_id));
        left.is_some_and(|left| {
            left.view.node_id != to.view.node_id
                && left.view.tier == self.group.tier
                && !counts.is_under(left.replicas.saturating_sub(1))
                && !counts.is_over(to.replicas + 1)
        })
    }
}
