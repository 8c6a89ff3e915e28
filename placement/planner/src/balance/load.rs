//! Balances load by moving leaders of hot ranges. Where that would make the numbers of leaders uneven, a cold range
//! is exchanged for the hot one, directly or over third nodes.
//!
//! Invariant: every node whose load an exchange raises stays below what the hot node had. So exchanges come to an end.

use super::leaders::{led_ranges, possible_leaders};
use super::{EvenSpread, TRANSFERS_PER_NODE_MAX};
use crate::cluster::LeaderGroup;
use crate::plan_builder::PlanBuilder;
use rangedb_types::Replica;
use std::cmp::Reverse;

/// Minimum load per node, in requests per second, that justifies a transfer.
const REQUESTS_MIN: u64 = 200;
/// A node is hot when it has this much of the mean load.
const HOT_PERCENT: u64 = 125;
/// A transfer must reduce the load of the hotter node by this much of the mean. Less does not justify the pause of
/// a transfer, because measured loads always vary.
const GAIN_PERCENT: u64 = 10;
/// Maximum number of ranges of a node that are checked for an exchange.
const COLD_MAX: usize = 64;

pub(super) struct LoadBalancer<'a, 'p> {
    pub(super) plan: &'p mut PlanBuilder<'a>,
    pub(super) group: LeaderGroup,
    counts: EvenSpread,
    pub(super) mean: u64,
    hot: u64,
    gain: u64,
    /// Ranges by the index of the node that leads them, the hottest first.
    pub(super) led: Vec<Vec<usize>>,
    /// Ranges by the index of a hot node that has a follower of them, the coldest first.
    followed: Vec<Vec<usize>>,
}

/// The index of a range, and its next leader.
pub(super) type Transfer = (usize, Replica);

pub(super) fn balance(plan: &mut PlanBuilder<'_>, group: LeaderGroup) {
    let leaders = || plan.cluster.in_group(group).filter(|node| node.may_lead());
    let counts = EvenSpread::of(leaders().map(|node| node.leaders as u64));
    let load = EvenSpread::of(leaders().map(|node| node.requests));
    let mean = load.total / load.nodes.max(1);
    let hot = percent_of(mean, HOT_PERCENT);
    if !leaders().any(|node| node.requests > hot) {
        return;
    }
    let gain = percent_of(mean, GAIN_PERCENT);
    let mut led = led_ranges(plan);
    for ranges in &mut led {
        ranges.sort_by_cached_key(|index| (Reverse(plan.range(*index).requests()), *index));
    }
    let followed = followed_ranges(plan, hot);
    LoadBalancer { plan, group, counts, mean, hot, gain, led, followed }.spread();
}

fn percent_of(mean: u64, percent: u64) -> u64 {
    mean.max(REQUESTS_MIN).saturating_mul(percent) / 100
}

fn followed_ranges(plan: &PlanBuilder<'_>, hot: u64) -> Vec<Vec<usize>> {
    let cluster = &plan.cluster;
    let mut followed = vec![Vec::new(); cluster.nodes.len()];
    for (index, range) in plan.view.ranges.iter().enumerate() {
        let nodes = range.descriptor.replicas.iter().map(|replica| replica.node_id);
        let followers = nodes.filter(|node_id| Some(*node_id) != range.leader);
        for node in followers.filter_map(|node_id| cluster.index(node_id)) {
            if cluster.nodes[node].requests > hot {
                followed[node].push(index);
            }
        }
    }
    for ranges in &mut followed {
        ranges.sort_by_cached_key(|index| (plan.range(*index).requests(), *index));
    }
    followed
}

impl LoadBalancer<'_, '_> {
    fn spread(&mut self) {
        let nodes = &self.plan.cluster.nodes;
        let mut sources: Vec<_> = (0..nodes.len())
            .filter(|node| nodes[*node].group() == self.group && nodes[*node].requests > self.hot)
            .collect();
        sources.sort_unstable_by_key(|node| {
            (Reverse(nodes[*node].requests), nodes[*node].tie_breaker)
        });
        let planned = self.plan.operators.len();
        for from in sources.iter().copied() {
            let mut moved = 0;
            for position in 0..self.led[from].len() {
                let requests = self.plan.cluster.nodes[from].requests;
                if moved >= TRANSFERS_PER_NODE_MAX || requests <= self.hot {
                    break;
                }
                let index = self.led[from][position];
                let Some((to, cold_transfers)) = self.exchange(index, from) else { continue };
                let mean = self.mean;
                let why =
                    format!("its node serves {requests} requests a second, the mean is {mean}");
                self.plan.transfer_leader(index, to, why);
                for (cold, to) in cold_transfers {
                    let why = "it is exchanged for a range with more load".to_owned();
                    self.plan.transfer_leader(cold, to, why);
                }
                moved += 1;
            }
        }
        // Transfers are cheaper, and `led` is outdated after one.
        if self.plan.operators.len() == planned {
            self.move_busy_replicas(&sources);
        }
    }

