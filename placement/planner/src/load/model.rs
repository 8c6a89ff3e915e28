//! The averaged load of nodes and ranges, from which the use of nodes under another layout is predicted.
//!
//! Nodes are named by their index in the cluster. In a list of a range's nodes, the first one leads.

use crate::cluster::Cluster;
use crate::goal::Goal;
use crate::{ClusterView, Policy, RangeView, SplitKey};
use rangedb_types::{MonotonicTime, RangeId, Span};
use std::collections::BTreeSet;
use std::time::Duration;

/// A node receives about so many bytes of copies a second.
const COPY_BYTES_PER_SECOND: f64 = 1e8;

/// The inputs of one plan.
#[derive(Clone, Copy)]
pub(crate) struct Inputs<'a> {
    pub(crate) view: &'a ClusterView,
    pub(crate) cluster: &'a Cluster<'a>,
    pub(crate) policy: &'a Policy,
    /// Ranges that stay beside placement's leader.
    pub(crate) packed: &'a BTreeSet<RangeId>,
    pub(crate) now: MonotonicTime,
}

/// The work of a range at its leader, and at each follower.
#[derive(Clone, Copy, Default)]
pub(super) struct Work {
    pub(super) leader: f64,
    pub(super) follower: f64,
}

impl Work {
    pub(super) fn times(self, factor: f64) -> Self {
        Self { leader: self.leader * factor, follower: self.follower * factor }
    }

    /// Each node with its work.
    pub(super) fn on(self, nodes: &[usize]) -> impl Iterator<Item = (usize, f64)> {
        let work = std::iter::once(self.leader).chain(std::iter::repeat(self.follower));
        nodes.iter().copied().zip(work)
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct ModelNode {
    /// The measured share of its limit.
    pub(super) used: f64,
    pub(super) is_warm: bool,
    pub(super) is_saturated: bool,
    /// Its machine has no processor time left, so it takes no work from other nodes.
    pub(super) is_crowded: bool,
    /// The work at its limit; 0 if unknown.
    pub(super) capacity: f64,
    /// The work of its replicas.
    pub(super) work: f64,
    pub(super) led_work: f64,
    pub(super) replicas: usize,
    /// Of the copies that a layout sends to it.
    pub(super) received_bytes: u64,
}

impl ModelNode {
    pub(super) fn is_measured(&self) -> bool {
        self.capacity > 0.0
    }

    pub(super) fn may_take_work(&self) -> bool {
        self.is_measured() && !self.is_crowded
    }

    /// The share of the node that this work takes.
    pub(super) fn share(&self, work: f64) -> f64 {
        if self.is_measured() { work / self.capacity } else { 0.0 }
    }
}

/// A present range that a layout may change.
pub(super) struct Source<'a> {
    pub(super) range: &'a RangeView,
    pub(super) nodes: Vec<usize>,
    pub(super) work: Work,
    /// The leader's work for transactions that also write to other ranges.
    pub(super) spanning: f64,
    pub(super) split_keys: Vec<SplitKey>,
}

impl Source<'_> {
    pub(super) fn bytes(&self) -> f64 {
        self.range.size_bytes.unwrap_or(0) as f64
    }
}

/// A range of a layout.
pub(super) struct Part<'a> {
    /// The present range on whose nodes it starts: if they may hold it, the one with the middle of its load.
    pub(super) source: &'a Source<'a>,
    pub(super) span: Span,
    pub(super) nodes: Vec<usize>,
    pub(super) work: Work,
    /// The present ranges with its keys, and its bytes in each.
    pub(super) contents: Vec<(&'a Source<'a>, f64)>,
}

impl<'a> Part<'a> {
    pub(super) fn unchanged(source: &'a Source<'a>) -> Self {
        let span = source.range.descriptor.span.clone();
        let contents = vec![(source, source.bytes())];
        Self { source, span, nodes: source.nodes.clone(), work: source.work, contents }
    }

