//! Checks whether a change requested by an administrator is possible, before anything is started.

use crate::cluster::Cluster;
use crate::{ClusterView, Policy, RangeView};
use rangedb_types::{DiskSpace, DiskState, NodeId, RangeId, ReplicaRole, Tier};

/// Why a node cannot be drained.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DrainRefusal {
    #[error("node {0} is not known")]
    UnknownNode(NodeId),
    #[error(
        "without node {node_id} there would be {nodes_left} nodes for {wanted} replicas of each range; add {} more, or lower the replication factor", wanted - nodes_left
    )]
    NotEnoughNodes { node_id: NodeId, nodes_left: usize, wanted: usize },
    #[error(
        "node {node_id} holds {needed_bytes} bytes, and the other nodes have room for {room_bytes}; add {} bytes or more of disk", needed_bytes - room_bytes
    )]
    NotEnoughSpace { node_id: NodeId, needed_bytes: u64, room_bytes: u64 },
}

/// Why a replica cannot be moved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MoveRefusal {
    #[error("node {0} is not known")]
    UnknownNode(NodeId),
    #[error("range {range_id} has no replica on node {node_id}")]
    NoReplica { range_id: RangeId, node_id: NodeId },
    #[error("range {range_id} has a replica on node {node_id} already")]
    HasReplica { range_id: RangeId, node_id: NodeId },
    #[error("node {0} is down")]
    Down(NodeId),
    #[error("node {node_id} {reason}")]
    NodeUnavailable { node_id: NodeId, reason: String },
    #[error("node {0} is draining, or accepts no replicas")]
    NotAccepting(NodeId),
    #[error("the disk of node {0} is nearly full")]
    NearlyFull(NodeId),
    #[error("range {range_id} belongs on {tier} nodes, and would leave node {node_id} again")]
    OtherTier { range_id: RangeId, tier: Tier, node_id: NodeId },
    #[error("range {0} is changing; try again when it has settled")]
    Changing(RangeId),
}

/// Why leadership cannot be transferred.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferRefusal {
    #[error("node {0} is not known")]
    UnknownNode(NodeId),
    #[error("range {range_id} has no replica on node {node_id}")]
    NoReplica { range_id: RangeId, node_id: NodeId },
    #[error("node {0} is down")]
    Down(NodeId),
    #[error("node {0} is draining")]
    Draining(NodeId),
    #[error("the replica of range {range_id} on node {node_id} is a learner and cannot lead")]
    Learner { range_id: RangeId, node_id: NodeId },
    #[error("the replica of range {range_id} on node {node_id} has not caught up")]
    NotCaughtUp { range_id: RangeId, node_id: NodeId },
    #[error("range {0} is changing; try again when it has settled")]
    Changing(RangeId),
}

/// Checks that enough nodes and disk space remain without this node.
pub fn can_drain(view: &ClusterView, policy: &Policy, node_id: NodeId) -> Result<(), DrainRefusal> {
    let cluster = Cluster::of(view, 0);
    let node = cluster.get(node_id).ok_or(DrainRefusal::UnknownNode(node_id))?;
    let wanted = policy.replication_factor.max(1);
    let others = || {
        let others = cluster.nodes.iter().filter(|other| other.view.node_id != node_id);
        others.filter(|other| other.takes_part_in_balancing())
    };
    let nodes_left = others().count();
    if nodes_left < wanted {
        return Err(DrainRefusal::NotEnoughNodes { node_id, nodes_left, wanted });
    }
    if others().any(|other| other.view.capacity_bytes == 0) {
        return Ok(());
    }
    let room_bytes = others().fold(0_u64, |sum, other| {
        let space = DiskSpace {
            size_bytes: other.view.capacity_bytes,
            free_bytes: other.view.available_bytes,
        };
        let reserved = space.threshold_bytes(DiskState::Tight);
        sum.saturating_add(space.free_bytes.saturating_sub(reserved))
    });
    let on_node =
        view.ranges.iter().filter(|range| range.descriptor.replica_on(node.view.node_id).is_some());
    let needed_bytes =
        on_node.fold(0_u64, |sum, range| sum.saturating_add(range.size_bytes.unwrap_or(0)));
    if needed_bytes > room_bytes {
        return Err(DrainRefusal::NotEnoughSpace { node_id, needed_bytes, room_bytes });
    }
    Ok(())
}

/// Checks whether the range's replica on one node can be moved to another one.
pub fn can_move(
    range: &RangeView,
    from: NodeId,
    to: NodeId,
    view: &ClusterView,
) -> Result<(), MoveRefusal> {
    let cluster = Cluster::of(view, 0);
    let range_id = range.descriptor.range_id;
    let target = cluster.get(to).ok_or(MoveRefusal::UnknownNode(to))?;
    if range.descriptor.replica_on(from).is_none() {
        let refusal = MoveRefusal::NoReplica { range_id, node_id: from };
        return Err(if cluster.get(from).is_some() {
            refusal
        } else {
            MoveRefusal::UnknownNode(from)
        });
    }
    if range.descriptor.replica_on(to).is_some() {
        return Err(MoveRefusal::HasReplica { range_id, node_id: to });
    }
    if !target.is_up() {
        let reason = target.view.problem.clone();
        return Err(if reason.is_empty() {
            MoveRefusal::Down(to)
        } else {
            MoveRefusal::NodeUnavailable { node_id: to, reason }
        });
    }
    if target.view.draining || !target.view.accepts_replicas {
        return Err(MoveRefusal::NotAccepting(to));
    }
    if !target.can_receive_replicas() {
        return Err(MoveRefusal::NearlyFull(to));
    }
    let tier = cluster.tier_of(range);
    if target.view.tier != tier && cluster.is_in_tier(from, tier) {
        return Err(MoveRefusal::OtherTier { range_id, tier, node_id: to });
    }
    if range.descriptor.is_joint() || range.merging.is_some() {
        return Err(MoveRefusal::Changing(range_id));
    }
    Ok(())
}

/// Checks whether the range's replica on a node can become its leader.
pub fn can_transfer(
    range: &RangeView,
    to: NodeId,
    view: &ClusterView,
) -> Result<(), TransferRefusal> {
    let range_id = range.descriptor.range_id;
    let node = view.nodes.iter().find(|node| node.node_id == to);
    let node = node.ok_or(TransferRefusal::UnknownNode(to))?;
    let Some(replica) = range.descriptor.replica_on(to) else {
        return Err(TransferRefusal::NoReplica { range_id, node_id: to });
    };
    if node.liveness != crate::Liveness::Up {
        return Err(TransferRefusal::Down(to));
    }
    if node.draining {
        return Err(TransferRefusal::Draining(to));
    }
    if range.descriptor.is_joint() || range.merging.is_some() {
        return Err(TransferRefusal::Changing(range_id));
    }
    if replica.role != ReplicaRole::Voter {
        return Err(TransferRefusal::Learner { range_id, node_id: to });
    }
    if !range.caught_up.contains(&replica.replica_id) || range.down.contains(&replica.replica_id) {
        return Err(TransferRefusal::NotCaughtUp { range_id, node_id: to });
    }
    Ok(())
}
