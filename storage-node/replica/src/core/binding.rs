//! A follower's binding to its leader, and the election that follows when the binding ends: see
//! `docs/internals/leases.md`.
//!
//! Promises are made between nodes, but votes are cast by replicas. A binding connects the two: the follower neither
//! votes nor campaigns while its node's promise to the leader's node lasts. The follower reports the binding in its
//! answers, and the leader then counts that follower towards its lease.
//!
//! Invariant: a reported binding lasts until its promise expires, or until the leader of its term has no lease any
//! more, because that leader has sent a release, has begun a transfer, or has a successor.

use super::Replica;
use crate::options::LEASE_PROMISE_MAX;
use crate::support::{Support, SupportEpoch};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use rangedb_types::{MonotonicTime, NodeId, Replica as Member, ReplicaId, ReplicaRole};
use std::sync::Arc;

/// The ticks between the campaigns of two followers that have lost their leader, besides a round trip: they learn
/// of the loss at different times, and the request of the first has to reach the second.
const CAMPAIGN_GAP_TICKS: usize = 2;

/// A follower's commitment to the leader of one term: the follower neither votes nor campaigns while it is bound.
pub(super) struct Binding {
    pub term: u64,
    pub leader: ReplicaId,
    pub node_id: NodeId,
    pub promise: Arc<Support>,
}

impl Replica {
    /// Binds this follower to the leader of the present term, whose message has arrived in `epoch`.
    pub(super) fn bind(&mut self, leader: ReplicaId, node_id: NodeId, epoch: SupportEpoch) {
        debug_assert!(
            !self.is_leader() && self.leader_id() == Some(leader),
            "a follower binds itself only to its leader"
        );
        let term = self.term();
        let is_same = |it: &Binding| (it.term, it.promise.epoch()) == (term, epoch);
        if self.elections.binding.as_ref().is_some_and(is_same)
            || term <= self.elections.released_term
            || !self.is_initialised()
        {
            return;
        }
        if let Some(promise) = self.support.promise_to(node_id).filter(|it| it.epoch() == epoch) {
            self.elections.binding = Some(Binding { term, leader, node_id, promise });
        }
    }

    /// The support epoch to attach to an outgoing message, which shows the leader that this follower is bound. `None`
    /// unless the message answers an append or a heartbeat of that leader.
    pub fn bound_epoch(&self, message: &Message) -> Option<SupportEpoch> {
        let binding = self.elections.binding.as_ref()?;
        let is_answer = matches!(
            message.get_msg_type(),
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
        );
        (is_answer && (message.term, message.to) == (binding.term, binding.leader.get()))
            .then(|| binding.promise.epoch())
    }

    /// Drops a binding of an earlier term. Call only after a message which proves that the old leader has no lease.
    pub(super) fn drop_outdated_binding(&mut self) {
        let term = self.term();
        self.elections.binding.take_if(|binding| binding.term < term);
    }

    /// Records that the leader of `term` has released this follower. [`Self::review_binding`] then ends the binding.
    pub(super) fn release(&mut self, term: u64) {
        if term <= self.term() {
            self.elections.released_term = self.elections.released_term.max(term);
        }
    }

    /// True if this follower's binding, its commitment not to vote, is to its current leader and not an earlier one.
    pub(super) fn follows_by_binding(&self) -> bool {
        self.elections.binding.as_ref().is_some_and(|binding| self.follows(binding))
    }

    fn follows(&self, binding: &Binding) -> bool {
        self.term() == binding.term && self.leader_id() == Some(binding.leader)
    }

    /// True if this replica is bound by a promise that has not run out.
    pub fn is_bound(&self, now: MonotonicTime) -> bool {
        self.elections.binding.as_ref().is_some_and(|binding| binding.promise.is_valid(now))
    }

    /// True if [`Self::review_binding`] may end the binding.
    pub(super) fn must_review_binding(&self, now: MonotonicTime) -> bool {
        let binding = self.elections.binding.as_ref();
        binding
            .is_some_and(|it| it.term <= self.elections.released_term || !it.promise.is_valid(now))
    }

