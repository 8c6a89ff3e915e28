//! Saves work on followers: those that a commit does not wait for receive their entries in bulk, and all of them apply
//! entries in bulk.
//!
//! The *quorum* here is the set of followers that were fast enough to commit the last entry. They get the next entry at
//! once. Appends to the other followers are held and combined for up to [`crate::ReplicaOptions::batch_delay`], which
//! saves those followers most messages and syncs. If a member of the quorum falls behind by more than that delay,
//! another follower commits the entry and takes its place.
//!
//! Ranges on the same nodes share one quorum, which expires within a tick. Entries then go to all followers at once,
//! until the fastest ones have formed the next quorum.
//!
//! Invariants: the messages to one follower stay in order. Appends are only delayed, combined or dropped, which a
//! network may do as well.

use super::Replica;
use super::group_commit::FULL_BYTES;
use crate::quorums::Quorum;
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};
use rangedb_types::{MonotonicTime, Replica as Member};
use std::time::Duration;

/// The appends of one leadership that are not sent yet.
#[derive(Default)]
pub(super) struct BulkAppends {
    /// The choice of fast followers, which get entries without delay, as of the last small append.
    quorum: Option<Quorum>,
    /// The replica ids of the followers outside `quorum`, whose appends may be held.
    outside_quorum: Vec<u64>,
    /// The log index at which `quorum` was adopted. Only the commit of a later entry may choose another quorum.
    chosen_after: u64,
    /// The appends that are held back: at most one for each follower.
    held: Vec<HeldAppend>,
}

struct HeldAppend {
    message: Message,
    bytes: usize,
    due: MonotonicTime,
}

impl HeldAppend {
    fn is_continued_by(&self, next: &Message) -> bool {
        is_small_append(next, self.bytes)
            && next.index == self.message.index + self.message.entries.len() as u64
    }
}

impl BulkAppends {
    pub fn deadline(&self) -> Option<MonotonicTime> {
        self.held.iter().map(|held| held.due).min()
    }
}

impl Replica {
    /// Chooses the followers that get entries without delay, if none are chosen or one of them was too slow for the
    /// last commit. Call when the answer of a follower has advanced the commit index.
    pub(super) fn record_quorum(&self, now: MonotonicTime) {
        let (raft, appends) = (&self.node.raft, &self.bulk_appends);
        let committed = raft.raft_log.committed;
        if committed <= appends.chosen_after || self.options.batch_delay.is_zero() {
            return;
        }
        let behind = self.other_members().filter(|member| {
            let progress = raft.prs().get(member.replica_id.get());
            // A follower that is merely catching up does not count as slow: the quorum is shared, and that follower's
            // node may be the fastest one in other ranges.
            progress.is_some_and(|it| it.matched < committed)
                && (self.has_streamed(member, committed)
                    || !self.support.status(member.node_id, now).is_reachable)
        });
        let behind = behind.map(|member| member.node_id);
        let used = appends.quorum.as_ref();
        if used.is_none_or(|it| behind.clone().any(|node_id| !it.outside.contains(&node_id))) {
            let (period, new) =
                (end_of_period(now, self.options.tick), Quorum { outside: behind.collect() });
            self.support.quorums.replace(&self.descriptor, period, used, new);
        }
    }

    /// Adopts, for the entries above `index`, the choice of fast followers that ranges on the same nodes share. If one
    /// of those followers lags in this range, all followers get the entries without delay instead.
    fn adopt_quorum(&mut self, index: u64, now: MonotonicTime) {
        let keeps_up = |member: &Member| self.has_streamed(member, self.last_index());
        let period = end_of_period(now, self.options.tick);
        let quorum = self.support.quorums.get(&self.descriptor, period).filter(|quorum| {
            self.other_members().all(|it| quorum.outside.contains(&it.node_id) || keeps_up(it))
        });
        let appends = &mut self.bulk_appends;
        if appends.quorum != quorum {
            let nodes = quorum.iter().flat_map(|it| it.outside.iter());
            let outside = nodes.filter_map(|node_id| self.descriptor.replica_on(*node_id));
            appends.outside_quorum.clear();
            appends.outside_quorum.extend(outside.map(|member| member.replica_id.get()));
            (appends.quorum, appends.chosen_after) = (quorum, index);
        }
    }

    /// True if Raft has sent the log up to `index` to a follower without waiting for its answers.
    fn has_streamed(&self, member: &Member, index: u64) -> bool {
        let progress = self.node.raft.prs().get(member.replica_id.get());
        progress.is_some_and(|it| it.state == ProgressState::Replicate && it.next_idx > index)
    }

    fn other_members(&self) -> impl Iterator<Item = &Member> + Clone {
        self.descriptor.replicas.iter().filter(move |it| it.replica_id != self.replica_id)
    }

