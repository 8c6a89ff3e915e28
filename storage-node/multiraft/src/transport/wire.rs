//! Encodes and decodes Raft messages.

use super::{Inbound, NodeIdentity, Outbound};
use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use rangedb_proto::convert::Malformed;
use rangedb_proto::internal::v1 as wire;
use rangedb_replica::support::SupportEpoch;
use rangedb_types::{NodeId, RangeDescriptor, RangeId, ReplicaId, Span};
use tonic::Status;

/// From this size on, a decoded message's entries refer to the buffer of its frame. The entries of smaller messages are
/// copied, because in the log's cache they would keep a much larger buffer alive.
const SHARED_BYTES_MIN: usize = 48 << 10;

/// The handshake that opens every stream.
pub(crate) fn hello(identity: NodeIdentity, to: NodeId) -> wire::RaftHello {
    wire::RaftHello {
        cluster_id: identity.cluster_id.to_string(),
        from_node_id: identity.node_id.get(),
        to_node_id: to.get(),
    }
}

/// Checks the handshake of a stream and returns its sender.
///
/// Fails if the sender belongs to another cluster, or if the stream was meant for another node.
pub(crate) fn check_hello(
    identity: NodeIdentity,
    hello: Option<&wire::RaftHello>,
) -> Result<NodeId, Status> {
    let hello = hello.ok_or_else(|| Status::invalid_argument("the stream has no hello"))?;
    let ours = identity.cluster_id.to_string();
    if hello.cluster_id != ours {
        return Err(Status::failed_precondition(format!(
            "this node belongs to cluster {ours}, the sender to cluster {}",
            hello.cluster_id
        )));
    }
    if hello.to_node_id != identity.node_id.get() {
        return Err(Status::failed_precondition(format!(
            "this is node {}, the stream is meant for node {}",
            identity.node_id, hello.to_node_id
        )));
    }
    Ok(NodeId(hello.from_node_id))
}

/// Estimate of the memory that a queued message occupies.
pub(super) fn payload_bytes(message: Option<&Message>) -> usize {
    /// The assumed size in memory of a message without its log entries, including the range's bounds and epoch.
    const OVERHEAD: usize = 256;
    let entries = message.map_or(0, |message| {
        message.entries.iter().map(|entry| entry.data.len() + entry.context.len() + 32).sum()
    });
    OVERHEAD + entries
}

pub(crate) fn encode(outbound: &Outbound, from_node: NodeId) -> wire::RaftMessage {
    let message = outbound.message.as_ref().map_or_else(Bytes::new, |message| {
        message.write_to_bytes().expect("writing to memory does not fail").into()
    });
    wire::RaftMessage {
        range_id: outbound.range_id.get(),
        from_replica_id: outbound.from_replica.get(),
        to_replica_id: outbound.to_replica.get(),
        from_node_id: from_node.get(),
        message,
        epoch: Some(outbound.epoch.into()),
        start: outbound.span.start.clone().into(),
        end: outbound.span.end.clone().into(),
        support_epoch: outbound.support_epoch.map_or(0, |epoch| epoch.0.get()),
        removal_proof: outbound.removal_proof.as_deref().map(Into::into),
    }
}

/// Decodes a message that was received from `from_node`.
pub(crate) fn decode_inbound(
    from_node: NodeId,
    message: &wire::RaftMessage,
) -> Result<Inbound, Malformed> {
    if message.from_node_id != from_node.get() {
        return Err(Malformed("a message whose node id differs from that of the stream"));
    }
    let removal_proof =
        message.removal_proof.as_ref().map(RangeDescriptor::try_from).transpose()?;
    let span = Span::new(message.start.to_vec(), message.end.to_vec())
        .map_err(|_| Malformed("range bounds in the wrong order"))?;
    Ok(Inbound {
        from_node,
        range_id: RangeId(message.range_id),
        from_replica: ReplicaId(message.from_replica_id),
        to_replica: ReplicaId(message.to_replica_id),
        epoch: message.epoch.ok_or(Malformed("a raft message without an epoch"))?.into(),
        span,
        message: decode_message(message)?,
        removal_proof,
        support_epoch: SupportEpoch::from_wire(message.support_epoch),
    })
}

fn decode_message(outer: &wire::RaftMessage) -> Result<Option<Message>, Malformed> {
    if outer.message.is_empty() {
        return Ok(None);
    }
    let message = if outer.message.len() >= SHARED_BYTES_MIN {
        Message::parse_from_carllerche_bytes(&outer.message)
    } else {
        Message::parse_from_bytes(&outer.message)
    };
    let message = message.map_err(|_| Malformed("a raft message that cannot be decoded"))?;
    if message.from != outer.from_replica_id || message.to != outer.to_replica_id {
        return Err(Malformed(
            "a raft message whose replica ids differ from those of its envelope",
        ));
    }
    Ok(Some(message))
}

/// False for messages that must never be sent to another node on this stream: those that a replica sends to itself,
/// those that raft-rs forwards to leaders (only leaders propose, and a read that is confirmed with the context of
/// another read could be stale), and snapshots, which have their own stream.
pub(super) fn may_be_sent(message: &Message) -> bool {
    match message.get_msg_type() {
        MessageType::MsgAppend
        | MessageType::MsgAppendResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgHeartbeat
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgTimeoutNow
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse => true,
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgPropose
        | MessageType::MsgSnapshot
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum
        | MessageType::MsgTransferLeader
        | MessageType::MsgReadIndex
        | MessageType::MsgReadIndexResp => false,
    }
}
