//! Quiescence of idle ranges: no ticks, no heartbeats, no rounds, until the range is used again (CockroachDB:
//! quiescence; TiKV: hibernated regions).
//!
//! The leader becomes quiescent after the range was idle for some time and every follower has the whole log. It
//! sends its term and last index to the followers, and a follower at the same point becomes quiescent as well. The
//! lease is not renewed meanwhile, so the first read after quiescence needs a quorum. Any message, proposal or read
//! wakes a replica.
//!
//! Heartbeats between nodes replace those of quiescent ranges: a follower is woken when the node of its leader is
//! silent. Only then does the quiescent time count towards its election timeout. As long as the leader's node sends
//! heartbeats, the follower keeps its promise not to vote.

use super::Replica;
use super::rejoining::is_about_rejoining;
use crate::input::{Input, QuiescePoint};
use raft::eraftpb::MessageType;
use rangedb_types::{FeatureLevel, MonotonicTime, NodeId, ReplicaId, ReplicaRole};

/// The quiescence on which a leader and its followers have agreed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quiescence {
    pub point: QuiescePoint,
    pub is_leader: bool,
    /// On the leader: followers that were down, and may be at another point.
    pub lagging: Vec<ReplicaId>,
    /// How many followers are a majority together with the leader (`docs/closed-timestamps.md`).
    pub followers_needed: usize,
}

/// Invariant: `agreed` is only set while `since` is.
#[derive(Default)]
pub(super) struct QuiescenceState {
    /// When the replica became quiescent.
    since: Option<MonotonicTime>,
    /// `None` also if the replica is quiescent because it was just loaded.
    agreed: Option<Quiescence>,
    /// The number of ticks since the range was last used.
    pub idle_ticks: u32,
}

