//! A cached route: a range and its leader.

use rangedb_proto::convert::Malformed;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{NodeId, RangeDescriptor, ReplicaId, ReplicaRole};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// A range, and the node that leads it as far as is known. The descriptor is immutable: a newer one replaces the
/// whole route. The leader is only a hint; a wrong one costs a redirect.
#[derive(Debug)]
pub struct Route {
    pub descriptor: RangeDescriptor,
    /// Node id of the leader; 0 if unknown.
    leader: AtomicU64,
    /// The replica to try next while the leader is unknown.
    next_candidate: AtomicUsize,
    /// Counts the reads that any replica may answer.
    replica_reads: AtomicUsize,
    /// The reference bit of the CLOCK algorithm: set when the route is used, and cleared when an eviction passes over
    /// it.
    used: AtomicBool,
}

impl Route {
    pub fn new(descriptor: RangeDescriptor, leader: Option<NodeId>) -> Self {
        Self {
            descriptor,
            leader: AtomicU64::new(leader.map_or(0, NodeId::get)),
            next_candidate: AtomicUsize::new(0),
            replica_reads: AtomicUsize::new(0),
            used: AtomicBool::new(true),
        }
    }

    /// Converts routes from placement, without the invalid ones.
    pub fn all_of(routes: &[wire::Route]) -> Vec<Self> {
        let warn = |error: &Malformed| tracing::warn!(%error, "placement sent an invalid route");
        routes.iter().filter_map(|route| Self::from_wire(route).inspect_err(warn).ok()).collect()
    }

    fn from_wire(route: &wire::Route) -> Result<Self, Malformed> {
        let malformed = Malformed("route without a range");
        let descriptor = RangeDescriptor::try_from(route.range.as_ref().ok_or(malformed)?)?;
        let leader =
            descriptor.replica(ReplicaId(route.leader_replica_id)).map(|replica| replica.node_id);
        Ok(Self::new(descriptor, leader))
    }

    /// The leader, if one is known.
    pub fn leader(&self) -> Option<NodeId> {
        Some(NodeId(self.leader.load(Ordering::Relaxed))).filter(|node| node.get() != 0)
    }

    /// The node to send a request to: the leader, or each voter in turn while the leader is unknown. `None` if there
    /// is no replica.
    pub fn target(&self) -> Option<NodeId> {
        self.leader().or_else(|| {
            let voters = self.descriptor.replicas.iter().filter(|replica| {
                matches!(replica.role, ReplicaRole::Voter | ReplicaRole::IncomingVoter)
            });
            let count = voters.clone().count();
            let turn = self.next_candidate.load(Ordering::Relaxed).checked_rem(count)?;
            voters.clone().nth(turn).map(|replica| replica.node_id)
        })
    }

    /// A number that rises with each call, by which equally near replicas take turns.
    pub fn next_replica_read(&self) -> usize {
        self.replica_reads.fetch_add(1, Ordering::Relaxed)
    }

    pub fn set_leader(&self, node: NodeId) {
        self.leader.store(node.get(), Ordering::Relaxed);
    }

    /// `node` does not lead, or cannot be reached: another voter is tried next.
    pub fn leader_failed(&self, node: NodeId) {
        let known = self.leader.load(Ordering::Relaxed);
        if known != 0 && known != node.get() {
            return; // Another leader was found meanwhile.
        }
        self.leader.store(0, Ordering::Relaxed);
        self.next_candidate.fetch_add(1, Ordering::Relaxed);
        if self.target() == Some(node) {
            self.next_candidate.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub fn mark_used(&self) {
        // Loading first keeps the cache line shared between processors while nothing is evicted.
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
    }

    /// Clears the reference bit, and returns whether the route was used since the last call.
    pub fn take_used(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }
}
