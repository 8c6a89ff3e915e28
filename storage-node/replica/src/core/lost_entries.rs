//! Handles the loss of acknowledged log entries, for example by a disk that lost synced data.
//!
//! The leader has counted the acknowledgements, so the entries may be committed. If this replica voted for a
//! candidate that lacks them as well, they would be lost for the range. Invariant: until its log contains all
//! committed entries again, the replica does not campaign, and votes only for candidates that have the lost
//! entries.

use super::Replica;
use raft::eraftpb::{Message, MessageType};
use rangedb_raft_log::LogPosition;

impl Replica {
    /// Detects lost entries: the commit index in a leader's heartbeat never exceeds what the follower has
    /// acknowledged, so an index beyond the end of the log proves a loss.
    pub(super) fn detect_lost_entries(&mut self, message: &mut Message) {
        let is_from_leader = message.get_msg_type() == MessageType::MsgHeartbeat
            && message.term == self.term()
            && !self.is_leader()
            && self.leader_id().is_none_or(|id| id.get() == message.from)
            && self.descriptor.replicas.iter().any(|it| it.replica_id.get() == message.from);
        let last_index = self.last_index();
        if !is_from_leader || message.commit <= last_index {
            return;
        }
        let acknowledged = message.commit;
        if self.elections.lost_entries.is_none() {
            let (range_id, replica_id) = (self.descriptor.range_id, self.replica_id);
            tracing::error!(
                %range_id, %replica_id, last_index, acknowledged,
                "the raft log lost acknowledged entries; the replica takes no part in elections until it has received them again"
            );
        }
        self.elections.lost_entries = Some(LogPosition { index: acknowledged, term: message.term });
        // The commit index beyond the log is replaced by this replica's own, so that raft-rs can answer the heartbeat.
        // The leader needs the answer to find out where this log ends.
        message.commit = self.node.raft.raft_log.committed;
    }

    /// True if the sender of an election message may lack the lost entries.
    pub(super) fn may_lack_lost_entries(&self, candidate: &Message) -> bool {
        self.elections.lost_entries.is_some_and(|lost| {
            candidate.get_msg_type() == MessageType::MsgTimeoutNow
                || candidate.log_term < lost.term
                || candidate.index < lost.index
        })
    }

    /// Lets a replica that lost entries take part in elections again, once it has caught up with the leader's commit
    /// index. `term` and `committed` come from the append that was just handled.
    pub(super) fn check_recovery(&mut self, term: u64, committed: u64) {
        if term == self.term() && committed <= self.node.raft.raft_log.committed {
            self.elections.lost_entries = None;
        }
    }
}
