//! Guards a follower's request for a snapshot, which raft-rs neither withdraws nor matches with the answer.
//!
//! While a request is pending, the follower refuses all entries, and a snapshot replaces its whole log. Invariant: no
//! snapshot removes entries that the follower has acknowledged and that the snapshot does not cover.

use super::Replica;
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

/// The number of ticks between two repetitions of a request for a snapshot.
const REPEAT_TICKS: usize = 3;

impl Replica {
    /// Sends a pending request for a snapshot again. raft-rs does so only in answer to a heartbeat, and a quiescent
    /// leader sends none.
    pub(super) fn repeat_snapshot_request(&mut self) {
        let (last, ticks) = (self.last_position(), self.apply.snapshot_request_ticks);
        let raft = &mut self.node.raft;
        let is_pending = raft.pending_request_snapshot != raft::INVALID_INDEX;
        if is_pending && raft.leader_id != raft::INVALID_ID && ticks % REPEAT_TICKS == 2 {
            let mut request = Message::default();
            request.set_msg_type(MessageType::MsgAppendResponse);
            (request.from, request.to, request.term) = (raft.id, raft.leader_id, raft.term);
            (request.reject, request.index) = (true, raft.raft_log.committed);
            (request.reject_hint, request.log_term) = (last.index, last.term);
            request.request_snapshot = raft.pending_request_snapshot;
            raft.msgs.push(request);
        }
    }

    /// Withdraws a request of an earlier term. The new leader may need this replica's acknowledgement before it can
    /// commit, and therefore before it has a snapshot at the requested index.
    pub(super) fn withdraw_outdated_snapshot_request(&mut self) {
        let raft = &mut self.node.raft;
        if raft.raft_log.last_term() != raft.term {
            raft.pending_request_snapshot = raft::INVALID_INDEX;
        }
    }

    /// Call when an append arrives: withdraws a request for a snapshot that is an election timeout old. A leader sends
    /// no appends while it serves a request, so this leader has no snapshot to give. The entries are then accepted, and
    /// the next tick makes a new request.
    pub(super) fn withdraw_unserved_snapshot_request(&mut self) {
        if self.apply.snapshot_request_ticks >= self.options.election_ticks {
            self.node.raft.pending_request_snapshot = raft::INVALID_INDEX;
        }
    }

    /// Makes the leader send entries to the followers whose requests for a snapshot it may be unable to serve.
    ///
    /// No snapshot covers an uncommitted entry. The range could deadlock: the leader may need those followers'
    /// acknowledgements to commit that entry.
    pub(super) fn decline_impossible_snapshot_requests(&mut self) {
        if !self.is_leader() {
            return;
        }
        let covered = self.node.raft.raft_log.committed;
        let (last, mut declined) = (self.last_index(), Vec::new());
        for (id, progress) in self.node.raft.mut_prs().iter_mut() {
            if progress.pending_request_snapshot > covered
                && progress.state != ProgressState::Snapshot
                && progress.matched < last
            {
                progress.pending_request_snapshot = raft::INVALID_INDEX;
                progress.become_probe();
                declined.push(*id);
            }
        }
        for id in declined {
            self.node.raft.send_append(id);
        }
    }

    /// True for a snapshot below the index of the pending request. Installing it would discard acknowledged entries.
    pub(super) fn is_older_than_requested(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgSnapshot
            && message.get_snapshot().get_metadata().index < self.node.raft.pending_request_snapshot
    }
}
