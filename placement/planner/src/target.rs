//! Selects the node for a new replica, and the next leader.

use crate::RangeView;
use crate::cluster::{Cluster, LocalityOverlap, Node};
use crate::membership::locality_overlap;
use rangedb_types::{NodeId, Replica, ReplicaRole, Tier};

/// Ranks nodes for a new replica; the smallest wins. Locality comes before the tier and even counts: the loss of a
/// zone must not cost a majority.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Score {
    overlap: LocalityOverlap,
    misplaced: bool,
    /// The range would have no replica in the preferred region.
    lacks_preferred: bool,
    replicas_on_node: usize,
    tie_breaker: u64,
    node_id: NodeId,
}

/// The best node for a new replica among those that `allowed` accepts, as far apart from `stay` as possible. It
/// is in the tier of the best node of all: a copy to the other tier would have to be repeated.
pub(crate) fn best_node(
    cluster: &Cluster<'_>,
    range: &RangeView,
    stay: &[Replica],
    allowed: impl Fn(&Node<'_>) -> bool,
) -> Option<NodeId> {
    let has_preferred =
        stay.iter().any(|it| cluster.is_preferred(it.node_id) && !cluster.is_lost(it.node_id));
    let score = |node: &&Node<'_>| Score {
        overlap: locality_overlap(cluster, stay, node.view.node_id, None),
        misplaced: cluster.is_misplaced(range, node),
        lacks_preferred: !has_preferred && !node.view.preferred,
        replicas_on_node: node.replicas,
        tie_breaker: node.tie_breaker,
        node_id: node.view.node_id,
    };
    let tier = if cluster.has_cold_nodes {
        repair_candidates(cluster, range).min_by_key(score)?.view.tier
    } else {
        Tier::Hot
    };
    repair_candidates(cluster, range)
        .filter(|node| node.view.tier == tier && allowed(node))
        .min_by_key(score)
        .map(|node| node.view.node_id)
}

/// Nodes that can receive a replica of this range, and where no copy of it failed lately.
pub(crate) fn candidates<'a, 'b>(
    cluster: &'b Cluster<'a>,
    range: &RangeView,
) -> impl Iterator<Item = &'b Node<'a>> {
    free_nodes(cluster, range).filter(|node| !range.avoided_nodes.contains_key(&node.view.node_id))
}

/// Nodes for a replica that the range is missing. If there are no other candidates, a node where a copy failed
/// lately may be retried.
pub(crate) fn repair_candidates<'a, 'b>(
    cluster: &'b Cluster<'a>,
    range: &RangeView,
) -> impl Iterator<Item = &'b Node<'a>> {
    let retries = !range.retriable_nodes.is_empty() && candidates(cluster, range).next().is_none();
    free_nodes(cluster, range).filter(move |node| {
        let node_id = node.view.node_id;
        !range.avoided_nodes.contains_key(&node_id)
            || (retries && range.retriable_nodes.contains(&node_id))
    })
}

fn free_nodes<'a, 'b>(
    cluster: &'b Cluster<'a>,
    range: &RangeView,
) -> impl Iterator<Item = &'b Node<'a>> {
    cluster.nodes.iter().filter(|node| {
        node.can_receive_replicas() && range.descriptor.replica_on(node.view.node_id).is_none()
    })
}

/// The best voter to lead instead of the present leader, other than those in `excluded`.
pub(crate) fn best_leader(
    cluster: &Cluster<'_>,
    range: &RangeView,
    excluded: &[Replica],
) -> Option<Replica> {
    best_successor(cluster, range, excluded).filter(|voter| cluster.could_lead(range, voter))
}

/// As [`best_leader`], for a leader that must go. If there is no other voter, it is one that some gateways cannot call.
pub(crate) fn best_successor(
    cluster: &Cluster<'_>,
    range: &RangeView,
    excluded: &[Replica],
) -> Option<Replica> {
    range
        .descriptor
        .with_role(ReplicaRole::Voter)
        .filter(|voter| Some(voter.node_id) != range.leader && !excluded.contains(voter))
        .filter(|voter| cluster.is_healthy(range, voter))
        .filter(|voter| cluster.get(voter.node_id).is_some_and(Node::is_fit_to_lead))
        .min_by_key(|voter| {
            let node = cluster.get(voter.node_id).expect("only a known node could lead");
            let place = (
                node.is_unreached,
                cluster.is_too_cold(range, node),
                !node.view.preferred,
                cluster.is_misplaced(range, node),
            );
            (place, node.leaders, node.requests, node.tie_breaker, voter.node_id)
        })
        .copied()
}
