//! Hands committed entries over to the apply threads, and handles applied ones.

use super::Replica;
use crate::apply::CommittedEntry;
use crate::apply_queue::{ApplyBudget, ApplyQueue};
use raft::eraftpb::{ConfChangeV2, Entry};
use raft::{GetEntriesContext, StateRole, Storage as _};
use rangedb_raft_log::LogPosition;
use rangedb_types::{MonotonicTime, RangeDescriptor, invariant, planted};
use std::sync::Arc;

/// The maximum size of deferred entries that are read from the log at once, unless a single entry is larger.
const READ_BYTES_MAX: u64 = 1 << 20;
/// The maximum size of the unapplied part of a replica's log. If it is exceeded, a leader rejects writes, and a
/// follower ignores appends.
pub const UNAPPLIED_BYTES_MAX: u64 = 64 << 20;
/// The largest entry whose writes may be answered at the commit. A larger entry is answered once it is applied, because
/// its memory is charged to its requests only until they are answered.
const ANSWERED_AT_COMMIT_BYTES_MAX: usize = 16 << 10;

/// How far this replica has applied its log.
///
/// Invariant: `applied.index <= handed_over <= committed`. Entries are handed over in order and without gaps. After
/// `needs_snapshot` or `halted` is set, no entry is handed over until a snapshot is installed.
pub(super) struct ApplyProgress {
    pub applied: LogPosition,
    /// The last index that was handed over to the apply threads.
    pub handed_over: u64,
    /// The last committed index that raft-rs has returned. Entries after `handed_over` are deferred: they stay in
    /// the log until the queue has capacity.
    pub committed: u64,
    pub queue: ApplyQueue,
    /// A follower defers committed entries until this time, in order to apply them in one batch.
    pub paused_until: Option<MonotonicTime>,
    /// The last message was a heartbeat whose commit index was below the end of this log. The leader may be waiting for
    /// the rest to be applied, so the next append must not set `paused_until`.
    pub awaits_commit: bool,
    /// The next entry cannot be applied here, because the state that it needs is missing. Only a snapshot helps.
    pub needs_snapshot: bool,
    /// The number of ticks since this replica last made a new request for a snapshot.
    pub snapshot_request_ticks: usize,
    /// The next entry is unknown, is damaged, or would break an invariant. Only a restart or a snapshot helps.
    pub halted: bool,
}

impl ApplyProgress {
    pub fn new(applied: LogPosition, budget: ApplyBudget) -> Self {
        Self {
            applied,
            handed_over: applied.index,
            committed: applied.index,
            queue: ApplyQueue::new(budget),
            paused_until: None,
            awaits_commit: false,
            needs_snapshot: false,
            snapshot_request_ticks: 0,
            halted: false,
        }
    }

    /// Continues at the position of an installed snapshot.
    pub fn reset(&mut self, applied: LogPosition) {
        self.applied = applied;
        self.handed_over = applied.index;
        self.committed = applied.index;
        self.queue.clear();
        self.needs_snapshot = false;
        self.halted = false;
    }
}

impl Replica {
    /// Sets the memory budget for entries that wait to be applied, which the replicas of a node share.
    pub fn with_apply_budget(mut self, budget: ApplyBudget) -> Self {
        self.apply.committed = self.apply.applied.index;
        self.apply.queue = ApplyQueue::new(budget);
        self
    }

    pub fn applied(&self) -> LogPosition {
        self.apply.applied
    }

    /// True if all committed entries are applied, or if no further entry will be applied.
    pub fn is_all_applied(&self) -> bool {
        self.is_apply_blocked()
            || (self.apply.handed_over == self.apply.applied.index && !self.has_deferred_entries())
    }

    /// True if the host must deliver `Input::Applied` at once, instead of with the next input or tick.
    ///
    /// The delay saves a wake-up. It is harmless only on a leader with at most one entry to apply, on which no read and
    /// no change of the range depends.
    pub fn awaits_applied(&self) -> bool {
        !self.leadership_established()
            || self.apply.committed > self.apply.applied.index + 1
            || !self.reads.is_empty()
            || self.leadership.pending_boundary_change.is_some()
            || self.node.raft.has_pending_conf()
    }

