//! Averages the measurements of some seconds, and makes a model of them.

use super::machines::{crowded_machine, load_of};
use super::model::{Inputs, Model, ModelNode, Source, Work};
use crate::cluster::{Cluster, Node};
use crate::{ClusterView, Policy, RangeView, SplitKey};
use rangedb_types::{MonotonicTime, NodeId, RangeId, ReplicaRole};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

/// From this use of a node on, its leaders and replicas move for load.
pub(super) const WARM: f64 = 0.4;
/// From this use on, its ranges are cut too.
const SATURATED: f64 = 0.7;
const LENGTH: Duration = Duration::from_secs(20);
/// Nodes measure ranges about this often.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(4);
/// A layout changes the busiest ranges only: so many, each with at least this share of a node.
const SOURCES_MAX: usize = 1_024;
const SOURCE_USE_MIN: f64 = 0.002;
/// If this much of a range's load passes its middle key within a window, a split would be outdated at once.
const DRIFT_PERMILLE_MAX: u32 = 250;
/// If more of the leaders' work, or of all bytes, is in ranges that have changed within a window, a layout would miss too much.
const UNSTEADY_SHARE_MAX: f64 = 0.2;
/// The share of the node beside placement's leader that is left to the oracle. It makes that node the last choice for
/// a busy leader, and is too small to drive away one that saves round trips there.
const ORACLE_RESERVE: f64 = 0.04;

/// The use of the node's limit; 0 if unknown, or if the limit is a machine on which all other nodes would wait too.
pub(super) fn own_use(cluster: &Cluster<'_>, node: &Node<'_>) -> f64 {
    let load = load_of(cluster, node).filter(|load| node.is_up() && !load.is_contended);
    load.map_or(0.0, |load| f64::from(load.used_permille) / 1e3)
}

/// The requests at which an administrator wants a range split also count as a limit of a node. Nodes that do not
/// measure their use have no other.
pub(super) fn use_by_requests(requests: u64, policy: &Policy) -> f64 {
    match policy.split_requests_per_second {
        0 => 0.0,
        limit => requests as f64 / limit as f64,
    }
}

#[derive(Clone, Copy, Default)]
struct NodeSums {
    samples: f64,
    contended: f64,
    used: f64,
    capacity: f64,
}

#[derive(Default)]
struct RangeSums {
    work: Work,
    requests: f64,
    spanning: f64,
    split_keys: Vec<Vec<SplitKey>>,
}

pub(super) struct LoadWindow {
    since: MonotonicTime,
    next_sample_at: MonotonicTime,
    samples: f64,
    nodes: HashMap<NodeId, NodeSums>,
    /// For each machine, the samples in which one of its nodes has waited for its processors.
    crowded: HashMap<u64, f64>,
    /// The leader and the version of every range at the first sample.
    identities: HashMap<RangeId, (Option<NodeId>, u64)>,
    /// Only ranges with load.
    ranges: BTreeMap<RangeId, RangeSums>,
}

impl LoadWindow {
    pub(super) fn new(Inputs { view, now, .. }: Inputs<'_>) -> Self {
        let (nodes, crowded, ranges) = Default::default();
        let identities =
            view.ranges.iter().map(|it| (it.descriptor.range_id, identity(it))).collect();
        Self { since: now, next_sample_at: now, samples: 0.0, nodes, crowded, identities, ranges }
    }

    pub(super) fn is_complete(&self, now: MonotonicTime) -> bool {
        now.since(self.since) >= LENGTH
    }

