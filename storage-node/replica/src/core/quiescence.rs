//! A replica ticks only while it has work; otherwise it is quiescent (CockroachDB: quiescence; TiKV: hibernated
//! regions). Each replica decides that alone: see `docs/internals/leases.md`.
//!
//! Any input wakes a replica. The host also wakes those that share a range with a node whose
//! [status](crate::support::NodeStatus) has changed.

use super::Replica;
use super::rejoining::is_about_rejoining;
use crate::input::Input;
use crate::lease::is_majority;
use raft::ProgressState;
use raft::eraftpb::MessageType;
use rangedb_types::{MonotonicTime, Replica as Member};

/// After a leader is woken, this many ticks are withheld from raft-rs, so that a single write to an idle range causes
/// no heartbeats.
const TICKS_WITHOUT_HEARTBEATS: u32 = 2;

#[derive(Default)]
pub(super) struct QuiescenceState {
    is_quiescent: bool,
    /// The number of ticks as leader since the replica was quiescent.
    active_ticks: u32,
}

/// What a leader without pending work has to do for one follower.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FollowerNeed {
    /// The follower's node is unreachable, so the leader can do nothing until it returns.
    Unreachable,
    /// The follower lacks entries or is not bound, so the leader must keep sending heartbeats.
    Heartbeats,
    /// The follower is bound and has the whole log. It only needs to learn the commit index.
    CommitNotice,
}

impl Replica {
    pub const fn is_quiescent(&self) -> bool {
        self.quiescence.is_quiescent
    }

    /// Makes a replica quiescent that was just loaded. The host wakes the loaded replicas gradually.
    pub fn start_quiescent(&mut self) {
        self.quiescence.is_quiescent = true;
    }

    /// Ends quiescence: the replica ticks again until it finds that it has no work.
    pub fn wake(&mut self, now: MonotonicTime) {
        if std::mem::take(&mut self.quiescence.is_quiescent) {
            // A leader sends nothing to a quiescent follower, so that time must not count towards a stale check.
            self.elections.last_leader_contact = now;
        }
    }

    pub(super) fn wake_for(&mut self, input: &Input, now: MonotonicTime) {
        // A leader stays quiescent for late answers to its own heartbeats, because they need no action.
        let is_late_answer = input.message().is_some_and(|message| {
            message.get_msg_type() == MessageType::MsgHeartbeatResponse
                && message.term == self.term()
                && !is_about_rejoining(message)
        });
        if !(is_late_answer && self.is_leader()) {
            self.wake(now);
        }
    }

    /// Makes a bound follower without work quiescent. It needs no election timer: it is woken by the leader's next
    /// message, or when the promise to the leader's node expires.
    pub(super) fn quiesce_idle_follower(&mut self) {
        if self.follows_by_binding() {
            self.quiescence.is_quiescent = !self.frozen
                && !self.is_apply_blocked()
                && !self.is_rejoining()
                && !self.is_sole_voter()
                && !self.has_deferred_entries()
                && self.elections.lost_entries.is_none();
        }
    }

    pub(super) fn tick_leader(&mut self, now: MonotonicTime) {
        self.quiescence.active_ticks = self.quiescence.active_ticks.saturating_add(1);
        let descriptor = std::sync::Arc::clone(&self.descriptor);
        let others = descriptor.replicas.iter().filter(|it| it.replica_id != self.replica_id);
        let needs: Vec<_> = others.map(|member| (*member, self.need_of(member, now))).collect();
        if self.has_no_pending_work() && self.may_leave_alone(&needs) {
            return self.quiesce_leader(&needs);
        }
        for (member, need) in needs {
            if need != FollowerNeed::Unreachable {
                self.keep_in_contact(member.replica_id, self.quiescence.active_ticks == 1);
            }
        }
        let timer_advances = self.take_timer_ticks(now) > 0;
        if self.quiescence.active_ticks > TICKS_WITHOUT_HEARTBEATS {
            // With slow disks the election timer, which triggers the quorum check, must skip some ticks. It is set back
            // instead of skipping the whole tick, so that heartbeats keep their pace.
            let elapsed = &mut self.node.raft.election_elapsed;
            *elapsed = elapsed.saturating_sub(usize::from(!timer_advances));
            self.node.tick();
        }
        if timer_advances {
            self.limit_leader_transfer();
        }
        self.decline_impossible_snapshot_requests();
    }

    fn need_of(&self, member: &Member, now: MonotonicTime) -> FollowerNeed {
        let progress = self.node.raft.prs().get(member.replica_id.get());
        let has_whole_log = progress.is_some_and(|progress| {
            progress.matched == self.last_index()
                && progress.state != ProgressState::Snapshot
                && progress.pending_request_snapshot == raft::INVALID_INDEX
        });
        if !self.support.status(member.node_id, now).is_reachable {
            FollowerNeed::Unreachable
        } else if has_whole_log && self.is_follower_bound(member.replica_id) {
            FollowerNeed::CommitNotice
        } else {
            FollowerNeed::Heartbeats
        }
    }

    /// True if the followers allow the leader to become quiescent: none needs heartbeats, and a majority is reachable.
    /// Without a majority the leader goes on ticking, so that raft-rs makes it step down.
    fn may_leave_alone(&self, needs: &[(Member, FollowerNeed)]) -> bool {
        let own = self.descriptor.replica(self.replica_id).map(|member| (member.role, true));
        let others = needs.iter().map(|(it, need)| (it.role, *need != FollowerNeed::Unreachable));
        needs.iter().all(|(_, need)| *need != FollowerNeed::Heartbeats)
            && is_majority(others.chain(own))
    }

    fn quiesce_leader(&mut self, needs: &[(Member, FollowerNeed)]) {
        let last = self.last_position();
        for (member, need) in needs {
            if *need == FollowerNeed::CommitNotice {
                self.notify_commit(*member, last);
            }
        }
        self.quiescence = QuiescenceState { is_quiescent: true, active_ticks: 0 };
        // Once it is woken, the leader has one election timeout to hear from a majority.
        let raft = &mut self.node.raft;
        raft.election_elapsed = 0;
        raft.mut_prs().iter_mut().for_each(|(_, progress)| progress.recent_active = false);
        raft.maybe_free_inflight_buffers();
    }

    /// True if this replica is an established leader without pending work.
    fn has_no_pending_work(&self) -> bool {
        self.leadership_established()
            && self.is_log_applied()
            && self.proposals.is_empty()
            && self.reads.is_empty()
            && self.log_retention.snapshots_sending.is_empty()
            && self.node.raft.lead_transferee.is_none()
            && self.node.raft.msgs.is_empty()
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
}