impl Replica {
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        self.quiescence.since.is_some()
    }

    /// The quiescence on which leader and followers have agreed. `None` also if the replica is quiescent because it
    /// was just loaded.
    #[must_use]
    pub fn quiescence(&self) -> Option<&Quiescence> {
        self.quiescence.agreed.as_ref()
    }

    /// Makes a replica quiescent that was just loaded. The host wakes the loaded replicas gradually.
    pub fn start_quiescent(&mut self, now: MonotonicTime) {
        self.quiescence.since = Some(now);
    }

    /// Records a use of the range that did not involve this replica's core: a read under the lease.
    pub fn record_use(&mut self) {
        self.quiescence.idle_ticks = 0;
    }

    /// Makes the leader quiescent if the range is idle. `is_silent` returns whether a node has not sent heartbeats
    /// for a long time: followers there need not agree if they are down.
    pub fn quiesce(
        &mut self,
        now: MonotonicTime,
        is_silent: impl Fn(NodeId) -> bool,
    ) -> Option<QuiescePoint> {
        if self.quiescence.idle_ticks < self.options.quiesce_ticks
            || !self.has_no_pending_work()
            || !self.can_close_while_quiescent()
        {
            return None;
        }
        let lagging = self.followers_to_ignore(now, is_silent)?;
        let point = QuiescePoint { term: self.term(), index: self.last_index() };
        self.quiescence.since = Some(now);
        let followers_needed = self.voter_count() / 2;
        self.quiescence.agreed =
            Some(Quiescence { point, is_leader: true, lagging, followers_needed });
        Some(point)
    }

    /// True if timestamps of the range can be closed during quiescence (`docs/closed-timestamps.md`). Followers of
    /// feature level 1 assume that they and the leader are a majority.
    fn can_close_while_quiescent(&self) -> bool {
        let voters = self.voter_count();
        let has_learners = voters < self.descriptor.replicas.len();
        let is_supported = voters <= 3 || self.feature_gate.is_active(FeatureLevel::SECOND);
        voters == 1 || (!has_learners && is_supported)
    }

    fn voter_count(&self) -> usize {
        self.descriptor.replicas.iter().filter(|member| member.role != ReplicaRole::Learner).count()
    }

    /// True if this replica is an established leader without pending work.
    fn has_no_pending_work(&self) -> bool {
        self.leadership_established()
            && !self.is_busy()
            && self.is_log_applied()
            && self.proposals.is_empty()
            && self.reads.is_empty()
            && self.leadership.pending_boundary_change.is_none()
            && self.log_retention.snapshots_sending.is_empty()
            && !self.descriptor.is_joint()
            && !self.node.raft.has_pending_conf()
            && self.node.raft.lead_transferee.is_none()
    }

    /// True if the whole log is committed and applied, and the range is not frozen.
    fn is_log_applied(&self) -> bool {
        let last = self.last_index();
        !self.frozen
            && !self.is_apply_blocked()
            && self.is_all_applied()
            && self.apply.applied.index == last
            && self.node.raft.raft_log.committed == last
    }

    /// The followers that need not agree because they are down. `None` if any other follower lacks entries or was
    /// silent.
    fn followers_to_ignore(
        &self,
        now: MonotonicTime,
        is_silent: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<ReplicaId>> {
        let last = self.last_index();
        let down = self.down(now);
        let mut ignored = Vec::new();
        let own = self.replica_id.get();
        for (id, progress) in self.node.raft.prs().iter().filter(|(id, _)| **id != own) {
            let id = ReplicaId(*id);
            let node = self.descriptor.replica(id).map(|member| member.node_id);
            if node.is_some_and(&is_silent) && down.contains(&id) {
                ignored.push(id);
                continue;
            }
            let contact = self.leadership.last_contact.get(&id.get()).copied();
            let is_in_contact =
                contact.is_some_and(|at| now.since(at) < self.options.election_timeout());
            if progress.matched != last || !is_in_contact {
                return None;
            }
        }
        Some(ignored)
    }

    /// Makes a follower quiescent after its leader, if it is at the same point.
    pub(super) fn follow_quiesce(
        &mut self,
        from: ReplicaId,
        point: QuiescePoint,
        now: MonotonicTime,
    ) {
        let agrees = !self.is_leader()
            && !self.is_rejoining()
            && self.leader_id() == Some(from)
            && self.term() == point.term
            && self.last_index() == point.index
            && self.is_log_applied();
        if agrees {
            self.quiescence.since = Some(now);
            let (lagging, followers_needed) = (Vec::new(), self.voter_count() / 2);
            self.quiescence.agreed =
                Some(Quiescence { point, is_leader: false, lagging, followers_needed });
        }
    }

    /// True if the input does not wake a quiescent replica.
    pub(super) fn is_ignored_while_quiescent(&self, input: &Input) -> bool {
        match input {
            // The last answers to the leader's heartbeats, and a request to rejoin that has reached a follower.
            Input::Message(message) => {
                message.get_msg_type() == MessageType::MsgHeartbeatResponse
                    && message.term == self.term()
                    && !(self.is_leader() && is_about_rejoining(message))
            }
            Input::Unreachable(_) | Input::Quiesce { .. } => true,
            _ => false,
        }
    }

    /// Restarts the idle time if the input shows that the range is used.
    pub(super) fn record_activity(&mut self, input: &Input) {
        let is_idle = match input {
            Input::Message(message) if is_about_rejoining(message) => false,
            Input::Message(message) => matches!(
                message.get_msg_type(),
                MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse
            ),
            Input::Unreachable(_) | Input::Quiesce { .. } | Input::ConfirmLeadership(_) => true,
            _ => false,
        };
        if !is_idle {
            self.quiescence.idle_ticks = 0;
        }
    }

    /// Ends the quiescence. `leader_silent`: the node of this follower's leader has not sent heartbeats for at least an
    /// election timeout, so the promise to that leader has expired.
    pub fn wake(&mut self, now: MonotonicTime, leader_silent: bool) {
        let Some(since) = self.quiescence.since.take() else { return };
        self.quiescence.agreed = None;
        self.quiescence.idle_ticks = 0;
        // The leader was not expected to send messages during quiescence.
        self.elections.last_leader_contact = now;
        if self.is_leader() {
            // The leader starts a round, and has a full election timeout to get answers from a quorum.
            self.leadership.ticks_to_lease_renewal = 0;
            self.node.raft.election_elapsed = 0;
        } else if leader_silent {
            let ticks = now.since(since).as_nanos() / self.options.tick.as_nanos().max(1);
            // One tick less, because the next tick may follow immediately.
            let ticks = usize::try_from(ticks).unwrap_or(usize::MAX).saturating_sub(1);
            let elapsed = self.node.raft.election_elapsed.saturating_add(ticks);
            self.node.raft.election_elapsed = elapsed.min(self.options.election_ticks);
        }
    }
}
