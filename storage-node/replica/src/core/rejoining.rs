//! How a replica returns to its group after a power failure that may have cost it acknowledged entries. See
//! docs/internals/durability.md; `tests/sim/models/rejoining.pml` is its model.
//!
//! Invariant: the replica neither votes nor campaigns until its synced log has everything that a leader of its term had
//! after the failure. Terms and votes are always synced, so this includes every entry that was or can yet be committed
//! with an acknowledgement from before the failure.
//!
//! Request and answer are Raft messages with `reject` set, which raft-rs never sends and does not get to see:
//!
//! | | type | `reject_hint` | `index`, `log_term` |
//! |---|---|---|---|
//! | request | `MsgHeartbeatResponse` | the nonce | the end of the replica's log |
//! | answer | `MsgHeartbeat` | the nonce | the end of the leader's log |

use super::Replica;
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};
use rangedb_raft_log::LogPosition;
use rangedb_types::{MonotonicTime, ReplicaRole};

/// The number of ticks between two requests to rejoin.
const REQUEST_TICKS: u32 = 3;

/// The state of a rejoining replica.
pub(super) struct Rejoining {
    /// A random number that the leader echoes, so that answers from before the last power failure are ignored.
    nonce: u64,
    /// The position up to which the replica must sync before it votes again: the end of the leader's log, from the
    /// first answer in the newest term.
    target: Option<LogPosition>,
    ticks: u32,
}

/// True for a request to rejoin, and for its answer.
pub(super) fn is_about_rejoining(message: &Message) -> bool {
    message.reject
        && matches!(
            message.get_msg_type(),
            MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse
        )
}

impl Replica {
    /// Keeps the replica out of elections until it has caught up with a leader. Call before the first input. `nonce` is
    /// a random number that must change with every power failure.
    pub fn start_rejoining(&mut self, nonce: u64) {
        self.elections.rejoining = Some(Rejoining { nonce, target: None, ticks: 0 });
    }

    pub const fn is_rejoining(&self) -> bool {
        self.elections.rejoining.is_some()
    }

    /// Ends the rejoining if the replica has caught up, and otherwise repeats the request. The request is repeated even
    /// after an answer, because an acknowledgement from before the power failure may reach the leader late.
    pub(super) fn tick_rejoining(&mut self, now: MonotonicTime) {
        let Some(rejoining) = &mut self.elections.rejoining else { return };
        let is_due = rejoining.ticks.is_multiple_of(REQUEST_TICKS);
        rejoining.ticks = rejoining.ticks.wrapping_add(1);
        let (nonce, target) = (rejoining.nonce, rejoining.target);
        if target.is_some_and(|target| self.has_synced_up_to(target)) {
            self.elections.rejoining = None;
        } else if is_due {
            self.request_rejoining(nonce, now);
        }
    }

    /// True if the synced log contains the leader's log up to `target`. Terms are compared too, because the power
    /// failure may have brought back entries that the leader had replaced.
    fn has_synced_up_to(&self, target: LogPosition) -> bool {
        let log = &self.node.raft.raft_log;
        target.term == self.term()
            && log.last_term() == target.term
            && log.persisted >= target.index
    }

    /// Sends the request to rejoin to the leader, or to all voters if no leader is in contact. Waiting for a leader's
    /// message would not do, because a quiescent leader sends none.
    fn request_rejoining(&mut self, nonce: u64, now: MonotonicTime) {
        let silence = now.since(self.elections.last_leader_contact);
        let leader = self.leader_id().filter(|_| silence < self.options.election_timeout());
        let descriptor = std::sync::Arc::clone(&self.descriptor);
        let voters = descriptor.replicas.iter().filter(|it| it.role != ReplicaRole::Learner);
        let others = voters.map(|it| it.replica_id).filter(|id| *id != self.replica_id);
        // The leader is addressed by its id, because this replica's descriptor may be too old to list it.
        let receivers = leader.map_or_else(|| others.collect(), |leader| vec![leader]);
        for to in receivers {
            self.send_log_end(MessageType::MsgHeartbeatResponse, to.get(), nonce);
        }
    }

    fn send_log_end(&mut self, kind: MessageType, to: u64, nonce: u64) {
        let (mut message, last) = (Message::default(), self.last_position());
        message.set_msg_type(kind);
        (message.from, message.to, message.term) = (self.replica_id.get(), to, self.term());
        (message.reject, message.reject_hint) = (true, nonce);
        (message.index, message.log_term) = (last.index, last.term);
        self.node.raft.msgs.push(message);
    }

    /// Handles a request to rejoin, or its answer. A message of another term is ignored; the leader's heartbeats bring
    /// the terms into line.
    pub(super) fn step_rejoining(&mut self, message: &Message) {
        if message.term != self.term() || message.from == self.replica_id.get() {
            return;
        }
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
            return self.answer_rejoining(message);
        }
        if let Some(rejoining) = &mut self.elections.rejoining
            && rejoining.nonce == message.reject_hint
            && rejoining.target.is_none_or(|target| target.term < message.term)
        {
            rejoining.target = Some(LogPosition { index: message.index, term: message.term });
        }
    }

    /// Answers a request to rejoin with the end of this leader's log. If the follower has lost entries that it had
    /// acknowledged, its progress is reset first: raft-rs would never send those entries again.
    fn answer_rejoining(&mut self, request: &Message) {
        if !self.is_leader() {
            return;
        }
        let (follower, last) = (request.from, self.last_index());
        let is_prefix = self.node.raft.raft_log.match_term(request.index, request.log_term);
        let Some(progress) = self.node.raft.mut_prs().get_mut(follower) else { return };
        if progress.matched > if is_prefix { request.index } else { 0 } {
            progress.matched = 0;
            if progress.state != ProgressState::Snapshot {
                progress.become_probe();
                progress.next_idx = last + 1;
                self.node.raft.send_append(follower);
            }
        }
        self.send_log_end(MessageType::MsgHeartbeat, follower, request.reject_hint);
    }

    /// Makes a rejoining replica ignore the commit index in a heartbeat. That index relies on earlier acknowledgements,
    /// and the log may have other entries since the power failure. The commit index in an append is safe, because an
    /// append compares the logs.
    pub(super) fn distrust_commit_index(&self, message: &mut Message) {
        if self.is_rejoining() && message.get_msg_type() == MessageType::MsgHeartbeat {
            message.commit = self.node.raft.raft_log.committed;
        }
    }
}