    /// Ends the binding if the leader has released it or its promise has expired, and sets the election timer.
    pub(super) fn review_binding(&mut self, now: MonotonicTime) {
        let released_term = self.elections.released_term;
        let is_over = |it: &mut Binding| it.term <= released_term || it.promise.end_if_over(now);
        let Some(binding) = self.elections.binding.take_if(is_over) else { return };
        self.wake(now);
        self.elections.last_leader_contact = now;
        if !self.follows(&binding) {
            return;
        }
        let may_return = binding.term > released_term
            && (self.options.election_timeout() > LEASE_PROMISE_MAX
                || self.support.is_promised_again(binding.node_id, &binding.promise, now));
        // The replica waits a whole election timeout if its leader may still be alive, or if the range is frozen: a
        // frozen range has usually lost its leader to the merge, which is about to remove this replica too.
        if may_return || self.frozen {
            self.node.raft.election_elapsed = 0;
        } else {
            // The leader is cleared because raft-rs would otherwise ignore candidates for an election timeout.
            self.node.raft.leader_id = raft::INVALID_ID;
            self.node.raft.election_elapsed =
                self.elapsed_ticks_for_turn(|it| it.replica_id != binding.leader);
        }
    }

    /// The value to give the election timer so that the voters campaign one after another, and do not split the vote.
    ///
    /// The voters that `may_lead` accepts are ordered differently in each range. The first one campaigns at its next
    /// tick, and each further one `CAMPAIGN_GAP_TICKS` later.
    fn elapsed_ticks_for_turn(&self, may_lead: impl Fn(&Member) -> bool) -> usize {
        let voters = self.descriptor.replicas.iter().filter(|it| it.role != ReplicaRole::Learner);
        let ids = voters.filter(|it| may_lead(it)).map(|it| it.replica_id);
        let count = ids.clone().count().max(1) as u64;
        let position = ids.filter(|id| *id < self.replica_id).count() as u64;
        let turn = ((position + self.descriptor.range_id.get() % count) % count) as usize;
        let gap = CAMPAIGN_GAP_TICKS + usize::from(self.round_trip_ticks());
        self.node.raft.randomized_election_timeout().saturating_sub(gap * turn + 1)
    }

    /// Brings this replica's campaign forward after the pre-vote request of a candidate with an older log, which may be
    /// unable to win. All voters get that request at the same time, so their campaigns are staggered.
    pub(super) fn outrun_stale_candidate(
        &mut self,
        candidate: ReplicaId,
        (index, log_term): (u64, u64),
        now: MonotonicTime,
    ) {
        let raft = &self.node.raft;
        if raft.leader_id != raft::INVALID_ID
            || raft.state == StateRole::Candidate
            || raft.raft_log.is_up_to_date(index, log_term)
        {
            return;
        }
        let elapsed = self.elapsed_ticks_for_turn(|it| {
            it.replica_id == self.replica_id
                || (it.replica_id != candidate && self.support.status(it.node_id, now).is_reachable)
        });
        self.node.raft.election_elapsed = self.node.raft.election_elapsed.max(elapsed);
    }

    /// Postpones this replica's campaign after it has granted a pre-vote, until the request for the vote can have arrived.
    /// Over long links, random timeouts alone would often split the vote. If two pre-votes cross, the longer log goes on,
    /// or else the lower id.
    pub(super) fn yield_to_distant_candidate(
        &mut self,
        candidate: ReplicaId,
        term: u64,
        (index, log_term): (u64, u64),
    ) {
        let round_trip = usize::from(self.round_trip_ticks());
        let raft = &mut self.node.raft;
        let (own_term, own_log) =
            (raft.term, (raft.raft_log.last_term(), raft.raft_log.last_index()));
        let has_granted =
            raft.leader_id == raft::INVALID_ID && term > own_term && (log_term, index) >= own_log;
        if round_trip == 0 || !has_granted {
            return;
        }
        if raft.state != StateRole::PreCandidate {
            let latest =
                raft.randomized_election_timeout().saturating_sub(CAMPAIGN_GAP_TICKS + round_trip);
            raft.election_elapsed = raft.election_elapsed.min(latest);
        } else if (log_term, index) > own_log || candidate < self.replica_id {
            raft.become_follower(own_term, raft::INVALID_ID);
        }
    }

    /// Makes the leader stop counting this follower towards its lease. A follower cannot withdraw a binding, so its
    /// node begins a new support epoch, and the promise of the old epoch expires.
    pub(super) fn renounce_binding(&mut self) {
        if let Some(binding) = &self.elections.binding {
            self.support.renew_epoch(binding.node_id);
        }
    }
}