    /// So much of the mean load, or of the least load that justifies a transfer.
    pub(super) fn percent_of_mean(&self, percent: u64) -> u64 {
        percent_of(self.mean, percent)
    }

    /// The transfers that move the range to the node with the lowest load that can lead it with a gain.
    fn exchange(&self, index: usize, from: usize) -> Option<(Replica, Vec<Transfer>)> {
        let nodes = &self.plan.cluster.nodes;
        let mut targets = possible_leaders(self.plan, index);
        targets.sort_unstable_by_key(|(_, node)| (nodes[*node].requests, nodes[*node].tie_breaker));
        targets
            .into_iter()
            .find_map(|(to, node)| Some((to, self.cold_transfers(index, from, node)?)))
    }

    /// The transfers of cold ranges that keep the numbers of leaders even if the hot range moves. `None` if there are
    /// none with which the move is a gain.
    pub(super) fn cold_transfers(
        &self,
        hot: usize,
        from: usize,
        to: usize,
    ) -> Option<Vec<Transfer>> {
        if !self.reduces_load(hot, None, from, to) {
            return None;
        }
        let (has_too_few, has_too_many) = (!self.may_give(from), !self.may_take(to));
        if (has_too_few || has_too_many)
            && let Some(back) = self.find_cold_range(hot, from, to)
        {
            return Some(vec![back]);
        }
        let mut transfers = Vec::new();
        if has_too_few {
            transfers.push(self.take_from_third_node(hot, from, to)?);
        }
        if has_too_many {
            transfers.push(self.give_to_third_node(from, to)?);
        }
        Some(transfers)
    }

    fn may_give(&self, node: usize) -> bool {
        !self.counts.is_under(self.plan.cluster.nodes[node].leaders.saturating_sub(1))
    }

    fn may_take(&self, node: usize) -> bool {
        !self.counts.is_over(self.plan.cluster.nodes[node].leaders + 1)
    }

    fn reduces_load(&self, hot: usize, cold: Option<usize>, from: usize, to: usize) -> bool {
        let requests = |index: usize| self.plan.range(index).requests();
        let (leaving, arriving) = (requests(hot), cold.map_or(0, requests));
        let nodes = &self.plan.cluster.nodes;
        let (from, to) = (nodes[from].requests, nodes[to].requests);
        let hotter =
            (from.saturating_sub(leaving) + arriving).max(to.saturating_sub(arriving) + leaving);
        hotter.saturating_add(self.gain) <= from
    }

    /// A range that the cooler node leads and the hotter one could lead, such that the exchange reduces the load.
    fn find_cold_range(&self, hot: usize, from: usize, to: usize) -> Option<Transfer> {
        self.led[to].iter().rev().take(COLD_MAX).find_map(|index| {
            if *index == hot || !self.reduces_load(hot, Some(*index), from, to) {
                return None;
            }
            let follower =
                possible_leaders(self.plan, *index).into_iter().find(|(_, node)| *node == from)?;
            Some((*index, follower.0))
        })
    }

    /// A range that a third node can spare, and that the hotter node could lead in place of the hot one.
    fn take_from_third_node(&self, hot: usize, from: usize, to: usize) -> Option<Transfer> {
        let requests_max = self.plan.range(hot).requests().checked_sub(self.gain)?;
        self.followed[from].iter().take(COLD_MAX).find_map(|index| {
            let range = self.plan.range(*index);
            let third = self.plan.cluster.index(range.leader?)?;
            if third == to || !self.may_give(third) || range.requests() > requests_max {
                return None;
            }
            let follower =
                possible_leaders(self.plan, *index).into_iter().find(|(_, node)| *node == from)?;
            Some((*index, follower.0))
        })
    }

    /// A range of the cooler node that a third node could lead without getting near the load of the hotter one.
    fn give_to_third_node(&self, from: usize, to: usize) -> Option<Transfer> {
        let nodes = &self.plan.cluster.nodes;
        self.led[to].iter().rev().take(COLD_MAX).find_map(|index| {
            let added = self.plan.range(*index).requests().saturating_add(self.gain);
            let follower = possible_leaders(self.plan, *index).into_iter().find(|(_, third)| {
                self.may_take(*third)
                    && nodes[*third].requests.saturating_add(added) <= nodes[from].requests
            })?;
            Some((*index, follower.0))
        })
    }
}
