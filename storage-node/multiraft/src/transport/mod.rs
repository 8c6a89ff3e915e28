//! Raft messages between nodes: one stream to each other node, with many messages in a frame.
//!
//! Owns: connections, queues (bounded; a message that does not fit is dropped, and Raft sends it again), the handshake
//! that rejects nodes of other clusters, and whether other nodes are reachable. Must not know: the meaning of a
//! message.

mod address_book;
mod inbox;
pub mod known_addresses;
mod link;
mod metrics;
mod outbox;
mod queue;
mod reachability;
mod settings;
#[cfg(test)]
mod tests;
mod wire;

pub use address_book::AddressBook;
pub(crate) use inbox::RaftInbox;
pub(crate) use link::error_text;
pub use outbox::Outbox;
pub use reachability::ReachabilityChecker;
pub use settings::TransportSettings;
pub use wire::check_hello;
pub(crate) use wire::{decode_inbound, encode_parts, hello};

use raft::eraftpb::Message;
use rangedb_proto::destination::Destination;
use rangedb_replica::QuiescePoint;
use rangedb_types::{
    ClusterId, DiskState, Epoch, NodeId, RangeDescriptor, RangeId, ReplicaId, Span,
};
use std::sync::Arc;

/// The identity of this node in calls to other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
}

impl NodeIdentity {
    /// The destination that calls to this node must contain.
    #[must_use]
    pub const fn destination(self) -> Destination {
        self.destination_of(self.node_id)
    }

    /// The destination that calls to another node of the cluster must contain.
    #[must_use]
    pub const fn destination_of(self, node_id: NodeId) -> Destination {
        Destination::node(self.cluster_id, node_id)
    }
}

/// A message to a replica on another node: exactly one of a Raft message, a removal proof or a quiesce message; with
/// none of them it is a stale check.
#[derive(Clone, Debug)]
pub struct Outbound {
    pub to_node: NodeId,
    pub range_id: RangeId,
    pub from_replica: ReplicaId,
    pub to_replica: ReplicaId,
    pub epoch: Epoch,
    /// The sender's bounds. The receiver uses them to avoid creating a replica that overlaps another range.
    pub span: Arc<Span>,
    pub message: Option<Message>,
    /// A descriptor that shows that `to_replica` was removed, or its range merged away.
    pub removal_proof: Option<Arc<RangeDescriptor>>,
    pub quiesce: Option<QuiescePoint>,
}

/// A message from a replica on another node; see [`Outbound`].
#[derive(Clone, Debug)]
pub struct Inbound {
    pub from_node: NodeId,
    pub range_id: RangeId,
    pub from_replica: ReplicaId,
    pub to_replica: ReplicaId,
    pub epoch: Epoch,
    pub span: Span,
    pub message: Option<Message>,
    pub removal_proof: Option<RangeDescriptor>,
    pub quiesce: Option<QuiescePoint>,
}

impl Inbound {
    /// Estimate of the memory that the message occupies.
    #[must_use]
    pub fn payload_bytes(&self) -> u64 {
        wire::payload_bytes(self.message.as_ref()) as u64
    }

    /// True for a stale check: a replica asks whether it is still a member of its range (TiKV has the same term).
    #[must_use]
    pub const fn is_stale_check(&self) -> bool {
        self.message.is_none() && self.removal_proof.is_none() && self.quiesce.is_none()
    }
}

/// Sends the messages of the Raft threads. Never blocks.
pub trait RaftSender: Send + Sync {
    /// Queues messages; drops those that do not fit into the queue or have no known address.
    fn send(&self, messages: Vec<Outbound>);

    /// True if the stream to this node is broken. Leaders report this to Raft.
    fn is_unreachable(&self, node_id: NodeId) -> bool;
}

/// Receives the messages of other nodes. Never blocks; drops messages that do not fit.
pub trait RaftReceiver: Send + Sync {
    fn deliver(&self, message: Inbound);

    /// Another node opened a stream: it has restarted, or lost its connection.
    fn stream_opened(&self, from: NodeId);

    /// A frame of a node that is not stalled arrived. Nodes send several frames a second, with or without messages.
    fn frame_received(&self, from: NodeId);

    /// The disk state of another node, which every frame contains.
    fn disk_state_received(&self, _from: NodeId, _state: DiskState) {}
}
