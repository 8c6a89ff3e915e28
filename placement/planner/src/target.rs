//! Selects the node for a new replica, and the next leader.

use crate::RangeView;
use crate::cluster::{Cluster, LocalityOverlap, Node};
use crate::membership::locality_overlap;
use crate::merge_pairs::missing_nodes;
use crate::plan_builder::PlanBuilder;
use crate::view::PIECES_MAX;
use rangedb_types::{NodeId, Replica, ReplicaRole};

/// Maximum number of ranges on other nodes that a range looks at on each side.
const NEIGHBOURS_MAX: usize = 16;

/// Ranks the nodes that suit a range equally well. A piece follows its neighbours, so that they can merge again.
pub(crate) struct Preference {
    /// The nodes of the nearest neighbours come first. `None` for a range that is balanced by count.
    followed: Option<Vec<NodeId>>,
    run_bytes: u64,
}

impl Preference {
    pub(crate) fn of(plan: &PlanBuilder<'_>, index: usize) -> Self {
        let followed = plan.policy.weight(plan.range(index)).map(|_| {
            let mut nodes = Vec::new();
            add_followed(plan, index, (0..index).rev(), &mut nodes);
            add_followed(plan, index, index + 1..plan.view.ranges.len(), &mut nodes);
            nodes
        });
        Self { followed, run_bytes: plan.policy.run_bytes() }
    }

    /// The smallest is best. A followed node wins until it is much fuller than another one, and a later one sooner.
    pub(crate) fn rank(&self, node: &Node<'_>) -> (u64, u64) {
        let bonus =
            self.position(node).map_or(0, |position| self.run_bytes / (1 + position as u64));
        let fullness = match self.followed {
            None => node.replicas as u64,
            Some(_) => node.bytes.saturating_add(self.run_bytes - bonus),
        };
        (fullness, node.tie_breaker)
    }

    /// True if the node can receive a copy now, or is worth waiting for.
    pub(crate) fn accepts(&self, plan: &PlanBuilder<'_>, node: &Node<'_>) -> bool {
        plan.budget.may_receive(node.view.node_id) || self.position(node).is_some()
    }

    fn position(&self, node: &Node<'_>) -> Option<usize> {
        let position = self.followed.as_ref()?.iter().position(|it| *it == node.view.node_id);
        position.filter(|_| node.has_room_for_load())
    }
}

/// Adds the further nodes of the ranges on one side that share the nodes on which this range stays. Pieces of one range
/// are at different steps of their moves, so the search ends only at a range that is more than one step away.
fn add_followed(
    plan: &PlanBuilder<'_>,
    index: usize,
    side: impl Iterator<Item = usize>,
    followed: &mut Vec<NodeId>,
) {
    let (cluster, range) = (&plan.cluster, plan.range(index));
    let stays = |node_id: &NodeId| {
        cluster.get(*node_id).is_some_and(|node| {
            !node.is_lost() && !node.view.draining && !cluster.is_misplaced(range, node)
        })
    };
    let staying: Vec<_> = range.nodes().filter(stays).collect();
    // Of replicas in one place, all but one may have to leave.
    let mut places: Vec<_> =
        staying.iter().filter_map(|it| cluster.get(*it)).map(|node| node.locality).collect();
    places.sort_unstable();
    places.dedup();
    let kept = if cluster.has_localities { places.len() } else { staying.len() };
    let differs = |other: &usize| {
        plan.adds_learner(*other) || missing_nodes(plan.range(*other), range).any(|it| stays(&it))
    };
    for other in side.take(PIECES_MAX as usize).filter(differs).take(NEIGHBOURS_MAX) {
        let nodes = plan.planned_nodes(other);
        let shared = staying.iter().filter(|node_id| nodes.contains(node_id)).count();
        if shared >= kept.min(plan.replication_factor() - 1) {
            for node_id in nodes.into_iter().filter(stays) {
                if !staying.contains(&node_id) && !followed.contains(&node_id) {
                    followed.push(node_id);
                }
            }
        }
        if missing_nodes(range, plan.range(other)).filter(stays).count() > 1 {
            return;
        }
    }
}

/// Ranks nodes for a new replica; the smallest wins. Locality comes before the tier and even counts: the loss of a
/// zone must not cost a majority.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Score {
    overlap: LocalityOverlap,
    misplaced: bool,
    /// The range would have no replica in the preferred region.
    lacks_preferred: bool,
    rank: (u64, u64),
    node_id: NodeId,
}

/// The best node for a new replica among those that its [`Preference`] accepts. It is in the tier of the best node of all,
/// and as far apart from `stay`: another copy would have to be repeated.
pub(crate) fn best_node(plan: &PlanBuilder<'_>, index: usize, stay: &[Replica]) -> Option<NodeId> {
    let (cluster, range) = (&plan.cluster, plan.range(index));
    let preference = Preference::of(plan, index);
    let has_preferred =
        stay.iter().any(|it| cluster.is_preferred(it.node_id) && !cluster.is_lost(it.node_id));
    let score = |node: &&Node<'_>| Score {
        overlap: locality_overlap(cluster, stay, node.view.node_id, None),
        misplaced: cluster.is_misplaced(range, node),
        lacks_preferred: !has_preferred && !node.view.preferred,
        rank: preference.rank(node),
        node_id: node.view.node_id,
    };
    let candidates = || repair_candidates(cluster, range);
    let accepted = || candidates().filter(|node| preference.accepts(plan, node));
    if !cluster.has_cold_nodes && !cluster.has_localities {
        return accepted().min_by_key(score).map(|node| node.view.node_id);
    }
    let best = candidates().min_by_key(score)?;
    let found = accepted().filter(|it| it.view.tier == best.view.tier).min_by_key(score)?;
    (score(&found).overlap == score(&best).overlap).then_some(found.view.node_id)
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
            // The pieces of a range all choose the same node, because they merge under one leader.
            let work =
                cluster.policy.weight(range).is_none().then_some((node.leaders, node.requests));
            (place, work, node.tie_breaker, voter.node_id)
        })
        .copied()
}
