//! Chooses the layout with the lowest predicted use of the fullest nodes.
//!
//! For each grain, the parts start where their keys are now. Leaders and replicas then move to emptier nodes while
//! that is worth a move, so a layout stays close to the present one. Each move, and each layout as a whole, is charged
//! for the time that its copies take. Invariant: the copies of a layout fit on the disks that receive them.

use super::cuts::{self, Grain};
use super::model::{Model, ModelNode, Part, Work};
use crate::goal::Goal;
use rangedb_types::Span;

/// Layouts are compared by this norm of the nodes' use. The fullest nodes dominate it. Unlike the maximum it also
/// counts the work that a split adds on other nodes, and varies little with noise.
const NORM: i32 = 4;
/// A layout that frees less than this share of a node gains nothing: the node is busy with something else.
const RELIEF_MIN: f64 = 0.02;
/// A later grain must be better than an earlier one by this share, unless it has fewer ranges.
const GRAIN_MARGIN: f64 = 0.07;
/// A layout that leaves fewer ranges needs only this gain. Cutting them again needs the usual one, so they stay joined.
const JOIN_GAIN_MIN: f64 = 0.01;
/// Both need one in so many ranges to go, or among many ranges every layout could count as a join.
const FEWER_DIVISOR: usize = 5;
/// After a move, the receiver must be emptier than the giver was, by this share of the use of the range's fullest node.
const TRANSFER_MARGIN: f64 = 0.05;
const COPY_MARGIN: f64 = 0.15;
/// A range is not worth a move beside one with so many times its work.
const DWARFED_FACTOR: f64 = 32.0;
/// Each pass makes at most one move for each part.
const PASSES_MAX: usize = 12;
/// The figures of a decision name so many nodes and ranges.
const DESCRIBED_MAX: usize = 12;

#[derive(Default)]
pub(super) struct Choice {
    /// In key order.
    pub(super) goals: Vec<Goal>,
    /// Less the cost of its copies.
    pub(super) gain: f64,
    pub(super) needed: f64,
    /// Of all copies.
    pub(super) bytes: f64,
    pub(super) figures: String,
}

impl Choice {
    pub(super) fn is_enough(&self) -> bool {
        self.gain >= self.needed
    }
}

pub(super) fn choose(model: &Model<'_>, grains: &[Grain], gain_min: f64) -> Choice {
    let mut choice = Choice { needed: gain_min, ..Choice::default() };
    let (mut best, mut best_cost, mut best_count) = (model.nodes.clone(), 0.0, model.sources.len());
    let mut gains = Vec::new();
    for &grain in grains {
        let mut parts = cuts::parts(model, grain);
        if !gains.is_empty() && !parts.iter().any(Part::is_changed) {
            continue;
        }
        if matches!(grain, Grain::PerMember) {
            place_in_groups(model, &mut parts);
        }
        let nodes = Search::place(model, &mut parts);
        let received: Vec<_> = nodes.iter().map(|node| node.received_bytes).collect();
        // Joined parts that fit one by one may not fit together.
        if !received.iter().enumerate().all(|(node, bytes)| model.has_room(node, *bytes)) {
            gains.push(format!("{grain:?} (too little disk space)"));
            continue;
        }
        let cost = model.copy_cost(received.iter().copied().max().unwrap_or(0));
        let is_clearly_below = |count: usize| parts.len() + count.div_ceil(FEWER_DIVISOR) <= count;
        let joins = !parts.is_empty() && is_clearly_below(model.sources.len());
        let is_free = joins && cost == 0.0;
        let own = gain(&model.nodes, &nodes, is_free) - cost;
        gains.push(format!("{grain:?} ({} ranges) {:.0}", parts.len(), 100.0 * own));
        let needed = if joins { JOIN_GAIN_MIN } else { gain_min };
        let is_better = if choice.is_enough() {
            let margin = if is_clearly_below(best_count) { 0.0 } else { GRAIN_MARGIN };
            own >= needed && gain(&best, &nodes, is_free) - (cost - best_cost) >= margin
        } else {
            own >= needed || own > choice.gain
        };
        if is_better {
            (best, best_cost, best_count) = (nodes, cost, parts.len());
            let changed = parts.into_iter().filter(Part::is_changed);
            choice.goals = changed.map(|part| model.goal(part)).collect();
            (choice.gain, choice.needed) = (own, needed);
            choice.bytes = received.iter().map(|bytes| *bytes as f64).sum();
        }
    }
    choice.figures = format!("gains: {}; {}", gains.join(", "), describe(model, &best));
    choice
}

