//! Votes and campaigns: when this replica must not vote for a candidate, and when it must not campaign.

use super::Replica;
use super::binding::Binding;
use super::rejoining::Rejoining;
use crate::options::LEASE_PROMISE_MAX;
use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, StateRole};
use rangedb_raft_log::LogPosition;
use rangedb_types::{MonotonicTime, ReplicaRole, invariant};

/// With slow disks, the election timeout is extended by the time of this many syncs: the candidate's, a voter's, and
/// one that the voter already has in progress.
const SYNCS_PER_ELECTION: u32 = 3;

/// State that restricts the votes and campaigns of this replica.
///
/// Invariant: the replica does not help to elect another leader as long as it may have promised a leader not to, and it
/// neither campaigns nor votes for a candidate without its lost entries until it has recovered them.
#[derive(Default)]
pub(super) struct ElectionState {
    /// When the replica was started in this process.
    pub started: MonotonicTime,
    /// No promise from before the start of this process binds the replica: a split created it, it was uninitialised and
    /// started without a log, or it has led since. It may therefore vote without waiting for earlier promises to expire.
    pub has_no_earlier_promises: bool,
    /// No log of the replica was found when it was started. So it has never answered a message, because its term
    /// would have been written to the log before.
    pub started_without_log: bool,
    pub binding: Option<Binding>,
    /// The newest term whose leader has released this replica. A delayed message of that term, or of an earlier one,
    /// must not bind the replica again.
    pub released_term: u64,
    /// When the last message of a leader arrived, or the last stale check was started.
    pub last_leader_contact: MonotonicTime,
    /// The last position that this replica had acknowledged. Set only while its log lacks acknowledged entries.
    pub lost_entries: Option<LogPosition>,
    /// Set while a power failure may have cost the replica entries that it had acknowledged without a sync.
    pub rejoining: Option<Rejoining>,
    /// When the election timer last advanced.
    timer_advanced: MonotonicTime,
}

impl ElectionState {
    pub fn new(now: MonotonicTime) -> Self {
        Self { started: now, last_leader_contact: now, timer_advanced: now, ..Self::default() }
    }
}

impl Replica {
    /// Records that no log of this replica was found when it was started.
    pub fn set_started_without_log(&mut self) {
        self.elections.started_without_log = true;
    }

    /// True if the message asks for a vote, or asks this replica to campaign, and must be ignored.
    pub(super) fn must_ignore_candidate(&self, message: &Message, now: MonotonicTime) -> bool {
        let is_timeout_now = match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => false,
            MessageType::MsgTimeoutNow => true,
            _ => return false,
        };
        let cannot_lead = !self.is_initialised() || self.is_apply_blocked();
        self.must_not_vote(now)
            || (is_timeout_now && cannot_lead)
            || self.may_lack_lost_entries(message)
            || self.would_break_promise(message)
    }

    /// True while the replica may have forgotten a promise or an acknowledged entry.
    fn must_not_vote(&self, now: MonotonicTime) -> bool {
        (self.is_in_start_up_silence(now) && !self.elections.has_no_earlier_promises)
            || self.is_rejoining()
    }

    /// The current term, and the id of the replica that this one has voted for in that term.
    pub(super) fn vote(&self) -> (u64, u64) {
        (self.term(), self.node.raft.vote)
    }

    /// Asserts that raft-rs has not cast a forbidden vote while handling a message. `before` is the earlier result of
    /// [`Self::vote`].
    pub(super) fn assert_may_vote(&self, before: (u64, u64), now: MonotonicTime) {
        let has_voted = self.vote() != before && self.node.raft.vote != raft::INVALID_ID;
        invariant!(
            !(has_voted && self.must_not_vote(now)),
            "a replica does not vote just after a restart, or while it rejoins"
        );
    }

    fn would_break_promise(&self, message: &Message) -> bool {
        let is_vote_request = matches!(
            message.get_msg_type(),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
        );
        // Vote requests of the current term count too, not only those of later terms: a bound follower may have learned
        // the candidate's term from another message before the request arrived.
        is_vote_request
            && message.term >= self.term()
            && message.context != CAMPAIGN_TRANSFER
            && self.elections.binding.is_some()
    }

    /// By how many ticks the election timer advances at this tick: by one, unless this node or a majority has slow
    /// disks (`docs/internals/slow-disks.md`).
    pub(super) fn take_timer_ticks(&mut self, now: MonotonicTime) -> u32 {
        let voters = self.descriptor.replicas.iter().filter(|it| it.role != ReplicaRole::Learner);
        let needed = voters.clone().count() / 2;
        let others = voters.filter(|it| it.replica_id != self.replica_id).map(|it| it.node_id);
        let blocked = self.support.blocked_time_with(others, needed, now);
        let ticks = if blocked.is_zero() {
            1
        } else {
            let timeout = self.options.election_timeout();
            let slow_timeout = timeout + blocked * SYNCS_PER_ELECTION;
            let tick = self.options.tick.mul_f64(slow_timeout.div_duration_f64(timeout));
            // A Raft thread that is always syncing ticks only once per sync. Candidates make up for the missed ticks.
            // Followers do not, because their staggered campaigns would then coincide.
            let is_campaigning =
                matches!(self.node.raft.state, StateRole::PreCandidate | StateRole::Candidate);
            let ticks_max = if is_campaigning { SYNCS_PER_ELECTION } else { 1 };
            let passed = now.since(self.elections.timer_advanced);
            (1..=ticks_max).rev().find(|ticks| tick * *ticks <= passed).unwrap_or(0)
        };
        if ticks > 0 {
            self.elections.timer_advanced = now;
        }
        ticks
    }

    /// The whole ticks in a round trip to the most distant other replica.
    pub(super) fn round_trip_ticks(&self) -> u8 {
        let round_trips =
            self.descriptor.replicas.iter().map(|it| self.support.round_trip(it.node_id));
        let longest = round_trips.max().unwrap_or_default();
        u8::try_from(longest.as_micros() / self.options.tick.as_micros().max(1)).unwrap_or(u8::MAX)
    }

    /// True if the next tick of raft-rs must be skipped, because it could start an election in breach of a promise.
    pub(super) fn must_not_campaign(&self, now: MonotonicTime) -> bool {
        let raft = &self.node.raft;
        let would_campaign = raft.election_elapsed + 1 >= raft.randomized_election_timeout();
        let has_promised = would_campaign && self.elections.binding.is_some();
        !self.is_leader() && (self.is_in_start_up_silence(now) || has_promised)
    }

    /// After a start, the replica neither votes nor campaigns for the maximum length of a promise, because it may
    /// have made a promise before the restart.
    fn is_in_start_up_silence(&self, now: MonotonicTime) -> bool {
        !self.is_sole_voter() && now.since(self.elections.started) < LEASE_PROMISE_MAX
    }

    /// True if no leader has contacted this replica for a long time, at most once per `peer_down_after`. Then the
    /// replica may have been removed, or its range merged, without its knowledge (TiKV: stale peer check).
    /// Candidates learn of this from other replicas, but a learner never campaigns, and after a merge there is no
    /// other replica left.
    pub fn take_stale_check(&mut self, now: MonotonicTime) -> bool {
        let is_stale = self.is_initialised()
            && !self.is_leader()
            && now.since(self.elections.last_leader_contact) > self.options.peer_down_after;
        if is_stale {
            self.elections.last_leader_contact = now;
        }
        is_stale
    }
}
