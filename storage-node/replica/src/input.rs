//! The events that a replica handles.

use super::command::{BoundaryChange, CheckPlan};
use super::membership::ReplicaChangeKind;
use super::proposals::{ProposeReply, WriteProposal};
use super::read_index::ReadReply;
use super::support::SupportEpoch;
use raft::eraftpb::{ConfChangeV2, Message};
use rangedb_raft_log::LogPosition;
use rangedb_types::{Epoch, NodeId, RangeDescriptor, Replica as Member, ReplicaId};
use std::sync::Arc;

/// An event that a replica handles.
pub enum Input {
    Message(Message),
    /// A Raft message with a support epoch. For a leader's message, that is the epoch in which the message arrived; for
    /// a follower's answer, the epoch to which the follower is bound.
    Supported {
        message: Message,
        node_id: NodeId,
        epoch: SupportEpoch,
    },
    /// The leader has sent a [`Notice::Commit`]: the log is committed up to this entry.
    Committed(LogPosition),
    /// The leader of `term` has sent a [`Notice::Release`], which ends this follower's binding.
    Release {
        term: u64,
    },
    Propose(WriteProposal),
    /// Confirms a read with a quorum.
    Read(ReadReply),
    /// The check has no effect unless the range still has the bounds of `epoch_version` when it is applied.
    ConsistencyCheck {
        epoch_version: u64,
        plan: CheckPlan,
        reply: ProposeReply,
    },
    ChangeReplicas {
        epoch: Epoch,
        changes: Vec<(ReplicaChangeKind, Member)>,
        leave_joint: bool,
    },
    TransferLeader {
        to: ReplicaId,
    },
    ChangeBoundary {
        epoch: Epoch,
        change: BoundaryChange,
        reply: ProposeReply,
    },
    /// Entries up to this position are applied and visible.
    Applied {
        position: LogPosition,
        descriptor: Arc<RangeDescriptor>,
        changes: Vec<ConfChangeV2>,
        /// The range is frozen for a merge.
        frozen: bool,
    },
    Unreachable(ReplicaId),
    SnapshotSent {
        to: ReplicaId,
        /// The term in which it was begun.
        term: u64,
        installed: bool,
    },
}

impl Input {
    pub(crate) const fn message(&self) -> Option<&Message> {
        match self {
            Self::Message(message) | Self::Supported { message, .. } => Some(message),
            _ => None,
        }
    }
}

/// What a leader sends to a follower besides Raft messages. Notices are not acknowledged, so the transport may lose one
/// only if the support epoch ends too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The log is committed up to this entry, and some member may lack the entries after `needed_after`.
    Commit { committed: LogPosition, needed_after: u64 },
    /// The leader of this term will never again count the follower towards a lease, so the follower may vote.
    Release { term: u64 },
}
