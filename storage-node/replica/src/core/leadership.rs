//! The leadership of a replica: its lease, and the confirmation of reads by ReadIndex rounds.

use super::Replica;
use super::bulk_appends::BulkAppends;
use super::followers::Follower;
use super::leader_transfer::LeaderTransfer;
use super::quiescence::QuiescenceState;
use crate::error::ReadError;
use crate::lease::Lease;
use crate::read_index::ReadReply;
use raft::Ready;
use raft::eraftpb::MessageType;
use rangedb_types::{MonotonicTime, ReplicaRole, planted};

/// State that only matters while this replica leads.
///
/// Invariant: when `term` ends, the followers are released, the pending boundary change is cleared, and all waiting
/// proposals and reads are answered, before the replica handles anything else as leader of another term.
#[derive(Default)]
pub(super) struct LeadershipState {
    /// The term in which this replica was leading at the last `ready`.
    pub term: Option<u64>,
    /// The lease that follows from the followers' bindings. [`Replica::lease`] decides whether reads may use it.
    pub lease: Lease,
    /// The last term in which the lease was suspended, because another replica may be elected in spite of the bindings:
    /// a leadership transfer was started, or the leader proposed to give up its own vote.
    pub suspended_term: u64,
    pub transfer: LeaderTransfer,
    /// The index of this leader's unapplied entry that changes the range's bounds. The lease has a fixed end until
    /// the entry is applied.
    pub pending_boundary_change: Option<u64>,
    pub followers: Vec<Follower>,
}

impl Replica {
    /// True once this leader has applied an entry of its own term. From then on it knows all earlier committed entries.
    pub fn leadership_established(&self) -> bool {
        self.is_leader()
            && (self.apply.applied.term == self.term() || planted!("lease-before-own-entry"))
    }

    pub fn lease(&self) -> Lease {
        let is_usable = self.leadership_established()
            && !self.frozen
            && (self.leadership.suspended_term != self.term()
                || planted!("lease-survives-transfer"));
        if is_usable { self.leadership.lease.clone() } else { Lease::default() }
    }

    /// Gives the lease a fixed end while a change of bounds is pending. The new ranges of a split may elect leaders a
    /// second after the proposal, even if this replica never applies the split and still serves their keys.
    pub(super) fn limit_lease_by_bounds(&mut self, now: MonotonicTime) {
        let LeadershipState { lease, pending_boundary_change, .. } = &mut self.leadership;
        let end = || lease.fixed_end.unwrap_or(now + self.options.lease_length());
        lease.fixed_end = pending_boundary_change.map(|_| end());
    }

    pub fn set_frozen(&mut self, frozen: bool) {
        self.frozen = frozen;
    }

    pub(super) fn add_read(&mut self, reply: ReadReply) {
        if !self.is_leader() {
            reply(Err(ReadError::NotLeader));
        } else if !self.leadership_established() {
            reply(Err(ReadError::NotReady));
        } else {
            self.reads.push(reply);
        }
    }

    /// Starts a ReadIndex round if reads are waiting.
    pub(super) fn start_round(&mut self) {
        if self.leadership_established() && self.reads.needs_round() {
            self.node.read_index(self.reads.start_round().to_be_bytes().to_vec());
        }
    }

    /// Handles the ReadIndex rounds that a quorum has confirmed.
    pub(super) fn confirm_rounds(&mut self, ready: &mut Ready) {
        for state in ready.take_read_states() {
            if let Ok(context) = state.request_ctx.try_into() {
                self.reads.confirm(u64::from_be_bytes(context), state.index);
            }
        }
        self.reads.answer_applied(self.apply.applied.index);
    }

    /// Detects that this replica has gained or lost leadership. When a term ends, all waiting proposals and reads fail.
    pub(super) fn update_leadership(&mut self) {
        let term = self.is_leader().then_some(self.term());
        // Unsent appends and heartbeats of an ended leadership are dropped: no release would follow them, so they could
        // bind a follower for ever. This runs at every call, because a leadership may have both begun and ended since
        // the last one.
        self.node.raft.msgs.retain(|it| {
            let binds =
                matches!(it.get_msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat);
            !binds || Some(it.term) == term
        });
        if term == self.leadership.term {
            return;
        }
        self.bulk_appends = BulkAppends::default();
        if let Some(ended) = self.leadership.term {
            self.release_followers(ended);
            self.leadership.pending_boundary_change = None;
            self.proposals.fail_entries();
            self.reads.fail_all(&ReadError::NotLeader);
        }
        self.leadership.term = term;
        self.quiescence = QuiescenceState::default();
        if let Some(term) = term {
            self.leadership.lease.term = term;
            self.elections.binding = None;
            self.elections.has_no_earlier_promises = true;
            self.log_retention.snapshots_sending.clear();
            self.update_followers();
        }
    }

    /// Ends the leadership of a replica that is being removed, so that its followers are released.
    pub fn resign(&mut self) {
        if self.is_leader() {
            let term = self.term();
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
        self.update_leadership();
    }

    /// Sends the commit index to the followers immediately, instead of with the next append.
    pub fn broadcast_commit(&mut self) {
        if self.is_leader() {
            self.node.ping();
        }
    }

    /// Makes a leader step down if it was removed or demoted to a learner, which raft-rs does not do by itself.
    pub(super) fn step_down_unless_voter(&mut self) {
        let is_voter = self
            .descriptor
            .replica(self.replica_id)
            .is_some_and(|member| member.role != ReplicaRole::Learner);
        if self.is_leader() && !is_voter {
            let term = self.term();
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
    }
}
