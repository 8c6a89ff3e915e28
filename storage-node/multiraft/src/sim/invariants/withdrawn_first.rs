//! Leadership and leases are withdrawn from readers before a message is sent that lets another replica become leader.

use crate::store::ReplicaHandle;
use raft::eraftpb::{Message, MessageType};
use rangedb_proto::internal::v1::RangeNotice;
use rangedb_types::NodeId;

/// Checks a message that the replica is about to send.
pub fn check(handle: &ReplicaHandle, message: &Message) -> Result<(), String> {
    let Some(leadership) = handle.leadership() else { return Ok(()) };
    let leased = || handle.lease().lasts_with(leadership.term, |_| true);
    match message.get_msg_type() {
        // Pre-vote messages contain a term that no replica has entered.
        MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse => Ok(()),
        MessageType::MsgTimeoutNow if leased() => {
            Err(format!("{} is asked to campaign while {leadership:?} has a lease", message.to))
        }
        kind if message.term > leadership.term => {
            Err(format!("a {kind:?} of term {} leaves under {leadership:?}", message.term))
        }
        _ => Ok(()),
    }
}

/// Checks a notice that the replica is about to send.
pub fn check_notice(
    handle: &ReplicaHandle,
    to: NodeId,
    notice: &RangeNotice,
) -> Result<(), String> {
    let is_member = handle.descriptor().replica_on(to).is_some();
    if notice.commit_index == 0 && is_member && handle.lease().lasts_with(notice.term, |_| true) {
        return Err(format!("node {to} is released while term {} has a lease", notice.term));
    }
    Ok(())
}
