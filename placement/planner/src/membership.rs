//! Classifies the replicas of a range: which stay, and which are removed. Derived from the descriptor alone.
//!
//! A move adds a learner, waits until it has caught up, changes the voters in a joint configuration, and removes
//! the old replica. A move outlasts a leader of placement, so a plan distinguishes a new learner from a demoted
//! voter by the replica ids: ids only grow, so a new learner has a higher id than every voter, and a demoted voter
//! has a lower id than the voter that replaced it.

use crate::RangeView;
use crate::cluster::{Cluster, LocalityOverlap, Node};
use rangedb_types::{NodeId, Replica, ReplicaId, ReplicaRole};
use std::cmp::Reverse;

/// The replicas of a range, by what the plan does with them.
pub(crate) struct Membership {
    pub(crate) voters: Vec<Replica>,
    /// Learners on nodes that are not lost, whose copy has not failed.
    pub(crate) kept_learners: Vec<Replica>,
    /// Learners to remove.
    pub(crate) surplus_learners: Vec<Replica>,
}

impl Membership {
    pub(crate) fn of(range: &RangeView, cluster: &Cluster<'_>, wanted: usize) -> Self {
        let replicas = &range.descriptor.replicas;
        let (mut voters, mut learners) = (Vec::with_capacity(replicas.len()), Vec::new());
        for replica in replicas {
            match replica.role {
                ReplicaRole::Voter | ReplicaRole::IncomingVoter => voters.push(*replica),
                ReplicaRole::Learner | ReplicaRole::DemotingVoter => learners.push(*replica),
            }
        }
        let enough =
            voters.len() >= wanted && !voters.iter().any(|voter| cluster.is_lost(voter.node_id));
        let newest = voters.iter().map(|voter| voter.replica_id).max().unwrap_or_default();
        let (surplus_learners, kept_learners) = learners.into_iter().partition(|learner| {
            cluster.is_lost(learner.node_id)
                || range.failed_learners.contains_key(&learner.replica_id)
                || (enough && learner.replica_id < newest)
        });
        Self { voters, kept_learners, surplus_learners }
    }

    /// Voters and kept learners.
    pub(crate) fn kept(&self) -> Vec<Replica> {
        self.voters.iter().chain(&self.kept_learners).copied().collect()
    }
}

/// Ranks replicas for removal; the greatest is removed first. The order of the fields is the order of importance.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RemovalScore {
    reasons: RemovalReasons,
    /// False for the newest replica of a range that is balanced by bytes, and for that of any range after a change of
    /// leader, which may have been a step of its move.
    is_counted: bool,
    /// For a range that is balanced by bytes this is coarse, and ends in a fixed order of the nodes, so that the pieces
    /// of one range leave the same node.
    fullness: (u64, u64),
    older: Reverse<ReplicaId>,
}

/// What comes before an even distribution.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RemovalReasons {
    lost: bool,
    /// A voter that the leader does not reach: it is removed before a live one.
    unreachable: bool,
    draining: bool,
    /// Not on one of the nodes that the range moves to, for a merge, for load or for even bytes.
    outside_destination: bool,
    overlap: LocalityOverlap,
    /// Not in the tier of the range.
    misplaced: bool,
    disk_low: bool,
    /// False for the only replica in the preferred region.
    is_dispensable: bool,
}

/// Selects the `count` replicas to remove. The newest replica gets a bonus, with or without a vote, so that a copy
/// in progress is not abandoned when counts change meanwhile, and a single voter and its replacement do not replace
/// each other in turn.
pub(crate) fn select_removals(
    cluster: &Cluster<'_>,
    range: &RangeView,
    mut members: Vec<Replica>,
    count: usize,
    destination: Option<&[NodeId]>,
) -> Vec<Replica> {
    let mut removals = Vec::with_capacity(count);
    while removals.len() < count {
        let worst = (0..members.len())
            .max_by_key(|index| removal_score(cluster, range, &members, *index, destination));
        let Some(worst) = worst else { break };
        removals.push(members.swap_remove(worst));
    }
    removals
}

/// The replica that a new one on this node would replace. That may be the new one itself.
pub(crate) fn displaced_by(
    cluster: &Cluster<'_>,
    range: &RangeView,
    node_id: NodeId,
) -> Option<Replica> {
    let mut members = range.descriptor.replicas.clone();
    members.push(Replica { replica_id: ReplicaId(u64::MAX), node_id, role: ReplicaRole::Learner });
    select_removals(cluster, range, members, 1, None).pop()
}

/// True if a range on these nodes may exchange `from` for `to`: no rule would rather give up another replica.
pub(crate) fn may_exchange(
    cluster: &Cluster<'_>,
    range: &RangeView,
    nodes: &[NodeId],
    (from, to): (NodeId, NodeId),
) -> bool {
    let member = |(node_id, id): (&NodeId, u64)| Replica {
        replica_id: ReplicaId(id),
        node_id: *node_id,
        role: ReplicaRole::Learner,
    };
    let members: Vec<_> = nodes.iter().chain([&to]).zip(0..).map(member).collect();
    let reasons = |index| removal_score(cluster, range, &members, index, None).reasons;
    nodes.iter().position(|it| *it == from).map(reasons) == (0..members.len()).map(reasons).max()
}

fn removal_score(
    cluster: &Cluster<'_>,
    range: &RangeView,
    members: &[Replica],
    index: usize,
    destination: Option<&[NodeId]>,
) -> RemovalScore {
    let member = &members[index];
    let node = cluster.get(member.node_id);
    let is_newest = members.iter().all(|other| other.replica_id <= member.replica_id);
    let is_preferred = |replica: &&Replica| cluster.is_preferred(replica.node_id);
    let reasons = RemovalReasons {
        lost: cluster.is_lost(member.node_id),
        unreachable: member.role == ReplicaRole::Voter && range.down.contains(&member.replica_id),
        draining: node.is_some_and(|node| node.view.draining),
        outside_destination: destination.is_some_and(|nodes| !nodes.contains(&member.node_id)),
        overlap: locality_overlap(cluster, members, member.node_id, Some(index)),
        misplaced: node.is_some_and(|node| cluster.is_misplaced(range, node)),
        disk_low: !is_newest && node.is_some_and(Node::is_low_on_space),
        is_dispensable: !is_preferred(&member) || members.iter().filter(is_preferred).count() > 1,
    };
    let by_bytes = cluster.policy.weight(range).is_some();
    let fullness = |node: &Node<'_>| match by_bytes {
        true => (node.bytes / cluster.policy.run_bytes(), node.tie_breaker),
        false => (node.replicas.saturating_sub(usize::from(is_newest)) as u64, 0),
    };
    RemovalScore {
        reasons,
        is_counted: !(is_newest && (by_bytes || range.leader_cooldown)),
        fullness: node.map(fullness).unwrap_or_default(),
        older: Reverse(member.replica_id),
    }
}

/// How many of the replicas, other than `except`, share a region, zone or rack with this node.
pub(crate) fn locality_overlap(
    cluster: &Cluster<'_>,
    members: &[Replica],
    node_id: NodeId,
    except: Option<usize>,
) -> LocalityOverlap {
    let Some(node) = cluster.get(node_id).filter(|_| cluster.has_localities) else {
        return LocalityOverlap::default();
    };
    let others = members
        .iter()
        .enumerate()
        .filter(|(index, _)| Some(*index) != except)
        .filter_map(|(_, member)| cluster.get(member.node_id))
        .filter(|other| !other.is_lost());
    node.locality.overlap_with(others.map(|other| other.locality))
}
