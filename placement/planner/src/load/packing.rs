//! Keeps the leaders of written ranges beside placement's leader, or else in its zone, while those nodes have room:
//! each write then saves the round trip for its timestamp.
//!
//! Invariant: only leaderships move, and only where balancing could move them. So zones, tiers, the preferred region,
//! broken links and an administrator's choice all come first.

use super::machines::load_of;
use super::window::{WARM, use_by_requests};
use super::write_rates::{WriteRates, present_rate};
use crate::balance::possible_leaders;
use crate::cluster::Node;
use crate::explanation::LoadDecision;
use crate::goal::PlacedBy;
use crate::plan_builder::PlanBuilder;
use rangedb_types::{MonotonicTime, NodeId, RangeId};
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

/// So many more elections hardly prolong the failover of placement's server.
const RANGES_MAX: usize = 64;
/// A node sheds its packed leaders when it has been above this use, or short of cache, for this long.
const SHED_USE: f64 = 0.65;
const SHED_AFTER: Duration = Duration::from_secs(10);
/// It then gets none until it has been below for this long.
const PAUSE: Duration = Duration::from_secs(600);
/// A range displaces one that is a step nearer if it has twice the writes a second, and this many more.
const DISPLACING_RATE: f64 = 0.5;

#[derive(Default)]
pub(crate) struct Packing {
    pub(crate) packed: BTreeSet<RangeId>,
    rates: WriteRates,
    overloaded_since: HashMap<NodeId, MonotonicTime>,
    paused_until: HashMap<NodeId, MonotonicTime>,
    /// A leader would move if its target had room, or will if the present rates last.
    is_waiting: bool,
}

/// Greater is nearer to placement's leader; 0 is not near.
fn nearness(node: &Node<'_>) -> u8 {
    if node.view.is_beside_placement { 2 } else { u8::from(node.view.is_in_placement_zone) }
}

/// The greatest claims get the places.
fn claim(steps_nearer: usize, rate: f64) -> f64 {
    (0..steps_nearer).fold(rate, |claim, _| 2.0 * claim + DISPLACING_RATE)
}

/// Pressure on the caches counts as full use. `None` if the node does not measure.
fn use_of(plan: &PlanBuilder<'_>, node: &Node<'_>) -> Option<f64> {
    let load = load_of(&plan.cluster, node)?;
    let used = if load.has_cache_pressure { 1.0 } else { f64::from(load.used_permille) / 1e3 };
    Some(used.max(use_by_requests(node.requests, plan.policy)))
}

impl Packing {
    /// True if time, or the use of a node, can change a later plan.
    pub(crate) fn is_active(&self) -> bool {
        self.is_waiting || !self.overloaded_since.is_empty()
    }

    pub(crate) fn add_steps(
        &mut self,
        plan: &mut PlanBuilder<'_>,
        now: MonotonicTime,
    ) -> Vec<LoadDecision> {
        self.paused_until.retain(|_, until| now < *until);
        let before = std::mem::take(&mut self.overloaded_since);
        let mut decisions = Vec::new();
        for index in 0..plan.cluster.nodes.len() {
            let node = &plan.cluster.nodes[index];
            let (node_id, used) = (node.view.node_id, use_of(plan, node).unwrap_or(0.0));
            if nearness(node) == 0 || used <= SHED_USE {
                continue;
            }
            let since = before.get(&node_id).copied().unwrap_or(now);
            self.overloaded_since.insert(node_id, since);
            if now.since(since) < SHED_AFTER {
                continue;
            }
            let (load, count) = (node.view.load.unwrap_or_default(), self.shed(plan, node_id));
            if count > 0 {
                let text = format!(
                    "node {node_id} no longer keeps {count} leaders near placement: {:.0} % used, {load:?}",
                    100.0 * used
                );
                decisions.push(LoadDecision::new(text));
            }
            if count > 0 || self.paused_until.contains_key(&node_id) {
                self.paused_until.insert(node_id, MonotonicTime(now.0 + PAUSE));
            }
        }
        self.rates.update(&plan.view.ranges, now);
        self.pack(plan);
        decisions
    }

