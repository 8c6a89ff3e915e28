//! Collects the effects of a replica, and continues once they are done.

use super::Replica;
use crate::apply::CommittedEntry;
use crate::command::{BOUNDARY, DEFERRABLE};
use crate::membership;
use raft::Ready;
use raft::eraftpb::{Entry, HardState, Message, MessageType};
use rangedb_raft_log::{LogChange, LogPosition};
use rangedb_types::{MonotonicTime, RangeDescriptor, invariant};
use std::sync::Arc;

/// The estimated overhead of an entry in the log, besides its data.
const ENTRY_OVERHEAD_BYTES: u64 = 32;

/// The work that [`Replica::ready`] gives the host, which must be done before [`Replica::persisted`] is called.
#[derive(Default)]
pub struct Effects {
    pub log: Vec<LogChange>,
    pub must_sync: bool,
    /// The log changes may be acknowledged unsynced, but must be synced within
    /// [`crate::ReplicaOptions::sync_interval`]. Never set together with `must_sync`.
    pub must_sync_later: bool,
    /// These messages may be sent before the log is written.
    pub send_now: Vec<Message>,
    pub apply: Vec<CommittedEntry>,
    /// The snapshot at this position must be installed first; then `snapshot_installed` has to be called.
    pub install: Option<LogPosition>,
}

/// The messages to send and the entries to apply once the log is written.
#[derive(Default)]
pub struct Persisted {
    pub send: Vec<Message>,
    pub apply: Vec<CommittedEntry>,
}

/// What is stored in the log, and what is being written.
///
/// Invariant: nothing is stepped while `in_flight` is set.
pub(super) struct PersistenceState {
    pub in_flight: Option<InFlight>,
    /// The hard state in the log store. Raft's commit index may be ahead of it.
    pub stored_hard_state: HardState,
}

/// A Ready whose log changes are being written.
pub(super) struct InFlight {
    ready: Ready,
    /// Messages that must not be sent before the log is written.
    deferred: Vec<Message>,
    last: Option<LogPosition>,
    hard_state: Option<HardState>,
    snapshot: Option<LogPosition>,
    /// Log entries that came in the same Ready as `snapshot`. They are written after the snapshot is installed.
    entries: Vec<Entry>,
}

impl Replica {
    /// True if the host may skip [`Self::take_deferred_entries`] and [`Self::ready`] until [`Self::deadline`]. An idle
    /// follower then becomes quiescent. Call after an input, a tick or `persisted`.
    ///
    /// Keep this in step with `ready`: each action at the beginning of that function needs a condition here.
    pub fn settle(&mut self, now: MonotonicTime) -> bool {
        let leadership = &self.leadership;
        let has_work = self.is_busy()
            || self.group_commit.has_work(self.node.raft.raft_log.committed)
            || self.node.has_ready()
            || !self.reads.is_empty()
            || leadership.term != self.is_leader().then_some(self.term())
            || leadership.pending_boundary_change.is_some() != leadership.lease.fixed_end.is_some()
            || self.must_review_binding(now)
            || (self.has_deferred_entries() && self.apply.paused_until.is_none());
        if !has_work {
            self.quiesce_idle_follower();
        }
        !has_work
    }

    /// Returns the next effects. `None` if there are none, or while earlier ones are still being done.
    pub fn ready(&mut self, now: MonotonicTime) -> Option<Effects> {
        if self.is_busy() {
            return None;
        }
        self.propose_writes(now);
        self.start_round();
        self.update_leadership();
        self.limit_lease_by_bounds(now);
        self.review_binding(now);
        self.quiesce_idle_follower();
        if !self.node.has_ready() {
            let send_now = self.route_messages(Vec::new(), now);
            return (!send_now.is_empty()).then(|| Effects { send_now, ..Effects::default() });
        }
        let was_vote_stored = self.is_vote_stored();
        let mut ready = self.node.ready();
        self.confirm_rounds(&mut ready);
        let stored = &self.node.store().hard_state;
        let has_new_vote =
            ready.hs().is_some_and(|state| state.term != stored.term || state.vote != stored.vote);
        let mut effects = Effects { must_sync: ready.must_sync(), ..Effects::default() };
        let messages = self.with_needed_log(ready.take_messages());
        effects.send_now = self.route_messages(messages, now);
        let mut deferred = ready.take_persisted_messages();
        if has_new_vote {
            // A new term or vote must be on disk before any message is sent. raft-rs does not ensure this in all cases.
            deferred.append(&mut effects.send_now);
        } else {
            // Heartbeat responses do not depend on the log. They are sent at once, so that ReadIndex rounds do not wait
            // for the disk.
            let answers = deferred
                .extract_if(.., |it| it.get_msg_type() == MessageType::MsgHeartbeatResponse);
            effects.send_now.extend(answers);
        }
        let committed = ready.take_committed_entries();
        effects.apply = self.hand_over_committed(committed);
        let entries = ready.take_entries();
        self.assert_lease_is_limited(&entries);
        let hard_state = ready.hs().cloned();
        let last = entries.last().map(|entry| LogPosition { index: entry.index, term: entry.term });
        let mut in_flight =
            InFlight { ready, deferred, last, hard_state, snapshot: None, entries: Vec::new() };
        let metadata = in_flight.ready.snapshot().get_metadata();
        if metadata.index > 0 {
            let position = LogPosition { index: metadata.index, term: metadata.term };
            in_flight.snapshot = Some(position);
            in_flight.entries = entries;
            effects.install = Some(position);
        } else {
            // A new commit index alone is not written: after a restart, the applied index and the leader provide
            // it. But it is written with the next entries: an entry that changes the replicas is only safe in a log
            // that shows that the previous change is committed.
            let state = in_flight.hard_state.as_ref().unwrap_or(&self.node.store().hard_state);
            let is_changed = *state != self.persistence.stored_hard_state;
            let state = (effects.must_sync && is_changed).then(|| state.clone());
            if effects.must_sync && !has_new_vote && self.may_defer_sync(&entries) {
                (effects.must_sync, effects.must_sync_later) = (false, true);
            }
            self.write_log(entries, state, &mut effects.log);
        }
        self.persistence.in_flight = Some(in_flight);
        invariant!(
            was_vote_stored || (effects.must_sync && effects.send_now.is_empty()),
            "no message leaves before a new term or vote is synced"
        );
        Some(effects)
    }

