//! Balances the bytes of ranges that are not small, and moves them off disks that are nearly full.
//!
//! All moves are chosen at once, as if the earlier ones had ended, and become `destinations`. Each takes neighbouring
//! ranges from the fullest node to an empty one, and less than the two differ by, so choosing ends. A range is cut
//! only if no whole ranges would do.
//!
//! Example: nodes A, B and C hold one range of 4 GiB, and D joins. The range is cut into 16 pieces. The next plan gives
//! the first four the nodes B, C and D, and the next four A, C and D. No two nodes then differ by more than 2 GiB.

use super::destinations::is_leaving;
use super::{UndoneCuts, stays_for_load};
use crate::cluster::{Locality, Node};
use crate::goal::PlacedBy;
use crate::membership::may_exchange;
use crate::pieces::{Cuts, cut_step};
use crate::plan_builder::PlanBuilder;
use rangedb_types::{MonotonicTime, NodeId, Tier};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

/// Nodes may differ by so many pieces, or by one in so many parts of the mean if that is more.
const TOLERATED_PIECES: u64 = 8;
const TOLERANCE_DIVISOR: u64 = 10;
/// Maximum number of moves that one plan chooses.
const MOVES_MAX: usize = 1_000;

/// What earlier plans have learned about cuts.
pub(crate) struct EarlierCuts<'p> {
    pub pending: &'p Cuts,
    pub undone: &'p mut UndoneCuts,
    pub now: MonotonicTime,
}

/// Returns false if the choice continues in the next plan, which needs the pieces as they are.
pub(super) fn choose_destinations(plan: &mut PlanBuilder<'_>, cuts: EarlierCuts<'_>) -> bool {
    if plan.policy.piece_bytes == 0 {
        return true;
    }
    // The bytes of nodes are not known while ranges still have to move for another reason.
    let is_calm = plan.to_copy.iter().all(|it| plan.policy.weight(plan.range(*it)).is_none());
    let mut balancer = ByteBalancer::of(plan, cuts);
    balancer.relieve_low_disks().is_ok()
        && (!is_calm || Tier::ALL.into_iter().all(|tier| balancer.even_out(tier).is_ok()))
}

/// Ends the choice for this plan: a range must be cut first, or [`MOVES_MAX`] is reached.
struct Unfinished;

/// A node after all chosen moves.
#[derive(Clone, Default)]
struct Share {
    bytes: u64,
    room_bytes: u64,
    /// Its ranges that may move.
    ranges: BTreeSet<usize>,
}

/// Neighbours on the same nodes that could move together.
struct Candidate {
    ranges: Range<usize>,
    bytes: u64,
}

struct ByteBalancer<'a, 'p> {
    plan: &'p mut PlanBuilder<'a>,
    cuts: EarlierCuts<'p>,
    /// By the index of the node.
    shares: Vec<Share>,
    /// The nodes of each range after all chosen moves, in ascending order.
    nodes: Vec<Vec<NodeId>>,
    moves: usize,
}

impl<'a, 'p> ByteBalancer<'a, 'p> {
    fn of(plan: &'p mut PlanBuilder<'a>, cuts: EarlierCuts<'p>) -> Self {
        let share = |node: &Node<'_>| Share { room_bytes: node.room_bytes(), ..Share::default() };
        let mut shares: Vec<_> = plan.cluster.nodes.iter().map(share).collect();
        let nodes: Vec<_> = (0..plan.view.ranges.len()).map(|it| plan.planned_nodes(it)).collect();
        for (index, range) in plan.view.ranges.iter().enumerate() {
            let weight = plan.policy.weight(range);
            let may_move = weight.is_some() && may_move(plan, index, &nodes[index]);
            for node_id in &nodes[index] {
                let Some(node) = plan.cluster.index(*node_id) else { continue };
                let (share, bytes) = (&mut shares[node], weight.unwrap_or(0));
                share.bytes = share.bytes.saturating_add(bytes);
                if range.size_bytes.is_none() {
                    // The node may be much fuller than it looks.
                    share.room_bytes = 0;
                } else if range.descriptor.replica_on(*node_id).is_none() {
                    share.room_bytes = share.room_bytes.saturating_sub(bytes);
                }
                if may_move && !stays_for_load(plan, index, &plan.cluster.nodes[node]) {
                    share.ranges.insert(index);
                }
            }
        }
        Self { plan, cuts, shares, nodes, moves: 0 }
    }