    /// Deals the node's packed leaderships out among their voters, itself included. Returns how many it had.
    fn shed(&self, plan: &mut PlanBuilder<'_>, node_id: NodeId) -> usize {
        let mut count = 0;
        for (index, range) in plan.view.ranges.iter().enumerate() {
            if range.leader != Some(node_id) || !self.packed.contains(&range.descriptor.range_id) {
                continue;
            }
            let mut others = possible_leaders(plan, index);
            others.sort_unstable_by_key(|(_, node)| *node);
            if let Some(turn) = (count % (others.len() + 1)).checked_sub(1) {
                let why = "its node, near placement's leader, has become busy".to_owned();
                plan.transfer_leader(index, others[turn].0, why);
            }
            count += 1;
        }
        count
    }

    fn pack(&mut self, plan: &mut PlanBuilder<'_>) {
        let is_open = |node: &&Node<'_>| {
            node.may_lead() && !self.paused_until.contains_key(&node.view.node_id)
        };
        let use_if_open = |node| Some(node).filter(is_open).and_then(|it| use_of(plan, it));
        let mut uses: Vec<_> = plan.cluster.nodes.iter().map(use_if_open).collect();
        // If all nodes are in placement's zone, none is nearer for that.
        let exists = [0, 1].map(|step| plan.cluster.nodes.iter().any(|it| nearness(it) == step));
        let steps_below =
            |node| exists[..usize::from(nearness(node))].iter().filter(|it| **it).count();
        let near: Vec<_> = plan.cluster.nodes.iter().map(steps_below).collect();
        let mut written = Vec::new();
        for (index, range) in plan.view.ranges.iter().enumerate() {
            if range.is_recently_written
                && plan.placed_by[index] == PlacedBy::Count
                && let Some(leader) = range.leader.and_then(|node_id| plan.cluster.index(node_id))
            {
                let present = uses[leader].map_or(0, |_| near[leader]);
                // A burst keeps a place, but wins none.
                let rate = if present > 0 {
                    self.rates.mean(range)
                } else {
                    self.rates.steady_mean(range)
                };
                written.push((claim(present, rate), present, index));
                // The node's use does not show this leader yet, so it takes no more for now.
                if range.leader_cooldown {
                    uses[leader] = uses[leader].map(|used| used.max(WARM));
                }
            }
        }
        written.sort_by(|a, b| b.0.total_cmp(&a.0).then(b.1.cmp(&a.1)));
        self.packed.clear();
        self.is_waiting = false;
        let mut weakest = f64::INFINITY;
        for (_, present, index) in written {
            let range = plan.range(index);
            if self.packed.len() == RANGES_MAX {
                self.is_waiting |= present == 0 && present_rate(range) > weakest;
                continue;
            }
            let mut nearer = possible_leaders(plan, index);
            nearer.retain(|(_, node)| near[*node] > present);
            self.is_waiting |= !nearer.is_empty();
            let with_room = nearer.into_iter().filter_map(|(voter, node)| {
                let capacity = plan.cluster.nodes[node].view.load?.capacity_micros.max(1);
                let added = (range.load.leader_micros as f64 / capacity as f64)
                    .max(use_by_requests(range.requests(), plan.policy));
                Some((voter, node, uses[node]? + added)).filter(|(.., used)| *used < WARM)
            });
            if let Some((voter, node, used)) = with_room.max_by_key(|(_, node, _)| near[*node]) {
                uses[node] = Some(used);
                let why = format!(
                    "it is written, and that node is near placement's leader and will be {:.0} % busy",
                    100.0 * used
                );
                plan.transfer_leader(index, voter, why);
            } else if present == 0 {
                continue;
            }
            weakest = weakest.min(claim(present, present_rate(range)));
            self.packed.insert(range.descriptor.range_id);
            plan.packed.insert(index);
        }
    }
}
