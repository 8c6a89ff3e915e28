//! The descriptor of a range: its bounds, epoch and replicas.

use crate::{Epoch, NodeId, RangeId, ReplicaId, Span};
use serde::{Deserialize, Serialize};

/// The role of a replica in its Raft group. The last two only occur in a joint configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaRole {
    /// Votes, and counts for commits.
    Voter,
    /// Receives the log and has no vote.
    Learner,
    /// Votes in the incoming configuration only, and becomes a voter when the joint configuration is left.
    IncomingVoter,
    /// Votes in the outgoing configuration only, and becomes a learner when the joint configuration is left.
    DemotingVoter,
}

/// A replica of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Replica {
    pub replica_id: ReplicaId,
    pub node_id: NodeId,
    pub role: ReplicaRole,
}

/// The state of a range, which its Raft group agrees on.
///
/// Invariants: there is at most one replica on each node; `span` is not empty; the epoch increases with every change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeDescriptor {
    pub range_id: RangeId,
    pub span: Span,
    pub epoch: Epoch,
    pub replicas: Vec<Replica>,
}

impl RangeDescriptor {
    /// The replica on this node; `None` if there is none.
    pub fn replica_on(&self, node_id: NodeId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.node_id == node_id)
    }

    /// The replica with this id; `None` if it is not a member.
    pub fn replica(&self, replica_id: ReplicaId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.replica_id == replica_id)
    }

    /// True if the range is in a joint configuration.
    pub fn is_joint(&self) -> bool {
        self.replicas.iter().any(|replica| {
            matches!(replica.role, ReplicaRole::IncomingVoter | ReplicaRole::DemotingVoter)
        })
    }

    /// The replicas with this role, in the order of the descriptor.
    pub fn with_role(&self, role: ReplicaRole) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(move |replica| replica.role == role)
    }
}
