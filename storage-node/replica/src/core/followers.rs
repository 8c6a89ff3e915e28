//! The leader's view of its followers: their progress, their bindings, and the notices that they get.

use super::Replica;
use crate::input::Notice;
use crate::lease::Backing;
use crate::support::{Support, SupportEpoch};
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};
use rangedb_raft_log::LogPosition;
use rangedb_types::{MonotonicTime, Replica as Member, ReplicaId};
use std::sync::Arc;

/// A follower that lacks at most this many entries counts as caught up.
const CAUGHT_UP_LAG_MAX: u64 = 1000;

/// What a leader knows about another member in its term.
pub(super) struct Follower {
    member: Member,
    last_message: Option<MonotonicTime>,
    /// The support epoch of the follower's node to which the follower has reported that it is bound.
    binding: Option<Arc<Support>>,
    /// The index in the last commit notice sent to the follower. A new binding resets it, because notices may have been
    /// lost with the old support epoch.
    notified_commit: u64,
    /// The `needed_after` of that notice.
    notified_needed: u64,
}

impl Follower {
    const fn new(member: Member) -> Self {
        Self { member, last_message: None, binding: None, notified_commit: 0, notified_needed: 0 }
    }
}

impl Replica {
    fn follower(&self, id: ReplicaId) -> Option<&Follower> {
        self.leadership.followers.iter().find(|it| it.member.replica_id == id)
    }

    fn follower_mut(&mut self, id: ReplicaId) -> Option<&mut Follower> {
        self.leadership.followers.iter_mut().find(|it| it.member.replica_id == id)
    }

    /// Updates the list of followers from the descriptor, and releases the members that have left the range.
    pub(super) fn update_followers(&mut self) {
        let Some(term) = self.leadership.term else { return };
        let mut before = std::mem::take(&mut self.leadership.followers);
        let others = self.descriptor.replicas.iter().filter(|it| it.replica_id != self.replica_id);
        for &member in others {
            let known =
                before.extract_if(.., |it| it.member.replica_id == member.replica_id).next();
            let new = Follower::new(member);
            self.leadership.followers.push(Follower { member, ..known.unwrap_or(new) });
        }
        self.notices.extend(before.iter().map(|it| (it.member, Notice::Release { term })));
        self.update_lease();
    }

    /// Releases all followers of a leadership that has ended.
    pub(super) fn release_followers(&mut self, term: u64) {
        let followers = std::mem::take(&mut self.leadership.followers);
        self.notices.extend(followers.iter().map(|it| (it.member, Notice::Release { term })));
        self.leadership.lease.members = None;
    }

    fn update_lease(&mut self) {
        let backing = |member: &Member| match self.follower(member.replica_id) {
            _ if member.replica_id == self.replica_id => Backing::Leader,
            Some(Follower { binding: Some(support), .. }) => Backing::Bound(Arc::clone(support)),
            _ => Backing::None,
        };
        let members = self.descriptor.replicas.iter().map(|it| (it.role, backing(it))).collect();
        self.leadership.lease.members = Some(members);
    }

    pub(super) fn record_message_of(&mut self, id: ReplicaId, now: MonotonicTime) {
        if let Some(follower) = self.follower_mut(id) {
            follower.last_message = Some(now);
        }
    }

    /// Records that a follower has named its binding in an answer of this leader's term.
    pub(super) fn record_binding(&mut self, id: ReplicaId, epoch: SupportEpoch) {
        let Some(Follower { member, binding, .. }) = self.follower(id) else { return };
        if binding.as_ref().is_some_and(|it| it.epoch() == epoch && !it.has_ended()) {
            return;
        }
        let support = self.support.support_of(member.node_id).filter(|it| it.epoch() == epoch);
        if let Some(support) = support
            && let Some(follower) = self.follower_mut(id)
        {
            (follower.binding, follower.notified_commit) = (Some(support), 0);
            self.update_lease();
        }
    }

    /// True if the follower is bound to the newest support epoch of its node.
    pub(super) fn is_follower_bound(&self, id: ReplicaId) -> bool {
        self.follower(id).and_then(|it| it.binding.as_ref()).is_some_and(|it| !it.has_ended())
    }

    /// The leader's tick for one follower on a reachable node. A bound follower sends nothing, so it is marked as
    /// active for the quorum check of raft-rs.
    ///
    /// `is_first` is set at the first tick after the leader was woken. An unbound or paused follower then gets a
    /// heartbeat at once, which raft-rs would send only some ticks later.
    pub(super) fn keep_in_contact(&mut self, id: ReplicaId, is_first: bool) {
        let is_bound = self.is_follower_bound(id);
        let raft = &mut self.node.raft;
        let (from, term, committed) = (raft.id, raft.term, raft.raft_log.committed);
        let Some(progress) = raft.mut_prs().get_mut(id.get()) else { return };
        progress.recent_active |= is_bound;
        let is_paused = progress.state == ProgressState::Probe && progress.paused;
        if is_first && (!is_bound || is_paused) {
            let mut heartbeat = Message::default();
            heartbeat.set_msg_type(MessageType::MsgHeartbeat);
            (heartbeat.from, heartbeat.to, heartbeat.term) = (from, id.get(), term);
            heartbeat.commit = progress.matched.min(committed);
            raft.msgs.push(heartbeat);
        }
    }