    /// True if committed entries wait in the log, because the apply budget is exhausted or a follower is collecting
    /// them into a batch.
    pub fn has_deferred_entries(&self) -> bool {
        self.apply.handed_over < self.apply.committed
    }

    /// Returns which of the newly committed entries go to the apply threads now. The others are deferred.
    pub(super) fn hand_over_committed(&mut self, entries: Vec<Entry>) -> Vec<CommittedEntry> {
        let Some(last) = entries.last().map(|entry| entry.index) else { return Vec::new() };
        debug_assert!(last > self.apply.committed, "Raft returns each committed entry once");
        // Deferred entries have to be applied first.
        let must_wait = self.has_deferred_entries() || self.apply.paused_until.is_some();
        self.apply.committed = last;
        if self.is_apply_blocked() || must_wait { Vec::new() } else { self.hand_over(entries) }
    }

    /// Returns deferred entries that go to the apply threads now.
    /// After an error the process must end.
    pub fn take_deferred_entries(
        &mut self,
        now: MonotonicTime,
    ) -> raft::Result<Vec<CommittedEntry>> {
        self.apply.paused_until = self.apply.paused_until.filter(|until| *until > now);
        let is_blocked =
            self.is_busy() || self.is_apply_blocked() || self.apply.paused_until.is_some();
        if is_blocked || !self.has_deferred_entries() || !self.apply.queue.has_capacity() {
            return Ok(Vec::new());
        }
        let (low, high) = (self.apply.handed_over + 1, self.apply.committed + 1);
        let context = GetEntriesContext::empty(false);
        let entries = self.node.store().entries(low, high, READ_BYTES_MAX, context)?;
        Ok(self.hand_over(entries))
    }

    /// Hands over as many entries as the apply budget allows.
    fn hand_over(&mut self, mut entries: Vec<Entry>) -> Vec<CommittedEntry> {
        entries.truncate(self.apply.queue.add(&entries));
        if let Some(last) = entries.last() {
            debug_assert!(
                entries[0].index == self.apply.handed_over + 1,
                "entries are handed over without gaps"
            );
            let log = &self.node.raft.raft_log;
            invariant!(
                last.index <= log.committed.min(log.persisted),
                "an entry is committed and in the log before it is applied and acknowledged"
            );
            self.apply.handed_over = last.index;
        }
        let with_replies = |entry: Entry| {
            let replies = self.proposals.take_replies(entry.index, entry.term);
            // A write may be answered at its commit if it is certain to be applied. Only an earlier freeze or change of
            // the version can make it fail, so all earlier entries must be applied: `handle_applied` has then dropped
            // the early replies that such a change invalidates.
            let is_next = entry.index == self.apply.applied.index + 1
                || planted!("answer-behind-unapplied-entry");
            if is_next && entry.data.len() <= ANSWERED_AT_COMMIT_BYTES_MAX {
                replies.on_commit.into_iter().for_each(|reply| reply());
            }
            CommittedEntry { entry, replies: replies.on_outcome }
        };
        entries.into_iter().map(with_replies).collect()
    }

    /// Commits the log up to `position`, because a commit notice or another range's log proves that it is committed.
    /// Does nothing unless the log has exactly that entry.
    pub fn force_commit(&mut self, position: LogPosition) {
        self.apply.paused_until = None;
        let log = &mut self.node.raft.raft_log;
        if position.index <= log.persisted
            && log.term(position.index).is_ok_and(|term| term == position.term)
        {
            log.commit_to(position.index);
        }
    }