    pub(super) fn add(&mut self, Inputs { view, cluster, now, .. }: Inputs<'_>) {
        if now < self.next_sample_at {
            return;
        }
        self.next_sample_at = MonotonicTime(now.0 + SAMPLE_INTERVAL);
        self.samples += 1.0;
        let crowded = cluster.nodes.iter().filter_map(|node| crowded_machine(cluster, node));
        for machine_id in crowded.collect::<HashSet<_>>() {
            *self.crowded.entry(machine_id).or_default() += 1.0;
        }
        for node in &cluster.nodes {
            let load = load_of(cluster, node).filter(|load| load.capacity_micros > 0);
            let Some(load) = load else { continue };
            let sums = self.nodes.entry(node.view.node_id).or_default();
            sums.samples += 1.0;
            sums.contended += f64::from(load.is_contended);
            sums.used += f64::from(load.used_permille) / 1e3;
            sums.capacity += load.capacity_micros as f64;
        }
        for range in view.ranges.iter().filter(|it| it.requests() > 0 || it.load.leader_micros > 0)
        {
            let sums = self.ranges.entry(range.descriptor.range_id).or_default();
            let load = &range.load;
            sums.work.leader += load.leader_micros as f64;
            sums.work.follower += load.follower_micros as f64;
            sums.requests += range.requests() as f64;
            sums.spanning += load.leader_micros as f64 * f64::from(load.spanning_permille) / 1e3;
            if !load.split_keys.is_empty() {
                sums.split_keys.push(load.split_keys.clone());
            }
        }
    }

    /// The mean requests a second of all ranges.
    pub(super) fn requests(&self) -> u64 {
        (self.ranges.values().map(|sums| sums.requests).sum::<f64>() / self.samples) as u64
    }

    /// False if other rules are moving, cutting or merging much of the load. A range that has just changed reports no
    /// load, so its bytes count too.
    pub(super) fn is_steady(&self, view: &ClusterView) -> bool {
        let work = |it: &RangeView| {
            self.ranges.get(&it.descriptor.range_id).map_or(0.0, |sums| sums.work.leader)
        };
        let bytes = |it: &RangeView| it.size_bytes.unwrap_or(0) as f64;
        let unchanged = || view.ranges.iter().filter(|range| self.is_unchanged(range));
        let is_most = |part: f64, all: f64| part >= (1.0 - UNSTEADY_SHARE_MAX) * all;
        is_most(unchanged().map(work).sum(), self.ranges.values().map(|it| it.work.leader).sum())
            && is_most(unchanged().map(bytes).sum(), view.ranges.iter().map(bytes).sum())
    }

    fn is_unchanged(&self, range: &RangeView) -> bool {
        self.identities.get(&range.descriptor.range_id) == Some(&identity(range))
            && !range.is_in_motion()
            && !range.needs_snapshot
    }

