//! Replicas of this node that another node reports as removed or merged away, or that have long had no leader.
//!
//! Invariant: a replica
//! that holds data is removed only by its own log, or after placement's map shows that it is no longer a member; a
//! message from another node is never sufficient.

use parking_lot::Mutex;
use rangedb_types::{NodeId, RangeDescriptor, RangeId, ReplicaId};
use std::collections::BTreeSet;
use tokio::sync::Notify;

/// The replicas about which placement should be asked whether they are still members of their ranges.
#[derive(Default)]
pub struct RemovalCandidates {
    listed: Mutex<BTreeSet<RangeId>>,
    /// Replicas that have long had no leader. If all the peers that such a replica knows have moved too, no node can
    /// report its removal.
    leaderless: Mutex<BTreeSet<RangeId>>,
    added: Notify,
    remainders: Notify,
}

impl RemovalCandidates {
    pub(crate) fn add(&self, range_id: RangeId) {
        if self.listed.lock().insert(range_id) {
            self.added.notify_one();
        }
    }

    pub(crate) fn add_leaderless(&self, range_id: RangeId) {
        if self.leaderless.lock().insert(range_id) {
            self.added.notify_one();
        }
    }

    /// Takes all replicas without a leader that were added since the last call.
    pub fn take_leaderless(&self) -> BTreeSet<RangeId> {
        std::mem::take(&mut self.leaderless.lock())
    }

    /// Takes all reported candidates added since the last call.
    pub fn take(&self) -> BTreeSet<RangeId> {
        std::mem::take(&mut self.listed.lock())
    }

    /// Resolves when a candidate may have been added. Only one task may wait at a time.
    pub async fn added(&self) {
        self.added.notified().await;
    }

    /// Call after a step that may have left a remainder.
    pub(crate) fn notify_remainders(&self) {
        self.remainders.notify_one();
    }

    /// Resolves when a remainder may have been added. Only one task may wait at a time.
    pub async fn remainder_added(&self) {
        self.remainders.notified().await;
    }
}

/// True if `newer`, from placement's map or from a leader, shows that a replica of `own` is no longer a member.
///
/// A range keeps its first key for its whole life: if another range with a larger version contains that key, `own` was
/// merged away.
pub fn proves_removal(
    own: &RangeDescriptor,
    replica_id: ReplicaId,
    newer: &RangeDescriptor,
) -> bool {
    if newer.range_id == own.range_id {
        newer.epoch.conf_version > own.epoch.conf_version && newer.replica(replica_id).is_none()
    } else {
        newer.epoch.version > own.epoch.version && newer.span.contains(&own.span.start)
    }
}

/// True if `newer`, a range with keys of a remainder, shows that these keys will not return to its node.
pub fn proves_unneeded(
    remainder: &RangeDescriptor,
    node_id: NodeId,
    newer: &RangeDescriptor,
) -> bool {
    let age = |range: &RangeDescriptor| (range.epoch.version, range.epoch.conf_version);
    age(newer) > age(remainder) && newer.replica_on(node_id).is_none()
}

/// True if `newer` has absorbed `own` and has a replica on the same node, which may still have to apply that merge.
///
/// The replica of `own` must then not be removed merely because it has no leader: it may not have applied its freeze
/// yet, and may be the last copy of its keys.
pub fn may_await_merge(
    own: &RangeDescriptor,
    replica_id: ReplicaId,
    newer: &RangeDescriptor,
) -> bool {
    newer.range_id != own.range_id
        && own.replica(replica_id).is_some_and(|it| newer.replica_on(it.node_id).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::{Epoch, Replica, ReplicaRole, Span};

    fn range(id: u64, start: &str, epoch: (u64, u64), replicas: &[u64]) -> RangeDescriptor {
        let member = |id: &u64| Replica {
            replica_id: ReplicaId(*id),
            node_id: NodeId(*id),
            role: ReplicaRole::Voter,
        };
        RangeDescriptor {
            range_id: RangeId(id),
            span: Span { start: start.into(), end: Vec::new() },
            epoch: Epoch { version: epoch.0, conf_version: epoch.1 },
            replicas: replicas.iter().map(member).collect(),
        }
    }

    #[test]
    fn a_replica_awaits_its_merge_only_on_a_node_of_the_merged_range() {
        let own = range(1, "c", (3, 5), &[1, 2]);
        let awaits = |newer| may_await_merge(&own, ReplicaId(2), &newer);
        assert!(awaits(range(7, "a", (4, 1), &[1, 2])));
        assert!(!awaits(range(7, "a", (4, 3), &[1, 3])), "the merged range has moved");
        assert!(!awaits(range(1, "c", (3, 6), &[1, 2])), "it was not merged");
    }

    #[test]
    fn a_remainder_is_unneeded_only_if_a_newer_range_lacks_its_node() {
        let remainder = range(1, "c", (3, 5), &[]);
        let unneeded = |newer| proves_unneeded(&remainder, NodeId(2), &newer);
        assert!(unneeded(range(7, "c", (4, 1), &[1])) && unneeded(range(1, "c", (3, 6), &[1])));
        assert!(!unneeded(range(7, "c", (4, 6), &[1, 2])), "its snapshot will come");
        assert!(!unneeded(range(1, "a", (3, 4), &[1])), "the map is older than the remainder");
    }

    #[test]
    fn only_a_newer_range_proves_a_removal() {
        let own = range(1, "c", (3, 5), &[1, 2]);
        let removed = |newer| proves_removal(&own, ReplicaId(2), &newer);
        assert!(removed(range(1, "c", (3, 6), &[1])));
        assert!(!removed(range(1, "c", (3, 6), &[1, 2])), "it is a member");
        assert!(!removed(range(1, "c", (4, 5), &[1])), "the members are not newer");
        assert!(removed(range(7, "a", (4, 1), &[2])), "merged into its left neighbour");
        assert!(!removed(range(7, "a", (3, 9), &[])), "as old as the range itself");
        assert!(!removed(range(7, "d", (4, 9), &[])), "a range that was split off");
    }
}
