//! Merges neighbours of any size that are on the same nodes, while no reason separates them. That moves no data.
//!
//! It comes after every rule that moves replicas, and leaves out the ranges that those still want to copy. The others form
//! groups from left to right, each of which is to become one range. All leaders of a group move to one node at once, and
//! its ranges merge in pairs. Invariant: a merge within a group changes no group.

use crate::goal::PlacedBy;
use crate::merge::add_merge;
use crate::merge_pairs::{are_colocated, has_low_rates, join_bytes_max, may_join};
use crate::plan_builder::PlanBuilder;
use crate::steps::MergeStage;
use rangedb_types::{NodeId, ReplicaRole};
use std::collections::BTreeMap;
use std::ops::Range;

/// Leaders on several nodes come together if they take less than this share of a node, far less than a range that is
/// split for its work, or if those that move take less than the second share.
const USE_PERMILLE_MAX: u64 = 400;
const MOVED_PERMILLE_MAX: u64 = 100;
/// Maximum number of leaderships that one plan transfers for these merges.
const TRANSFERS_MAX: usize = 64;

/// Neighbours that are to become one range.
#[derive(Clone, Default)]
struct Group {
    ranges: Range<usize>,
    bytes: u64,
    requests: u64,
    bytes_written: u64,
    /// The share of each node that its leaders of the group take, and their bytes.
    led: BTreeMap<NodeId, (u64, u64)>,
    /// The nodes of leaders that another rule or an administrator has placed.
    fixed: Vec<NodeId>,
}

/// Without `may_start`, it only keeps the balancing from parting the groups.
pub(crate) fn join(plan: &mut PlanBuilder<'_>, may_start: bool) {
    if plan.policy.piece_bytes == 0 {
        return;
    }
    let (mut merges, mut transfers) = (plan.merge_pairs.count(), 0);
    for group in groups(plan) {
        let leader = group.leader(plan).filter(|_| may_start);
        for index in group.ranges.clone() {
            if let Some(leader) = leader.filter(|_| is_ready(plan, index)) {
                if plan.range(index).leader != Some(leader) {
                    transfers +=
                        usize::from(transfers < TRANSFERS_MAX && transfer(plan, index, leader));
                } else if merges < plan.policy.merges_max && group.ranges.contains(&(index + 1)) {
                    merges += usize::from(merge(plan, index));
                }
            }
            plan.set_busy(index);
        }
    }
}

fn is_ready(plan: &PlanBuilder<'_>, index: usize) -> bool {
    !plan.is_busy(index) && !plan.merge_pairs.is_merging(index) && plan.is_healthy(index)
}

fn transfer(plan: &mut PlanBuilder<'_>, index: usize, leader: NodeId) -> bool {
    let range = plan.range(index);
    let to = range.descriptor.replica_on(leader).filter(|it| it.role == ReplicaRole::Voter);
    let Some(to) = to.filter(|to| plan.cluster.could_lead(range, to)) else { return false };
    plan.transfer_leader(
        index,
        *to,
        "it is to be merged with ranges that are led there".to_owned(),
    );
    true
}

fn merge(plan: &mut PlanBuilder<'_>, left: usize) -> bool {
    let right = plan.range(left + 1);
    let stage = MergeStage::of(&plan.cluster, plan.range(left), right);
    let starts = is_ready(plan, left + 1) && matches!(stage, MergeStage::Merge);
    if starts {
        let right_id = right.descriptor.range_id;
        let why = format!("range {right_id} is on the same nodes, and nothing needs the bound");
        add_merge(plan, left, left + 1, why);
    }
    starts
}

/// The groups of two or more ranges.
fn groups(plan: &PlanBuilder<'_>) -> Vec<Group> {
    let mut groups = Vec::new();
    let mut group = Group::default();
    for right in 1..plan.view.ranges.len() {
        if !may_be_grouped(plan, right - 1, right) {
            continue;
        }
        if group.ranges.end != right {
            let first = Group { ranges: right - 1..right - 1, ..Group::default() }.with_next(plan);
            groups.push(std::mem::replace(&mut group, first));
        }
        let longer = group.clone().with_next(plan);
        if longer.may_be_one_range(plan) {
            group = longer;
        }
    }
    groups.push(group);
    groups.retain(|group| group.ranges.len() > 1);
    groups
}

fn may_be_grouped(plan: &PlanBuilder<'_>, left: usize, right: usize) -> bool {
    let (first, second) = (plan.range(left), plan.range(right));
    let stays = |index: &usize| {
        !plan.to_copy.contains(index)
            && !plan.destinations.contains_key(index)
            && !plan.removals.contains_key(index)
    };
    are_colocated(first, second)
        && [left, right].iter().all(stays)
        && may_join(first, second, &plan.cluster, plan.policy)
        && match (plan.placed_by[left], plan.placed_by[right]) {
            (PlacedBy::Goal(goal), _) => goal.is_met_by(first) && goal.is_met_by(second),
            (_, PlacedBy::Goal(_)) => false,
            _ => true,
        }
}

impl Group {
    /// The group with the range on its right.
    fn with_next(mut self, plan: &PlanBuilder<'_>) -> Self {
        let index = self.ranges.end;
        let range = plan.range(index);
        let (bytes, leader) = (range.size_bytes.unwrap_or(0), range.leader.unwrap_or_default());
        self.ranges.end += 1;
        self.bytes = self.bytes.saturating_add(bytes);
        self.requests = self.requests.saturating_add(range.requests());
        self.bytes_written = self.bytes_written.saturating_add(range.bytes_written_per_second);
        let led = self.led.entry(leader).or_default();
        led.0 = led.0.saturating_add(plan.cluster.leader_permille(range));
        led.1 = led.1.saturating_add(bytes);
        let is_fixed = range.leader_pinned
            || plan.packed.contains(&index)
            || plan.placed_by[index] != PlacedBy::Count;
        if is_fixed && !self.fixed.contains(&leader) {
            self.fixed.push(leader);
        }
        self
    }

    fn may_be_one_range(&self, plan: &PlanBuilder<'_>) -> bool {
        let shares = || self.led.values().map(|(permille, _)| *permille);
        let total = shares().fold(0, u64::saturating_add);
        let moved = total - shares().max().unwrap_or(0);
        // Without layouts, use is no reason for a bound.
        let is_light = !plan.policy.layouts_change_bounds
            || total < USE_PERMILLE_MAX
            || moved < MOVED_PERMILLE_MAX;
        let has_goal = matches!(plan.placed_by[self.ranges.start], PlacedBy::Goal(_));
        self.bytes <= join_bytes_max(plan.policy, plan.range(self.ranges.start))
            && self.fixed.len() <= 1
            && is_light
            && (has_goal || has_low_rates(self.requests, self.bytes_written, plan.policy))
    }

    /// The node that is to lead all its ranges. No other rule may want to move them away again.
    fn leader(&self, plan: &PlanBuilder<'_>) -> Option<NodeId> {
        let (cluster, range) = (&plan.cluster, plan.range(self.ranges.start));
        let best = self.led.iter().max_by_key(|(node_id, led)| {
            let fitness = cluster.get(**node_id).map(|node| {
                (node.may_lead(), !cluster.is_too_cold(range, node), node.view.preferred)
            });
            (self.fixed.contains(node_id), fitness, led.1)
        });
        best.map(|(node_id, _)| *node_id)
    }
}