/// Moves new neighbours together, as many as a range has replicas, so that each of their nodes can lead one.
fn place_in_groups(model: &Model<'_>, parts: &mut [Part<'_>]) {
    let are_new_neighbours =
        |a: &Part<'_>, b: &Part<'_>| a.span.end == b.span.start && a.is_changed() && b.is_changed();
    let members = model.inputs.policy.replication_factor.max(1);
    let mut groups: Vec<_> =
        parts.chunk_by_mut(are_new_neighbours).flat_map(|it| it.chunks_mut(members)).collect();
    let mut united: Vec<_> = groups.iter().map(|group| unite(group)).collect();
    Search::place(model, &mut united);
    for (group, united) in groups.iter_mut().zip(united) {
        for (member, part) in group.iter_mut().enumerate() {
            if !model.may_hold(&part.contents, &united.nodes) {
                continue;
            }
            part.nodes.clone_from(&united.nodes);
            if part.nodes.get(member).is_some_and(|node| model.may_lead(part.source, *node)) {
                part.nodes.swap(0, member);
            }
        }
    }
}

/// One part with the work that the nodes have if each leads one of these.
fn unite<'a>(parts: &[Part<'a>]) -> Part<'a> {
    let (first, middle, last) = (&parts[0], &parts[parts.len() / 2], &parts[parts.len() - 1]);
    let sum = |of: fn(Work) -> f64| parts.iter().map(|it| of(it.work)).sum::<f64>();
    let (following, leading) = (sum(|it| it.follower), sum(|it| it.leader - it.follower));
    let (each, followers) = (leading / parts.len() as f64, middle.nodes.len().max(2) - 1);
    let follower = following + (leading - each) / followers as f64;
    Part {
        source: middle.source,
        span: Span { start: first.span.start.clone(), end: last.span.end.clone() },
        nodes: middle.nodes.clone(),
        work: Work { leader: following + each, follower },
        contents: parts.iter().flat_map(|it| it.contents.iter().copied()).collect(),
    }
}

/// Compares the nodes that differ, so that a large cluster does not hide a gain, and the fullest one, so that it is
/// no gain to even out nodes far below it. A join that copies nothing `is_free`: it counts however idle the nodes are.
fn gain(before: &[ModelNode], after: &[ModelNode], is_free: bool) -> f64 {
    let changed =
        || before.iter().zip(after).filter(|(old, new)| (old.work - new.work).abs() >= 1.0);
    let power = |node: &ModelNode| node.share(node.work).powi(NORM);
    let peak = before.iter().map(power).fold(0.0, f64::max);
    let unchanged = if changed().any(|(node, _)| power(node) >= peak) { 0.0 } else { peak };
    let sums = changed()
        .fold([unchanged; 2], |sum, (old, new)| [sum[0] + power(old), sum[1] + power(new)]);
    let [old, new] = sums.map(|sum| sum.powf(1.0 / f64::from(NORM)));
    let matters = (old - new).abs() >= RELIEF_MIN && changed().any(|(node, _)| node.is_warm);
    if matters || (is_free && old > 0.0) { 1.0 - new / old } else { 0.0 }
}

