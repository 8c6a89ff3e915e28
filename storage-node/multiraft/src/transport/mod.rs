//! One stream of frames to each other node. A frame has Raft messages, and what the two nodes exchange for all ranges
//! together (`docs/internals/leases.md`).
//!
//! Queues are bounded: a message that does not fit is dropped, and Raft sends it again. The handshake rejects nodes of
//! other clusters. `turns`, `pieces` and `window` keep a large message from delaying the rest
//! (`docs/internals/narrow-links.md`).

mod address_book;
mod connection;
mod frames;
mod inbox;
pub mod known_addresses;
mod metrics;
mod outbox;
mod pieces;
mod queue;
mod reachability;
mod settings;
#[cfg(test)]
mod tests;
mod turns;
mod window;
mod wire;

pub use address_book::AddressBook;
pub use inbox::PresentationReceiver;
pub(crate) use inbox::RaftInbox;
pub use outbox::Outbox;
pub use reachability::ReachabilityChecker;
pub use settings::TransportSettings;
pub(crate) use wire::{check_hello, decode_inbound, encode, hello};

use raft::eraftpb::{Message, MessageType};
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::{
    ClosedTimestampUpdate, FolderProcess, RangeNotice, SupportHeader,
};
use rangedb_replica::support::{StreamId, SupportEpoch};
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
    /// The cluster id and node id that a call must name for this node to accept it.
    pub const fn destination(self) -> Destination {
        self.destination_of(self.node_id)
    }

    /// The cluster id and node id to name in a call to another node of this cluster.
    pub const fn destination_of(self, node_id: NodeId) -> Destination {
        Destination::node(self.cluster_id, node_id)
    }
}

/// A message to a replica on another node: a Raft message or a removal proof. With neither it is a stale check.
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
    /// In a follower's answer: the support epoch to which the follower is bound.
    pub support_epoch: Option<SupportEpoch>,
}

/// What a node sends besides the messages of replicas. An attachment is lost only if its stream breaks. A notice
/// arrives after the messages of its range that were queued before it.
#[derive(Clone, Debug)]
pub enum Attachment {
    Notice(RangeNotice),
    ClosedTimestamps(ClosedTimestampUpdate),
    /// Identifies the sender's process and data folder, so that other nodes can detect a copied folder.
    Presentation(FolderProcess),
}

/// A frame without its messages and attachments.
#[derive(Clone, Copy, Debug)]
pub struct FrameHeader {
    pub from: NodeId,
    pub stream: StreamId,
    pub support: SupportHeader,
    pub is_stalled: bool,
    /// The sender gets timestamps from placement.
    pub reaches_placement: bool,
    pub disk: DiskState,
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
    /// For a leader's message, the support epoch in which it arrived. For a follower's answer, the support epoch to
    /// which the follower is bound.
    pub support_epoch: Option<SupportEpoch>,
}

impl Inbound {
    /// Gives an append or a heartbeat the support epoch of the frame in which it arrived.
    pub fn in_epoch(mut self, epoch: Option<SupportEpoch>) -> Self {
        let kind = self.message.as_ref().map(Message::get_msg_type);
        if matches!(kind, Some(MessageType::MsgAppend | MessageType::MsgHeartbeat)) {
            self.support_epoch = epoch;
        }
        self
    }

    /// Estimate of the memory that the message occupies.
    pub fn payload_bytes(&self) -> u64 {
        wire::payload_bytes(self.message.as_ref()) as u64
    }

    /// True for a stale check: a replica asks whether it is still a member of its range (TiKV has the same term).
    pub const fn is_stale_check(&self) -> bool {
        self.message.is_none() && self.removal_proof.is_none()
    }
}

/// Sends the messages of the Raft threads. Never blocks.
pub trait RaftSender: Send + Sync {
    /// Queues messages; drops those that do not fit into the queue or have no known address.
    fn send(&self, messages: Vec<Outbound>);

    /// Queues attachments, also if the queue is full.
    fn attach(&self, attachments: Vec<(NodeId, Attachment)>);

    /// Sends a frame soon, even without a message.
    fn request_frame(&self, to: NodeId);

    /// False once the support rounds for this node have ended. Any periodic frame would keep the support alive.
    fn gets_rounds(&self, node_id: NodeId) -> bool;

    /// True if the stream to this node is broken. Leaders report this to Raft.
    fn is_unreachable(&self, node_id: NodeId) -> bool;
}

/// Begins the support rounds, whose frames the [`Outbox`] sends.
pub trait RoundSource: Send + Sync + 'static {
    /// Called several times a second. False if no round has begun.
    fn begin_periodic(&mut self, is_paused: bool) -> bool;

    /// Waits until reads need a round, and begins it. Returns the nodes to ask. The future may be dropped at any time.
    fn begin_requested(&self) -> impl Future<Output = Vec<NodeId>> + Send;
}

/// Receives the messages of other nodes. Never blocks; drops messages that do not fit.
pub trait RaftReceiver: Send + Sync {
    /// Handles the messages of a frame.
    fn deliver(&self, messages: Vec<Inbound>);

    /// Handles the header of a frame, before its messages. Returns the support epoch in which the messages arrive.
    fn receive_header(&self, header: &FrameHeader) -> Option<SupportEpoch>;

    /// Handles the notices of a frame, after its messages. None is dropped.
    fn receive_notices(&self, notices: Vec<RangeNotice>);

    /// Handles an update of closed timestamps. `epoch` is the support epoch of the frame that carried it.
    fn receive_closed_timestamps(
        &self,
        from: NodeId,
        epoch: Option<SupportEpoch>,
        update: &ClosedTimestampUpdate,
    );
}
