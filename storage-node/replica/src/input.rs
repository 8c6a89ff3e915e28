//! The events that a replica handles.

use super::command::BoundaryChange;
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
    /// A leader's message with the epoch in which it has arrived, or a follower's answer with the epoch that it names.
    Supported {
        message: Message,
        node_id: NodeId,
        epoch: SupportEpoch,
    },
    /// See [`Notice::Commit`].
    Committed(LogPosition),
    /// See [`Notice::Release`].
    Release {
        term: u64,
    },
    Propose(WriteProposal),
    /// Confirms a read with a quorum.
    Read(ReadReply),
    ConsistencyCheck {
        check_id: u64,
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

/// What a leader sends to a follower besides Raft messages. It has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The log is committed up to this entry. It must only be lost together with the support epoch.
    Commit(LogPosition),
    /// The leader of this term has no lease that counts the follower, and will have none. It must not be lost either.
    Release { term: u64 },
}