fn describe(model: &Model<'_>, after: &[ModelNode]) -> String {
    let id = |node: usize| model.inputs.cluster.nodes[node].view.node_id;
    let mut nodes: Vec<_> = model.nodes.iter().enumerate().collect();
    nodes.sort_by(|a, b| b.1.used.total_cmp(&a.1.used));
    let nodes = nodes.iter().take(DESCRIBED_MAX).map(|(index, node)| {
        let shares = [node.used, node.share(node.work), node.share(after[*index].work)];
        let [used, now, then] = shares.map(|share| 100.0 * share.max(0.0));
        let known = &model.inputs.cluster.nodes[*index];
        let space = if known.has_room_for_load() { "" } else { " (short of disk space)" };
        let leading = if known.may_lead() { "" } else { " (may not lead)" };
        format!("{}: {used:.0}/{now:.0}/{then:.0}{space}{leading}", id(*index))
    });
    let mut sources: Vec<_> = model.sources.iter().collect();
    sources.sort_by(|a, b| b.work.leader.total_cmp(&a.work.leader));
    let ranges = sources.iter().take(DESCRIBED_MAX).map(|it| {
        let work = [it.work.leader, it.work.follower, it.spanning];
        let [leader, follower, spanning] = work.map(|work| 100.0 * model.nodes[it.nodes[0]].share(work));
        let cut = it.split_keys.iter().map(|key| key.cut_permille / 10).max().unwrap_or(0);
        let (range_id, node_id, keys) = (it.range.descriptor.range_id, id(it.nodes[0]), it.split_keys.len());
        format!("{range_id} on {node_id}: {leader:.0}/{follower:.0}/{spanning:.0} ({keys} keys cut {cut})")
    });
    format!(
        "nodes, in % of their {} (used/modelled/predicted): {}; ranges (leader/follower/spanning): {}",
        if model.by_requests { "limit of requests" } else { "own limit" },
        nodes.collect::<Vec<_>>().join(", "),
        ranges.collect::<Vec<_>>().join(", "),
    )
}

struct Search<'a> {
    model: &'a Model<'a>,
    nodes: Vec<ModelNode>,
}