    fn members(&self, tier: Tier) -> Vec<usize> {
        let nodes = &self.plan.cluster.nodes;
        let is_member = |it: &Node<'_>| it.view.tier == tier && it.takes_part_in_balancing();
        (0..nodes.len()).filter(|node| is_member(&nodes[*node])).collect()
    }

    fn tolerated_bytes(&self) -> u64 {
        self.plan.policy.piece_bytes * TOLERATED_PIECES
    }

    /// A disk stores its ranges compressed, and frees their space late. So each node gets one move at a time.
    fn relieve_low_disks(&mut self) -> Result<(), Unfinished> {
        for from in 0..self.shares.len() {
            let node = &self.plan.cluster.nodes[from];
            if node.is_low_on_space()
                && node.takes_part_in_balancing()
                && !is_leaving(self.plan, node.view.node_id)
            {
                let bytes = node.excess_bytes().max(self.tolerated_bytes() / 2);
                self.move_bytes(from, &self.members(node.view.tier), |_| Some(bytes))?;
            }
        }
        Ok(())
    }

    fn even_out(&mut self, tier: Tier) -> Result<(), Unfinished> {
        let members = self.members(tier);
        let total = members.iter().map(|it| self.shares[*it].bytes).fold(0, u64::saturating_add);
        let Some(mean) = total.checked_div(members.len() as u64) else { return Ok(()) };
        let tolerance = self.tolerated_bytes().max(mean / TOLERANCE_DIVISOR);
        let mut sources = members.clone();
        while let Some(from) = sources.iter().copied().max_by_key(|it| self.fullness(*it)) {
            let has = self.shares[from].bytes;
            let amount = |other: u64| {
                let difference = has.checked_sub(other).filter(|it| *it > tolerance)?;
                let to_mean = has.saturating_sub(mean).min(mean.saturating_sub(other));
                Some(to_mean.clamp(tolerance / 2, difference / 2))
            };
            if !self.move_bytes(from, &members, amount)? {
                sources.retain(|node| *node != from);
            }
        }
        Ok(())
    }

    fn fullness(&self, node: usize) -> (u64, u64) {
        (self.shares[node].bytes, self.plan.cluster.nodes[node].tie_breaker)
    }

    /// Moves ranges to the emptiest member that can take some. `amount` gets the bytes of that node, and returns about how
    /// many it is to receive. Returns true if any move.
    fn move_bytes(
        &mut self,
        from: usize,
        members: &[usize],
        amount: impl Fn(u64) -> Option<u64>,
    ) -> Result<bool, Unfinished> {
        let with_amount = |to: &usize| {
            let Share { bytes, room_bytes, .. } = self.shares[*to];
            // A move may take half as much again.
            let bytes = amount(bytes)?.min(room_bytes / 3 * 2);
            (*to != from && bytes >= self.plan.policy.piece_bytes).then_some((*to, bytes))
        };
        let mut targets: Vec<_> = members.iter().filter_map(with_amount).collect();
        targets.sort_unstable_by_key(|(to, _)| self.fullness(*to));
        let mut refused: Vec<Locality> = Vec::new();
        for (to, bytes) in targets {
            let locality = self.plan.cluster.nodes[to].locality;
            if refused.contains(&locality) {
                continue;
            }
            let candidates = self.candidates(from, to, bytes);
            if self.choose(candidates, (from, to), bytes)? {
                return Ok(true);
            }
            // Other nodes of the locality are no better, unless this one has some of the ranges already.
            if self.shares[from].ranges.is_disjoint(&self.shares[to].ranges) {
                refused.push(locality);
            }
        }
        Ok(false)
    }