    /// The bytes of the part that a node does not hold now.
    pub(super) fn bytes_missing_on(&self, node: usize) -> u64 {
        missing_bytes(&self.contents, node)
    }

    pub(super) fn is_changed(&self) -> bool {
        self.span != self.source.range.descriptor.span
            || self.nodes[0] != self.source.nodes[0]
            || self.nodes.iter().any(|node| !self.source.nodes.contains(node))
    }
}

fn missing_bytes(contents: &[(&Source<'_>, f64)], node: usize) -> u64 {
    let missing = contents.iter().filter(|(source, _)| !source.nodes.contains(&node));
    missing.map(|(_, bytes)| bytes).sum::<f64>() as u64
}

pub(super) struct Model<'a> {
    pub(super) inputs: Inputs<'a>,
    /// Work is counted in requests at leaders, and not in time.
    pub(super) by_requests: bool,
    /// How long the load is expected to last.
    pub(super) horizon: Duration,
    pub(super) nodes: Vec<ModelNode>,
    /// In key order.
    pub(super) sources: Vec<Source<'a>>,
    /// The work of all leaders for transactions that write to several ranges.
    pub(super) spanning: f64,
}

impl Model<'_> {
    pub(super) fn goal(&self, part: Part<'_>) -> Goal {
        let nodes = part.nodes.iter().map(|node| self.inputs.cluster.nodes[*node].view.node_id);
        Goal { nodes: nodes.collect(), span: part.span }
    }

    /// The share of the load's time that passes while one node receives these bytes. A gain must exceed it.
    pub(super) fn copy_cost(&self, bytes: u64) -> f64 {
        bytes as f64 / COPY_BYTES_PER_SECOND / self.horizon.as_secs_f64()
    }

    pub(super) fn may_lead(&self, source: &Source<'_>, node: usize) -> bool {
        let (nodes, range) = (&self.inputs.cluster.nodes, source.range);
        let replica = range.descriptor.replica_on(nodes[node].view.node_id);
        self.nodes[node].may_take_work()
            && nodes[node].may_lead()
            && nodes[node].group() == nodes[source.nodes[0]].group()
            && replica.is_none_or(|replica| !range.down.contains(&replica.replica_id))
    }

    /// True if the node may get a copy of the range for load.
    pub(super) fn may_receive(&self, source: &Source<'_>, node: usize) -> bool {
        let (cluster, range) = (self.inputs.cluster, source.range);
        let node = &cluster.nodes[node];
        node.can_receive_replicas()
            && node.has_room_for_load()
            && !cluster.is_misplaced(range, node)
            && !range.avoided_nodes.contains_key(&node.view.node_id)
    }

    /// True if the node's disk can take so many bytes of copies. What the node gives away does not count: that is freed late.
    pub(super) fn has_room(&self, node: usize, bytes: u64) -> bool {
        bytes <= self.inputs.cluster.nodes[node].room_for_load_bytes()
    }

    /// True if each of the nodes has all these contents of a part, or may receive what it lacks.
    pub(super) fn may_hold(&self, contents: &[(&Source<'_>, f64)], nodes: &[usize]) -> bool {
        nodes.iter().all(|node| {
            let mut sources = contents.iter().map(|(source, _)| *source);
            sources.all(|source| source.nodes.contains(node) || self.may_receive(source, *node))
                && self.has_room(*node, missing_bytes(contents, *node))
        })
    }

    /// False if a more urgent rule has to change the range's replicas: then only its leadership moves for load.
    pub(super) fn is_sound(&self, source: &Source<'_>) -> bool {
        let Inputs { cluster, policy, .. } = self.inputs;
        let mut nodes = source.nodes.iter().map(|node| &cluster.nodes[*node]);
        source.nodes.len() == policy.replication_factor
            && source.range.down.is_empty()
            && nodes.all(|node| node.is_up() && !node.view.draining)
    }
}