impl<'a> Search<'a> {
    /// Moves the parts, and returns the nodes with their predicted work.
    fn place(model: &'a Model<'a>, parts: &mut [Part<'_>]) -> Vec<ModelNode> {
        let mut search = Self { model, nodes: model.nodes.clone() };
        model.sources.iter().for_each(|source| search.remove(&Part::unchanged(source)));
        parts.iter().for_each(|part| search.add(part));
        let mut largest = vec![0.0; model.nodes.len()];
        for (node, work) in parts.iter().flat_map(|part| part.work.on(&part.nodes)) {
            largest[node] = work.max(largest[node]);
        }
        let matters = |(node, work): (usize, f64)| {
            model.nodes[node].is_warm && work * DWARFED_FACTOR > largest[node]
        };
        let mut movable: Vec<_> = parts
            .iter_mut()
            .filter(|it| it.is_changed() || it.work.on(&it.nodes).any(matters))
            .collect();
        movable.sort_by(|a, b| b.work.leader.total_cmp(&a.work.leader));
        for _ in 0..PASSES_MAX {
            let mut has_moved = false;
            for part in &mut movable {
                has_moved |= search.improve(part, TRANSFER_MARGIN);
            }
            if !has_moved {
                break;
            }
        }
        // Placement's own work grows with the cluster, and all writes wait for its oracle. So among several new parts,
        // any gain is worth the transfer that makes its node a follower.
        movable.retain(|part| part.span != part.source.range.descriptor.span);
        if movable.len() > 1 {
            for part in movable {
                if model.inputs.cluster.nodes[part.nodes[0]].view.is_beside_placement {
                    search.improve(part, 0.0);
                }
            }
        }
        search.nodes
    }

    /// Makes the best move of a part. False if it has none.
    fn improve(&mut self, part: &mut Part<'_>, transfer_margin: f64) -> bool {
        self.remove(part);
        let best = self.best_move(part, transfer_margin);
        if let Some(nodes) = &best {
            part.nodes.clone_from(nodes);
        }
        self.add(part);
        best.is_some()
    }

    fn add(&mut self, part: &Part<'_>) {
        for (node, work) in part.work.on(&part.nodes) {
            self.nodes[node].work += work;
            self.nodes[node].replicas += 1;
            self.nodes[node].received_bytes = self.received_with(node, part);
        }
    }

    fn remove(&mut self, part: &Part<'_>) {
        for (node, work) in part.work.on(&part.nodes) {
            self.nodes[node].work -= work;
            self.nodes[node].replicas -= 1;
            let received = &mut self.nodes[node].received_bytes;
            *received = received.saturating_sub(part.bytes_missing_on(node));
        }
    }

    fn received_with(&self, node: usize, part: &Part<'_>) -> u64 {
        self.nodes[node].received_bytes.saturating_add(part.bytes_missing_on(node))
    }

    fn use_with(&self, node: usize, work: f64) -> f64 {
        self.nodes[node].share(self.nodes[node].work + work)
    }

    /// The nodes of a part, which is not counted on any, after its best transfer or copy.
    fn best_move(&self, part: &Part<'_>, transfer_margin: f64) -> Option<Vec<usize>> {
        // Work is priced at the use of its node, so the sum over all parts is lowest when nodes are equally full.
        let price = |nodes: &[usize]| -> f64 {
            part.work.on(nodes).map(|(node, work)| work * self.use_with(node, work / 2.0)).sum()
        };
        let uses = part.work.on(&part.nodes).map(|(node, work)| self.use_with(node, work));
        let fullest = uses.fold(0.0, f64::max);
        let (mut best, mut lowest) = (None, price(&part.nodes));
        let mut offer = |member: usize, to: usize, leads: bool, margin: f64| {
            let mut nodes = part.nodes.clone();
            nodes[member] = to;
            if leads {
                nodes.swap(0, member);
            }
            let moved = if leads { part.work.leader } else { part.work.follower };
            let price = price(&nodes) + moved * margin * fullest;
            if price < lowest {
                (best, lowest) = (Some(nodes), price);
            }
        };
        // Of equally good replicas, the one on the node with the most replicas leaves.
        let mut members: Vec<_> = part.nodes.iter().copied().enumerate().collect();
        members.sort_by_key(|(_, node)| std::cmp::Reverse(self.nodes[*node].replicas));
        for (member, node) in members {
            if member > 0 && self.model.may_lead(part.source, node) {
                offer(member, node, true, transfer_margin);
            }
            for leads in [true, false].into_iter().filter(|leads| *leads || member > 0) {
                if let Some(to) = self.replacement(part, member, leads) {
                    let bytes =
                        part.bytes_missing_on(to).saturating_sub(part.bytes_missing_on(node));
                    offer(member, to, leads, COPY_MARGIN + self.model.copy_cost(bytes));
                }
            }
        }
        best
    }

    /// The emptiest node that can take the place of a member, without putting replicas closer together.
    fn replacement(&self, part: &Part<'_>, member: usize, leads: bool) -> Option<usize> {
        let work = if leads { part.work.leader } else { part.work.follower };
        if work == 0.0 || !self.model.is_sound(part.source) {
            return None;
        }
        let (nodes, from) = (&self.model.inputs.cluster.nodes, part.nodes[member]);
        let staying = || part.nodes.iter().filter(|it| **it != from).map(|it| &nodes[*it]);
        let overlap =
            |node: usize| nodes[node].locality.overlap_with(staying().map(|it| it.locality));
        let fits = |to: usize| {
            let node = &nodes[to];
            !part.nodes.contains(&to)
                && self.nodes[to].may_take_work()
                && self.model.may_receive(part.source, to)
                && overlap(to) <= overlap(from)
                && (!nodes[from].view.preferred
                    || staying().chain([node]).any(|it| it.view.preferred))
                && (!leads || self.model.may_lead(part.source, to))
                && self.model.has_room(to, self.received_with(to, part))
        };
        let (mut best, mut lowest) = (None, f64::INFINITY);
        for to in 0..nodes.len() {
            let used = self.use_with(to, work);
            if used < lowest && fits(to) {
                (best, lowest) = (Some(to), used);
            }
        }
        best
    }
}