    /// The first ranges of each run that may move between the nodes: as many as fit the amount, and at least one.
    fn candidates(&self, from: usize, to: usize, amount: u64) -> Vec<Candidate> {
        let cluster = &self.plan.cluster;
        let ids = (cluster.nodes[from].view.node_id, cluster.nodes[to].view.node_id);
        let mut candidates: Vec<Candidate> = Vec::new();
        let mut previous = None;
        for index in self.shares[from].ranges.iter().copied() {
            let (range, nodes) = (self.plan.range(index), &self.nodes[index]);
            if nodes.contains(&ids.1)
                || range.avoided_nodes.contains_key(&ids.1)
                || cluster.is_misplaced(range, &cluster.nodes[to])
            {
                continue;
            }
            let bytes = range.size_bytes.unwrap_or(0);
            let is_in_run = previous.is_some_and(|it| it + 1 == index && self.nodes[it] == *nodes);
            match candidates.last_mut().filter(|_| is_in_run) {
                Some(last) if last.ranges.end == index && last.bytes + bytes / 2 <= amount => {
                    if last.bytes + bytes <= amount + amount / 2 {
                        (last.ranges.end, last.bytes) = (index + 1, last.bytes + bytes);
                    }
                }
                Some(_) => {}
                None if may_exchange(cluster, range, nodes, ids) => {
                    candidates.push(Candidate { ranges: index..index + 1, bytes });
                }
                None => continue,
            }
            previous = Some(index);
        }
        candidates
    }

    /// Moves the best candidate that fits the amount, or else cuts one. Returns false if there is none.
    fn choose(
        &mut self,
        candidates: Vec<Candidate>,
        (from, to): (usize, usize),
        amount: u64,
    ) -> Result<bool, Unfinished> {
        let (fitting, too_large): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|it| it.bytes <= amount + amount / 2);
        // Ranges that move anyway keep their bounds, and a neighbour on the new nodes saves one.
        let best = fitting.into_iter().max_by_key(|Candidate { ranges, bytes }| {
            let nodes = self.exchanged(ranges.start, from, to);
            let mut neighbours = ranges.start.checked_sub(1).into_iter().chain([ranges.end]);
            let joins = neighbours.any(|index| self.nodes.get(index) == Some(&nodes));
            let moves_anyway = self.plan.destinations.contains_key(&ranges.start);
            (joins, moves_anyway, *bytes, Reverse(ranges.start))
        });
        if let Some(best) = best {
            self.assign(best, from, to);
            self.moves += 1;
            return if self.moves < MOVES_MAX { Ok(true) } else { Err(Unfinished) };
        }
        let can_be_cut = |index: &usize| {
            let range = self.plan.range(*index);
            !self.plan.is_busy(*index)
                && self.plan.is_healthy(*index)
                && !self.cuts.pending.has_failed(range)
                && self.cuts.undone.allows(range, self.cuts.now)
        };
        let Some(index) = too_large.iter().map(|it| it.ranges.start).find(can_be_cut) else {
            return Ok(false);
        };
        let [from, to] = [from, to].map(|node| self.plan.cluster.nodes[node].view.node_id);
        let why = format!("node {to} has room for a part of it, and node {from} is fuller");
        self.cuts.undone.record(self.plan.range(index), self.cuts.now);
        self.plan.add_operator(index, cut_step(self.plan.range(index), self.plan.policy), why);
        Err(Unfinished)
    }

    /// The nodes of a range with `to` in place of `from`.
    fn exchanged(&self, index: usize, from: usize, to: usize) -> Vec<NodeId> {
        let [from, to] = [from, to].map(|node| self.plan.cluster.nodes[node].view.node_id);
        let others = self.nodes[index].iter().copied().filter(|node_id| *node_id != from);
        let mut nodes: Vec<_> = others.chain([to]).collect();
        nodes.sort_unstable();
        nodes
    }

    fn assign(&mut self, Candidate { ranges, bytes }: Candidate, from: usize, to: usize) {
        for index in ranges {
            self.nodes[index] = self.exchanged(index, from, to);
            self.plan.destinations.insert(index, self.nodes[index].clone());
            self.shares[from].ranges.remove(&index);
            self.shares[to].ranges.insert(index);
        }
        self.shares[from].bytes -= bytes;
        self.shares[to].bytes += bytes;
        self.shares[to].room_bytes -= bytes;
    }
}

/// True if the range is complete, and no other rule is moving it.
fn may_move(plan: &PlanBuilder<'_>, index: usize, nodes: &[NodeId]) -> bool {
    let (cluster, range) = (&plan.cluster, plan.range(index));
    let is_moved =
        range.descriptor.replicas.len() > nodes.len() && !plan.destinations.contains_key(&index);
    nodes.len() == plan.replication_factor()
        && !is_moved
        && !plan.to_copy.contains(&index)
        && plan.merge_pairs.left_of(index).is_none()
        && !matches!(plan.placed_by[index], PlacedBy::Goal(_))
        && !range.nodes().any(|it| cluster.is_lost(it) || cluster.is_draining(it))
}
