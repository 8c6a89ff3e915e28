//! The averaged load of nodes and ranges, from which the use of nodes under another layout is predicted.
//!
//! Nodes are named by their index in the cluster. In a list of a range's nodes, the first one leads.

use crate::cluster::Cluster;
use crate::goal::Goal;
use crate::{ClusterView, Policy, RangeView, SplitKey};
use rangedb_types::{MonotonicTime, RangeId, Span};
use std::collections::BTreeSet;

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
    /// The work at its limit; 0 if unknown.
    pub(super) capacity: f64,
    /// The work of its replicas, and other work of which it has far more than most nodes.
    pub(super) work: f64,
    pub(super) led_work: f64,
    /// The work of the leaders of all ranges of which it has a replica.
    pub(super) nearby_work: f64,
    pub(super) replicas: usize,
}

impl ModelNode {
    pub(super) fn is_measured(&self) -> bool {
        self.capacity > 0.0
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

/// A range of a layout.
pub(super) struct Part<'a> {
    /// The present range with the middle of its load.
    pub(super) source: &'a Source<'a>,
    pub(super) span: Span,
    pub(super) nodes: Vec<usize>,
    pub(super) work: Work,
}

impl<'a> Part<'a> {
    pub(super) fn unchanged(source: &'a Source<'a>) -> Self {
        let span = source.range.descriptor.span.clone();
        Self { source, span, nodes: source.nodes.clone(), work: source.work }
    }

    pub(super) fn is_changed(&self) -> bool {
        self.span != self.source.range.descriptor.span
            || self.nodes[0] != self.source.nodes[0]
            || self.nodes.iter().any(|node| !self.source.nodes.contains(node))
    }
}

pub(super) struct Model<'a> {
    pub(super) inputs: Inputs<'a>,
    /// Work is counted in requests at leaders, and not in time.
    pub(super) by_requests: bool,
    /// Gateways in the processes of the nodes do much of the work.
    pub(super) has_busy_gateways: bool,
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

    pub(super) fn may_lead(&self, source: &Source<'_>, node: usize) -> bool {
        let (nodes, range) = (&self.inputs.cluster.nodes, source.range);
        let replica = range.descriptor.replica_on(nodes[node].view.node_id);
        self.nodes[node].is_measured()
            && nodes[node].may_lead()
            && nodes[node].group() == nodes[source.nodes[0]].group()
            && replica.is_none_or(|replica| !range.down.contains(&replica.replica_id))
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