    /// Entries up to `position` are applied. `changes` are the configuration changes among them.
    pub(super) fn handle_applied(
        &mut self,
        position: LogPosition,
        descriptor: Arc<RangeDescriptor>,
        changes: &[ConfChangeV2],
    ) {
        debug_assert!(position.index >= self.apply.applied.index, "the applied index never falls");
        debug_assert!(
            position.index <= self.apply.handed_over,
            "only entries that were handed over are applied"
        );
        debug_assert!(
            descriptor.epoch.version >= self.descriptor.epoch.version,
            "the bounds never get older"
        );
        for change in changes {
            match self.node.apply_conf_change(change) {
                Ok(state) => self.node.mut_store().conf_state = state,
                Err(error) => panic!(
                    "replica {}: raft refuses a committed configuration change: {error}",
                    self.replica_id
                ),
            }
        }
        let is_changed = !Arc::ptr_eq(&self.descriptor, &descriptor);
        if self.frozen || descriptor.epoch.version != self.descriptor.epoch.version {
            // Writes that follow this change in the log will be refused when they are applied, so they must not be
            // answered at their commit.
            self.proposals.drop_commit_replies();
        }
        self.descriptor = descriptor;
        if !changes.is_empty() || is_changed {
            self.update_followers();
            self.step_down_unless_voter();
        }
        self.apply.applied = position;
        self.apply.queue.release_applied(position.index);
        let pending = &mut self.leadership.pending_boundary_change;
        if pending.is_some_and(|index| index <= position.index) {
            *pending = None;
        }
        self.node.advance_apply_to(position.index);
        self.reads.answer_applied(position.index);
    }

    /// True if a follower must ignore appends, because it is too far behind with applying. If all committed entries are
    /// applied, the rest of the log is an uncommitted tail, which the append may have to replace.
    pub(super) fn must_refuse_entries(&self) -> bool {
        self.apply.applied.index < self.node.raft.raft_log.committed && self.has_apply_lag()
    }

    /// True if the unapplied part of the log exceeds its maximum size.
    pub(super) fn has_apply_lag(&self) -> bool {
        // A replica that is halted or needs a snapshot never counts as lagging. It applies nothing, but must keep
        // acknowledging entries so that the range keeps its majority.
        let unapplied = self.log_retention.sizer.bytes_after(self.apply.applied.index);
        !self.is_apply_blocked() && unapplied > UNAPPLIED_BYTES_MAX
    }

    /// Stops applying, because the next entry cannot be applied here, and requests a snapshot. Until the snapshot is
    /// installed, the replica neither leads nor campaigns.
    pub fn request_snapshot(&mut self) {
        self.apply.needs_snapshot = true;
        self.apply.queue.clear();
    }

    /// Stops applying before an entry that this release cannot apply ([`crate::Halt`]). The halt lasts until a restart,
    /// or until a snapshot beyond that entry is installed.
    pub fn halt(&mut self) {
        self.apply.halted = true;
        self.apply.queue.clear();
        self.tick_without_campaign();
    }

    pub const fn is_halted(&self) -> bool {
        self.apply.halted
    }

    /// True if the replica cannot apply its next entry. It must neither lead nor campaign then.
    pub const fn is_apply_blocked(&self) -> bool {
        self.apply.halted || self.apply.needs_snapshot
    }

    /// A tick of a replica that must neither lead nor campaign. The election timeout still elapses, because the
    /// replica would otherwise refuse to vote for any candidate.
    pub(super) fn tick_without_campaign(&mut self) {
        if self.node.raft.state != StateRole::Follower {
            let term = self.term();
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
        let elapsed = self.node.raft.election_elapsed.saturating_add(1);
        self.node.raft.election_elapsed = elapsed.min(self.options.election_ticks);
        if self.apply.needs_snapshot {
            self.withdraw_outdated_snapshot_request();
            // raft-rs refuses to request a snapshot while there is no leader or an earlier request is pending. The next
            // tick tries again.
            let ticks = self.apply.snapshot_request_ticks.saturating_add(1);
            self.apply.snapshot_request_ticks = self.node.request_snapshot().map_or(ticks, |()| 0);
            self.repeat_snapshot_request();
        }
    }
}