    /// Queues a commit notice for a follower, unless one for this index was sent already.
    pub(super) fn notify_commit(&mut self, member: Member, committed: LogPosition) {
        let needed_after = self.announce_needed_after();
        let Some(follower) = self.follower_mut(member.replica_id) else { return };
        if std::mem::replace(&mut follower.notified_commit, committed.index) < committed.index {
            follower.notified_needed = needed_after;
            self.notices.push((member, Notice::Commit { committed, needed_after }));
        }
    }

    /// Repeats the commit notices of an idle range if the needed part of the log has changed, because no other message
    /// would end the followers' keeping.
    ///
    /// Call before each log compaction. True if notices were queued.
    pub fn repeat_commit_notices(&mut self) -> bool {
        if self.is_busy() || !self.is_leader() || self.leadership.term != Some(self.term()) {
            return false;
        }
        let committed = self.last_position();
        let (needed_after, queued) = (self.announce_needed_after(), self.notices.len());
        for follower in &mut self.leadership.followers {
            if follower.notified_commit == committed.index
                && std::mem::replace(&mut follower.notified_needed, needed_after) != needed_after
            {
                self.notices.push((follower.member, Notice::Commit { committed, needed_after }));
            }
        }
        self.notices.len() > queued
    }

    /// Takes the queued notices. The host must first publish the lease and send the messages of the last `ready`,
    /// because a follower may vote as soon as it receives a release.
    pub fn take_notices(&mut self) -> Vec<(Member, Notice)> {
        std::mem::take(&mut self.notices)
    }

    /// The followers that have (nearly) the whole log. Empty unless this replica leads.
    ///
    /// The decision is based on acknowledged entries, not on raft-rs' replication state: a follower that has received a
    /// snapshot up to the end of the log stays in the probing state until the next entry, which may never come.
    pub fn caught_up(&self) -> Vec<ReplicaId> {
        self.followers(|_, progress, last| {
            progress.state != ProgressState::Snapshot
                && progress.pending_request_snapshot == raft::INVALID_INDEX
                && progress.matched > 0
                && progress.matched + CAUGHT_UP_LAG_MAX >= last
        })
    }

    /// True if a follower on a reachable node needs truncated entries, has requested a snapshot, or is receiving one.
    pub fn has_follower_without_log(&self, now: MonotonicTime) -> bool {
        let truncated = self.node.store().truncated.index;
        let without_log = self.followers(|_, progress, _| {
            progress.state == ProgressState::Snapshot
                || progress.pending_request_snapshot != raft::INVALID_INDEX
                || progress.next_idx <= truncated
        });
        let mut members = without_log.into_iter().filter_map(|id| self.descriptor.replica(id));
        members.any(|member| self.support.status(member.node_id, now).is_reachable)
    }

    /// The followers that were out of contact for a long time. Empty unless this replica leads.
    pub fn down(&self, now: MonotonicTime) -> Vec<ReplicaId> {
        self.followers(|id, _, _| {
            let follower = self.follower(ReplicaId(id));
            match follower.and_then(|it| self.last_contact(it)) {
                Some(contact) => now.since(contact) > self.options.peer_down_after,
                // The follower was never in contact. If its node is already down, that counts at once, because no
                // further change of the node's status will wake this leader.
                None => {
                    now.since(self.elections.started) > self.options.peer_down_after
                        || follower
                            .is_some_and(|it| self.support.status(it.member.node_id, now).is_down)
                }
            }
        })
    }

    /// When the follower was last known to be alive. An idle bound follower sends nothing, so contact with its node
    /// counts too, for as long as the support epoch of the binding lasts.
    fn last_contact(&self, follower: &Follower) -> Option<MonotonicTime> {
        let bound_until = follower.binding.as_ref().map(|support| support.until());
        follower
            .last_message
            .max(bound_until.min(self.support.last_contact(follower.member.node_id)))
    }

    fn followers(&self, filter: impl Fn(u64, &raft::Progress, u64) -> bool) -> Vec<ReplicaId> {
        if !self.is_leader() {
            return Vec::new();
        }
        let last = self.last_index();
        let progress = self.node.raft.prs().iter();
        let mut ids: Vec<_> = progress
            .filter(|(id, _)| **id != self.replica_id.get())
            .filter(|(id, progress)| filter(**id, progress, last))
            .map(|(id, _)| ReplicaId(*id))
            .collect();
        ids.sort_unstable();
        ids
    }

    /// The number of entries that the slowest follower lacks; 0 unless this replica leads.
    pub fn follower_lag(&self) -> u64 {
        let matched = self.min_matched();
        matched.map_or(0, |matched| self.last_index().saturating_sub(matched))
    }

    /// The highest index that all followers have; 0 unless this replica leads a frozen range.
    pub fn min_match_index(&self) -> u64 {
        if self.frozen { self.min_matched().unwrap_or_default() } else { 0 }
    }

    /// The highest index that all followers have. `None` unless this replica leads.
    pub(super) fn min_matched(&self) -> Option<u64> {
        if !self.is_leader() {
            return None;
        }
        self.node.raft.prs().iter().map(|(_, progress)| progress.matched).min()
    }
}