    pub(super) fn into_model(self, inputs: Inputs<'_>, horizon: Duration) -> Model<'_> {
        let Inputs { view, cluster, policy, .. } = inputs;
        let measured: Vec<_> = cluster.nodes.iter().map(|node| self.measured(node)).collect();
        let counted: Vec<_> = cluster.nodes.iter().map(|node| counted(node, policy)).collect();
        let peak = |nodes: &[ModelNode]| {
            nodes.iter().filter(|node| node.is_warm).map(|node| node.used).fold(0.0, f64::max)
        };
        let by_requests = peak(&measured) < peak(&counted).min(SATURATED);
        let nodes = if by_requests { counted } else { measured };
        let mut model =
            Model { inputs, by_requests, horizon, nodes, sources: Vec::new(), spanning: 0.0 };
        for range in &view.ranges {
            self.add_range(&mut model, range);
        }
        model.sources.sort_by(|a, b| b.work.leader.total_cmp(&a.work.leader));
        model.sources.truncate(SOURCES_MAX);
        model.sources.sort_by_key(|source| &source.range.descriptor.span.start);
        model
    }

    fn measured(&self, node: &Node<'_>) -> ModelNode {
        let sums = self.nodes.get(&node.view.node_id).filter(|_| node.is_up());
        let Some(sums) = sums else { return ModelNode::default() };
        let (used, is_contended) = (sums.used / sums.samples, 2.0 * sums.contended > sums.samples);
        let reserve = if node.view.is_beside_placement { ORACLE_RESERVE } else { 0.0 };
        let crowded = node.view.load.and_then(|load| self.crowded.get(&load.machine_id?));
        ModelNode {
            used,
            capacity: sums.capacity / sums.samples * (1.0 - reserve),
            is_crowded: crowded.is_some_and(|samples| 2.0 * samples > self.samples),
            is_warm: !is_contended && used >= WARM,
            is_saturated: !is_contended && used >= SATURATED,
            ..ModelNode::default()
        }
    }

    fn add_range<'a>(&self, model: &mut Model<'a>, range: &'a RangeView) {
        let (cluster, descriptor) = (model.inputs.cluster, &range.descriptor);
        let voters = descriptor.with_role(ReplicaRole::Voter);
        let mut nodes: Vec<_> = voters.filter_map(|voter| cluster.index(voter.node_id)).collect();
        nodes.iter().for_each(|node| model.nodes[*node].replicas += 1);
        let leads = |node: &usize| Some(cluster.nodes[*node].view.node_id) == range.leader;
        let Some(leader) = nodes.iter().position(leads) else { return };
        let Some(sums) = self.ranges.get(&descriptor.range_id) else { return };
        nodes.swap(0, leader);
        let requests = Work { leader: sums.requests, follower: 0.0 };
        let work = if model.by_requests { requests } else { sums.work }.times(1.0 / self.samples);
        work.on(&nodes).for_each(|(node, work)| model.nodes[node].work += work);
        model.nodes[nodes[0]].led_work += work.leader;
        let spanning = sums.spanning / self.samples;
        model.spanning += spanning;
        let may_change = self.is_unchanged(range)
            && nodes.len() == descriptor.replicas.len()
            && range.size_bytes.is_some()
            && !range.keeps_leader()
            && !model.inputs.packed.contains(&descriptor.range_id);
        if may_change && model.nodes[nodes[0]].share(work.leader) >= SOURCE_USE_MIN {
            let mut split_keys = steady_keys(&sums.split_keys);
            split_keys
                .retain(|it| it.key > descriptor.span.start && descriptor.span.contains(&it.key));
            model.sources.push(Source { range, nodes, work, spanning, split_keys });
        }
    }
}

const fn identity(range: &RangeView) -> (Option<NodeId>, u64) {
    (range.leader, range.descriptor.epoch.version)
}

fn counted(node: &Node<'_>, policy: &Policy) -> ModelNode {
    let used = use_by_requests(node.requests, policy);
    let capacity = policy.split_requests_per_second as f64;
    ModelNode { used, capacity, is_warm: used >= WARM, ..ModelNode::default() }
}

/// For each step of load, the median of the keys that the samples name. None if the load moves through the keys.
fn steady_keys(samples: &[Vec<SplitKey>]) -> Vec<SplitKey> {
    fn nearest(keys: &[SplitKey], left_permille: u32) -> &SplitKey {
        let key = keys.iter().min_by_key(|key| key.left_permille.abs_diff(left_permille));
        key.expect("empty samples are not kept")
    }
    let [first, .., last] = samples else { return Vec::new() };
    let middle = nearest(first, 500);
    let at_least = last.iter().rfind(|it| it.key <= middle.key).map_or(0, |it| it.left_permille);
    let at_most = last.iter().find(|it| it.key >= middle.key).map_or(1_000, |it| it.left_permille);
    let before = middle.left_permille;
    if at_least.saturating_sub(before).max(before.saturating_sub(at_most)) > DRIFT_PERMILLE_MAX {
        return Vec::new();
    }
    let median = |step: &SplitKey| {
        let mut keys: Vec<_> = samples.iter().map(|it| nearest(it, step.left_permille)).collect();
        keys.sort_by_key(|it| &it.key);
        // The workload may have changed within the window, and cutting transactions is the costly mistake.
        let median = keys[keys.len() / 2];
        SplitKey { cut_permille: median.cut_permille.max(step.cut_permille), ..median.clone() }
    };
    let mut keys: Vec<_> = last.iter().map(median).collect();
    keys.sort_by(|a, b| a.key.cmp(&b.key));
    keys.dedup_by(|next, kept| next.key == kept.key || next.left_permille <= kept.left_permille);
    keys
}