    /// Returns the messages to send now: those of `messages` that may not wait, and held appends that are due.
    pub(super) fn route_messages(
        &mut self,
        messages: Vec<Message>,
        now: MonotonicTime,
    ) -> Vec<Message> {
        if let Some(append) = messages.iter().rfind(|it| is_small_append(it, 0)) {
            self.adopt_quorum(append.index, now);
        }
        if self.bulk_appends.held.is_empty() && self.bulk_appends.outside_quorum.is_empty() {
            return messages;
        }
        let mut send = Vec::with_capacity(messages.len());
        for mut message in messages {
            let mut held = self.bulk_appends.held.iter_mut();
            if let Some(held) = held.find(|held| held.message.to == message.to)
                && held.is_continued_by(&message)
            {
                held.bytes += entry_bytes(&message);
                for entry in message.take_entries() {
                    held.message.entries.push(entry);
                }
                continue;
            }
            self.release_appends(&mut send, |held| held.message.to == message.to);
            if is_small_append(&message, 0) && self.may_hold_for(message.to) {
                let (bytes, due) =
                    (entry_bytes(&message), end_of_period(now, self.options.batch_delay));
                self.bulk_appends.held.push(HeldAppend { message, bytes, due });
            } else {
                send.push(message);
            }
        }
        let outside = std::mem::take(&mut self.bulk_appends.outside_quorum);
        self.release_appends(&mut send, |it| it.due <= now || !outside.contains(&it.message.to));
        self.bulk_appends.outside_quorum = outside;
        send
    }

    /// Adds the held appends that `is_due` selects to `send`, with the present commit index.
    fn release_appends(&mut self, send: &mut Vec<Message>, is_due: impl Fn(&HeldAppend) -> bool) {
        let commit = self.node.raft.raft_log.committed;
        for HeldAppend { mut message, .. } in self.bulk_appends.held.extract_if(.., |it| is_due(it))
        {
            message.commit = commit;
            send.push(message);
        }
    }

    /// Adds `messages` to `send`, each after the append that is held for its receiver.
    pub(super) fn send_in_order(&mut self, send: &mut Vec<Message>, messages: Vec<Message>) {
        self.release_appends(send, |held| messages.iter().any(|it| it.to == held.message.to));
        send.extend(messages);
    }

    fn may_hold_for(&self, follower: u64) -> bool {
        let progress = self.node.raft.prs().get(follower);
        self.bulk_appends.outside_quorum.contains(&follower)
            && progress.is_some_and(|progress| progress.state == ProgressState::Replicate)
    }

    /// Decides from an incoming message whether this follower pauses applying, for up to a tick.
    ///
    /// A stream of small appends starts a pause: most intents are resolved within that time, and the engine then never
    /// stores them. Any other message ends the pause, so a leader that needs entries applied, for a read or a change of
    /// the range, sends a heartbeat.
    pub(super) fn plan_bulk_apply(&mut self, message: &Message, now: MonotonicTime) {
        // The leader caps the commit index in a heartbeat at what this follower has acknowledged. The full commit index
        // then arrives with the next append, which therefore must not start a pause.
        let may_lack_commit = message.get_msg_type() == MessageType::MsgHeartbeat
            && message.commit < self.last_index();
        let is_awaited = std::mem::replace(&mut self.apply.awaits_commit, may_lack_commit);
        if is_awaited || !is_small_append(message, 0) || self.options.batch_delay.is_zero() {
            self.apply.paused_until = None;
        } else if self.apply.paused_until.is_none() && !self.has_deferred_entries() {
            self.apply.paused_until = Some(end_of_period(now, self.options.tick));
        }
    }

    /// When [`Self::take_deferred_entries`] and [`Self::ready`] must be called, even without a further input.
    pub fn deadline(&self) -> Option<MonotonicTime> {
        let apply = self.apply.paused_until.filter(|_| self.has_deferred_entries());
        let deadlines = [self.group_commit.deadline(), self.bulk_appends.deadline(), apply];
        deadlines.into_iter().flatten().min().filter(|_| !self.is_busy())
    }
}

/// The next multiple of `period`. All replicas of a node thus end their waits together, and share a frame, a sync or a
/// write of the engine.
fn end_of_period(now: MonotonicTime, period: Duration) -> MonotonicTime {
    let elapsed = now.0.as_nanos() % period.as_nanos().max(1);
    now + period.saturating_sub(Duration::from_nanos(elapsed as u64))
}

/// True for an append with entries that, together with `held_bytes`, would not fill a message.
fn is_small_append(message: &Message, held_bytes: usize) -> bool {
    message.get_msg_type() == MessageType::MsgAppend
        && !message.entries.is_empty()
        && held_bytes + entry_bytes(message) < FULL_BYTES
}

fn entry_bytes(message: &Message) -> usize {
    message.entries.iter().map(|entry| entry.data.len()).sum()
}
