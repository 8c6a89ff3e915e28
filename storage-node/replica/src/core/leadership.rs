//! The leadership of a replica: its lease, and the confirmation of reads by ReadIndex rounds.

use super::Replica;
use super::bulk_appends::BulkAppends;
use super::leader_transfer::LeaderTransfer;
use crate::error::ReadError;
use crate::lease::Lease;
use crate::lease_promise::{round_context, round_number};
use crate::read_index::ReadReply;
use raft::Ready;
use rangedb_types::{MonotonicTime, ReplicaRole};
use std::collections::HashMap;

/// State that only matters while this replica leads.
///
/// Invariant: when `term` ends, the lease is revoked, the pending boundary change is cleared, and all waiting
/// proposals and reads are answered, before the replica handles anything else as leader of another term.
#[derive(Default)]
pub(super) struct LeadershipState {
    /// The term in which this replica was leading at the last `ready`.
    pub term: Option<u64>,
    pub lease: Lease,
    /// The number of ticks until the next round that renews the lease.
    pub ticks_to_lease_renewal: u32,
    pub transfer: LeaderTransfer,
    /// The index of this leader's unapplied entry that changes the range's bounds. The lease is not renewed until
    /// the entry is applied.
    pub pending_boundary_change: Option<u64>,
    /// The time of the last message of each peer.
    pub last_contact: HashMap<u64, MonotonicTime>,
}

impl Replica {
    /// True once this leader has applied an entry of its own term. From then on it knows all earlier committed entries.
    #[must_use]
    pub fn leadership_established(&self) -> bool {
        self.is_leader() && self.apply.applied.term == self.term()
    }

    #[must_use]
    pub fn lease(&self) -> Lease {
        self.leadership.lease
    }

    pub fn set_frozen(&mut self, frozen: bool) {
        self.frozen = frozen;
        if frozen {
            self.leadership.lease.revoke();
        }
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

    /// Starts a ReadIndex round if reads are waiting or the lease has to be renewed.
    pub(super) fn start_round(&mut self, now: MonotonicTime) {
        if !self.leadership_established() || self.is_quiescent() {
            return;
        }
        if self.leadership.ticks_to_lease_renewal > 0 && !self.reads.needs_round() {
            return;
        }
        self.leadership.ticks_to_lease_renewal = self.options.lease_renewal_ticks;
        let number = self.reads.start_round(now);
        self.node.read_index(round_context(number, self.options.election_timeout()));
    }

    /// Handles the rounds that a quorum has confirmed.
    pub(super) fn confirm_rounds(&mut self, ready: &mut Ready) {
        for state in ready.take_read_states() {
            let Some(number) = round_number(&state.request_ctx) else { continue };
            if let Some(sent) = self.reads.confirm(number, state.index)
                && self.leadership.pending_boundary_change.is_none()
                && !self.frozen
            {
                let (term, length) = (self.term(), self.options.lease_length());
                self.leadership.lease.renew(term, sent, length);
            }
        }
        self.reads.answer_applied(self.apply.applied.index);
    }

    /// Detects that this replica has gained or lost leadership. When a term ends, all waiting proposals and reads fail.
    pub(super) fn update_leadership(&mut self) {
        let term = self.is_leader().then_some(self.term());
        if term == self.leadership.term {
            return;
        }
        self.bulk_appends = BulkAppends::default();
        if self.leadership.term.is_some() {
            self.leadership.lease.revoke();
            self.leadership.pending_boundary_change = None;
            self.proposals.fail_entries();
            self.reads.fail_all(&ReadError::NotLeader);
        }
        if term.is_some() {
            self.leadership.last_contact.clear();
            self.leadership.ticks_to_lease_renewal = 0;
            self.log_retention.snapshots_sending.clear();
        }
        self.leadership.term = term;
    }

    /// Sends the commit index to the followers immediately, instead of with the next append.
    pub fn broadcast_commit(&mut self) {
        if self.is_leader() {
            self.node.ping();
        }
    }

    /// raft-rs does not make a removed or demoted leader step down.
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