    fn is_vote_stored(&self) -> bool {
        let stored = &self.persistence.stored_hard_state;
        self.vote() == (stored.term, stored.vote)
    }

    fn assert_lease_is_limited(&self, appended: &[Entry]) {
        let changes_bounds = self.leadership_established()
            && appended.iter().any(|it| &*it.context == BOUNDARY && it.term == self.term());
        invariant!(
            !changes_bounds || self.leadership.lease.fixed_end.is_some(),
            "the lease has a fixed end before a change of bounds is replicated"
        );
    }

    /// True if these entries may be acknowledged before they are synced. A rejoining replica syncs everything, because
    /// it votes again as soon as its entries count as persisted.
    fn may_defer_sync(&self, entries: &[Entry]) -> bool {
        self.options.sync_interval.is_some()
            && !self.is_rejoining()
            && entries.iter().all(|entry| &*entry.context == DEFERRABLE)
    }

    /// Adds the log changes for new entries and a new hard state.
    fn write_log(
        &mut self,
        entries: Vec<Entry>,
        hard_state: Option<HardState>,
        log: &mut Vec<LogChange>,
    ) {
        let replica_id = self.replica_id;
        if let Some(last) = entries.last() {
            debug_assert!(
                entries[0].index > self.apply.applied.index,
                "no applied entry is overwritten"
            );
            let size = |entry: &Entry| entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES;
            self.log_retention.sizer.record_append(last.index, entries.iter().map(size).sum());
            log.push(LogChange::Append { replica_id, entries });
        }
        if let Some(hard_state) = hard_state {
            debug_assert!(
                hard_state.term >= self.persistence.stored_hard_state.term,
                "the stored term never falls"
            );
            self.persistence.stored_hard_state = hard_state.clone();
            log.push(LogChange::SetHardState { replica_id, hard_state });
        }
    }

    /// Call once the snapshot that `ready` requested is durable in the data engine. Returns the log changes that
    /// must be synced before `persisted` is called.
    pub fn snapshot_installed(&mut self, descriptor: Arc<RangeDescriptor>) -> Vec<LogChange> {
        let mut in_flight =
            self.persistence.in_flight.take().expect("a snapshot is being installed");
        let position = in_flight.snapshot.expect("a snapshot is being installed");
        debug_assert!(
            position.index >= self.apply.applied.index,
            "a snapshot undoes no applied entry"
        );
        let mut state =
            in_flight.hard_state.clone().unwrap_or_else(|| self.node.store().hard_state.clone());
        state.commit = state.commit.max(position.index);
        in_flight.hard_state = Some(state.clone());
        self.persistence.stored_hard_state = state.clone();
        let replica_id = self.replica_id;
        let mut log = vec![LogChange::ResetTo { replica_id, position, hard_state: state }];
        let entries = std::mem::take(&mut in_flight.entries);
        self.write_log(entries, None, &mut log);
        self.descriptor = descriptor;
        self.apply.reset(position);
        self.elections.lost_entries = None;
        self.elections.has_no_earlier_promises |= self.elections.started_without_log;
        self.persistence.in_flight = Some(in_flight);
        log
    }

    /// Call once the log changes of `ready` are written, and synced if `must_sync` was set.
    pub fn persisted(&mut self) -> Persisted {
        let Some(in_flight) = self.persistence.in_flight.take() else {
            return Persisted::default();
        };
        invariant!(self.is_vote_stored(), "the log has the term and vote of the deferred messages");
        let store = self.node.mut_store();
        if let Some(position) = in_flight.snapshot {
            (store.truncated, store.last) = (position, position);
            store.conf_state = membership::conf_state(&self.descriptor.replicas);
        }
        if let Some(last) = in_flight.last {
            store.last = last;
        }
        if let Some(state) = in_flight.hard_state {
            store.hard_state = state;
        }
        let mut send = in_flight.deferred;
        let mut light = self.node.advance_append(in_flight.ready);
        if let Some(commit) = light.commit_index() {
            self.node.mut_store().hard_state.commit = commit;
        }
        if in_flight.snapshot.is_some() {
            self.node.advance_apply_to(self.apply.applied.index);
        }
        let messages = self.with_needed_log(light.take_messages());
        self.send_in_order(&mut send, messages);
        let committed = light.take_committed_entries();
        Persisted { send, apply: self.hand_over_committed(committed) }
    }
}
