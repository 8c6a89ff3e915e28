//! Drives one replica on its Raft thread: passes inputs to the core, sends its messages, publishes its state to the
//! handle, and defers inputs while a snapshot is installed.

use super::snapshot_source::SendingLeader;
use crate::snapshot::{DeliveryDone, SendJob, StagedSnapshot, set_closed_timestamp};
use crate::store::IdMap;
use crate::store::handle::RaftStatus;
use crate::store::placeholders::Placeholder;
use crate::store::raft_task::{RaftTask, RaftTaskSender};
use crate::store::replicas::handle::{Leadership, ReplicaHandle};
use crate::store::shared::Shared;
use crate::transport::{Attachment, Outbound};
use raft::eraftpb::{Message, MessageType};
use rangedb_proto::internal::v1::RangeNotice;
use rangedb_replica::{Effects, Input, Notice, Persisted, ProposeError, ReadError, Replica};
use rangedb_types::{FeatureLevel, MonotonicTime, NodeId, ReplicaId, Span, Timestamp, invariant};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Maximum number of inputs that are deferred while a snapshot is installed; others are dropped, and Raft sends them
/// again.
const DEFERRED_MAX: usize = 1024;
/// Maximum number of peers whose nodes are recorded before the descriptor contains them.
const PEERS_MAX: usize = 64;
/// A replica without a leader sends stale checks to the other replicas. After this many, it also asks placement whether
/// it was removed.
const STALE_CHECKS_PER_LOOKUP: u8 = 6;

/// The cost of a snapshot, in bytes of log, that is assumed for even the smallest range.
const SNAPSHOT_BYTES_MIN: u64 = 16 << 20;

/// A snapshot that has arrived and is not being installed yet.
struct PendingSnapshot {
    snapshot: StagedSnapshot,
    placeholder: Placeholder,
    done: DeliveryDone,
    /// The snapshot's message was passed to raft-rs: the next `ready` shows whether Raft accepts the snapshot.
    stepped: bool,
}

/// The core of one replica and the state around it.
pub struct ReplicaDriver {
    pub core: Replica,
    pub handle: Arc<ReplicaHandle>,
    span: Arc<Span>,
    deferred: VecDeque<Input>,
    /// The replica is being removed: no input is stepped, and no snapshot is accepted that would recreate it.
    is_removing: bool,
    stale_checks: u8,
    pending: Option<PendingSnapshot>,
    /// The snapshot that is being installed: its reserved span, its closed timestamp, and its callback.
    pub installing: Option<(Placeholder, Timestamp, DeliveryDone)>,
    peer_nodes: IdMap<u64, NodeId>,
    /// A copy of the handle's `awaits_applied`, to skip atomic stores that change nothing: each is a memory barrier.
    awaits_applied: Option<bool>,
    /// The state last published to the handle.
    published: RaftStatus,
    #[cfg(test)]
    pub ready_calls: u64,
}

impl ReplicaDriver {
    pub fn new(core: Replica, handle: Arc<ReplicaHandle>) -> Self {
        let span = Arc::new(core.descriptor().span.clone());
        Self {
            core,
            handle,
            span,
            deferred: VecDeque::new(),
            is_removing: false,
            stale_checks: 0,
            pending: None,
            installing: None,
            peer_nodes: IdMap::default(),
            awaits_applied: None,
            published: RaftStatus::default(),
            #[cfg(test)]
            ready_calls: 0,
        }
    }

    /// Collects the effects of the core. If they end the lease or the leadership, the handle is updated
    /// first: another replica may be elected as soon as a message has left, and writing the log takes time.
    pub fn ready(&mut self, shared: &Shared, now: MonotonicTime) -> Option<Effects> {
        #[cfg(test)]
        {
            self.ready_calls += 1;
        }
        let effects = self.core.ready(now);
        self.publish(shared);
        effects
    }

    /// True if the replica has no work, so that [`Self::ready`] can be skipped until the next input or deadline. In
    /// that case the replica's state is published to its handle here.
    pub fn settle(&mut self, shared: &Shared, now: MonotonicTime) -> bool {
        let is_settled = self.pending.is_none() && self.core.settle(now);
        if is_settled {
            self.publish(shared);
        }
        is_settled
    }

    /// The size of missing log above which a snapshot is less work for a follower, so that retaining more log is of no
    /// use. It is twice the range's size, because a snapshot is written twice.
    pub fn snapshot_bytes(&self) -> u64 {
        let needed_after = self.core.last_index() - self.core.entries_for_lagging_followers();
        let size = self.handle.bytes_since(needed_after);
        size.saturating_mul(2).max(SNAPSHOT_BYTES_MIN)
    }

    /// Call after the log was written. The handle is updated before the effects are executed, as in [`Self::ready`].
    pub fn persisted(&mut self, shared: &Shared) -> Persisted {
        let persisted = self.core.persisted();
        self.publish(shared);
        persisted
    }

    /// Steps an input, or defers it until the snapshot that is being installed is complete.
    pub fn step(&mut self, input: Input, now: MonotonicTime) {
        if self.is_removing {
            Self::reject(input);
            return;
        }
        if self.core.is_busy() {
            match input {
                input @ (Input::Propose(_)
                | Input::Read(_)
                | Input::ConsistencyCheck { .. }
                | Input::ChangeBoundary { .. }) => Self::reject(input),
                // Commit notices and releases are kept even beyond `DEFERRED_MAX`: the leader sends them only once.
                input @ (Input::Committed(_) | Input::Release { .. }) => {
                    self.deferred.push_back(input)
                }
                _ if self.deferred.len() >= DEFERRED_MAX => {}
                input => self.deferred.push_back(input),
            }
            return;
        }
        self.core.step(input, now);
        self.step_snapshot(now);
    }

    /// Answers the callers of an input that this replica cannot serve.
    pub fn reject(input: Input) {
        match input {
            Input::Propose(write) => (write.reply)(Err(ProposeError::NotLeader)),
            Input::ConsistencyCheck { reply, .. } | Input::ChangeBoundary { reply, .. } => {
                reply(Err(ProposeError::NotLeader));
            }
            Input::Read(reply) => reply(Err(ReadError::NotLeader)),
            _ => {}
        }
    }

    /// Steps the inputs that were deferred during the installation.
    pub fn step_deferred(&mut self, now: MonotonicTime) {
        while !self.core.is_busy()
            && let Some(input) = self.deferred.pop_front()
        {
            self.core.step(input, now);
        }
        self.step_snapshot(now);
    }

    pub fn tick(&mut self, now: MonotonicTime, shared: &Shared, out: &mut Vec<Outbound>) {
        if self.core.is_busy() || self.is_removing {
            return;
        }
        let range = Arc::clone(self.core.descriptor());
        let own = self.core.replica_id;
        let others = range.replicas.iter().filter(|it| it.replica_id != own);
        for member in others.clone() {
            if self.core.is_leader() && shared.sender.is_unreachable(member.node_id) {
                self.core.step(Input::Unreachable(member.replica_id), now);
            }
        }
        self.core.tick(now);
        if self.core.take_stale_check(now) {
            out.extend(others.map(|member| self.envelope(member.node_id, member.replica_id)));
            self.stale_checks = (self.stale_checks + 1) % STALE_CHECKS_PER_LOOKUP;
            // After several stale checks, placement is asked whether this replica was removed. A frozen replica is
            // exempt, because its left neighbour on this node may still need its data for the merge.
            if self.stale_checks == 0 && self.handle.frozen().is_none() {
                shared.removal_candidates.add_leaderless(range.range_id);
            }
        }
        self.publish_followers(shared, now);
    }

    fn publish_followers(&self, shared: &Shared, now: MonotonicTime) {
        let (caught_up, down) = (self.core.caught_up(), self.core.down(now));
        let follower_lag = self.core.follower_lag();
        let needs_snapshot = self.review_snapshot_hold(shared, now);
        self.handle.publish(|published| {
            published.follower_lag = follower_lag;
            if published.caught_up != caught_up || published.down != down {
                shared.changed.notify_waiters();
                published.caught_up = caught_up;
                published.down = down;
            }
            if std::mem::replace(&mut published.needs_snapshot, needs_snapshot) != needs_snapshot {
                shared.changed.notify_waiters();
            }
        });
    }

    /// True while a reachable follower needs a snapshot. That lasts an election timeout longer on a leader that goes on
    /// ticking, because raft-rs forgets a follower's request after each failed attempt.
    fn review_snapshot_hold(&self, shared: &Shared, now: MonotonicTime) -> bool {
        let hold = self.handle.snapshot_hold();
        if !self.core.is_leader() || self.core.is_quiescent() {
            hold.clear();
        } else if self.core.has_follower_without_log(now) {
            hold.record_need(now);
        }
        hold.review(shared.settings.replica.election_timeout(), now)
    }

    /// Moves the core's notices to `attach`, each with the node of its receiver. Call after the state was published, so
    /// that readers have lost the lease before a release is sent.
    pub fn take_notices(&mut self, attach: &mut Vec<(NodeId, Attachment)>) {
        let range_id = self.handle.range_id().get();
        for (member, notice) in self.core.take_notices() {
            let (term, commit_index, needed_after) = match notice {
                Notice::Commit { committed, needed_after } => {
                    (committed.term, committed.index, needed_after)
                }
                Notice::Release { term } => (term, 0, 0),
            };
            let notice = RangeNotice { range_id, term, commit_index, needed_after };
            attach.push((member.node_id, Attachment::Notice(notice)));
        }
    }

    /// An addressed message without content. The caller adds a Raft message, or sends it empty as a stale check.
    fn envelope(&mut self, to_node: NodeId, to_replica: ReplicaId) -> Outbound {
        let range = self.core.descriptor();
        // Messages must carry the bounds that belong to the epoch they carry.
        if *self.span != range.span {
            self.span = Arc::new(range.span.clone());
        }
        Outbound {
            to_node,
            range_id: range.range_id,
            from_replica: self.core.replica_id,
            to_replica,
            epoch: range.epoch,
            span: Arc::clone(&self.span),
            message: None,
            removal_proof: None,
            support_epoch: None,
        }
    }

    /// Records the node of a peer: an uninitialised replica knows no members yet.
    pub fn record_peer_node(&mut self, replica_id: ReplicaId, node_id: NodeId) {
        // Former members must not crowd out a new leader. Present peers are recorded again with their next message.
        if self.peer_nodes.len() >= PEERS_MAX {
            self.peer_nodes.clear();
        }
        self.peer_nodes.insert(replica_id.get(), node_id);
    }

    /// Publishes the state to the handle.
    fn publish(&mut self, shared: &Shared) {
        let core = &self.core;
        let awaits_applied = core.awaits_applied();
        if self.awaits_applied.replace(awaits_applied) != Some(awaits_applied) {
            self.handle.awaits_applied.store(awaits_applied, Ordering::SeqCst);
        }
        let now = RaftStatus {
            leader: core.leader_id().and_then(|id| core.descriptor().replica(id).copied()),
            is_leader: core.is_leader(),
            term: core.term(),
            last_index: core.last_index(),
            leadership: leadership_of(core).filter(|_| !self.is_removing),
            lease: core.lease(),
            min_match_index: core.min_match_index(),
        };
        if self.published == now {
            return;
        }
        let before = std::mem::replace(&mut self.published, now);
        let now = &self.published;
        debug_assert!(now.term >= before.term, "the published term never falls");
        if before.term != now.term {
            // The range leaves the closed-timestamp list of its earlier leader, which cannot remove it if it has
            // failed.
            self.handle.closed_timestamps().unlist(core.applied().index, |it| it.term < now.term);
        }
        if before.is_leader != now.is_leader || (now.is_leader && before.term != now.term) {
            self.handle.snapshot_hold().clear();
            tracing::info!(
                range_id = %core.descriptor().range_id,
                replica_id = %core.replica_id,
                term = now.term,
                "{}", if now.is_leader { "became leader" } else { "stepped down" }
            );
        }
        self.handle.publish(|published| {
            published.raft = now.clone();
            if !now.is_leader {
                (published.caught_up, published.down) = (Vec::new(), Vec::new());
                (published.follower_lag, published.needs_snapshot) = (0, false);
            }
        });
        if before.leadership != now.leadership && now.leadership.is_some() {
            // Only leaders notify change feeds, so subscribers may have missed what this replica applied as a follower.
            shared.change_feeds.mark(self.handle.range_id(), self.handle.largest_commit());
        }
        let reported = |it: &RaftStatus| (it.leader, it.is_leader, it.leadership);
        if reported(&before) != reported(now) {
            shared.changed.notify_waiters();
        }
    }

    /// Addresses messages to nodes; snapshots go to the snapshot worker.
    pub fn send(
        &mut self,
        messages: Vec<Message>,
        shared: &Arc<Shared>,
        sender: &RaftTaskSender,
        out: &mut Vec<Outbound>,
    ) {
        for message in messages {
            self.assert_withdrawn(&message);
            let to_replica = ReplicaId(message.to);
            let descriptor = self.core.descriptor();
            let node = descriptor.replica(to_replica).map(|member| member.node_id);
            let Some(to_node) = node.or_else(|| self.peer_nodes.get(&message.to).copied()) else {
                continue;
            };
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.send_snapshot(message, to_node, shared, sender);
                continue;
            }
            let support_epoch = self.core.bound_epoch(&message);
            let envelope = self.envelope(to_node, to_replica);
            out.push(Outbound { message: Some(message), support_epoch, ..envelope });
        }
    }

    /// Asserts that the handle no longer shows a lease or a leadership when a message is sent that lets another replica
    /// become leader.
    fn assert_withdrawn(&self, message: &Message) {
        match message.get_msg_type() {
            MessageType::MsgTimeoutNow => invariant!(
                !self.handle.lease_holds(message.term),
                "the lease is withdrawn before the leadership is transferred"
            ),
            MessageType::MsgRequestVoteResponse if !message.reject => invariant!(
                self.handle.leadership().is_none_or(|it| it.term >= message.term),
                "the leadership is withdrawn before a vote for a successor leaves"
            ),
            _ => {}
        }
    }

    fn send_snapshot(
        &mut self,
        mut message: Message,
        to_node: NodeId,
        shared: &Arc<Shared>,
        sender: &RaftTaskSender,
    ) {
        let range_id = self.core.descriptor().range_id;
        let (to, term) = (ReplicaId(message.to), message.term);
        let index = message.get_snapshot().get_metadata().index;
        let sender = sender.clone();
        let done = move |installed| {
            sender.send(RaftTask::SnapshotSent { range_id, to, term, installed });
        };
        let Some(snapshot) = self.core.take_snapshot(index) else {
            done(false);
            return;
        };
        self.core.snapshot_sending(to, index);
        let closed =
            shared.recovery_points.closed_at(range_id, self.handle.closed_timestamps(), index);
        set_closed_timestamp(&mut message, closed);
        let range = SendingLeader::new(shared, &self.handle, &snapshot.descriptor, term);
        let job = SendJob {
            to_node,
            to_replica: to,
            from_replica: self.core.replica_id,
            descriptor: snapshot.descriptor,
            position: snapshot.position,
            data: snapshot.data,
            message,
            range: Some(Box::new(range)),
        };
        tracing::info!(%range_id, to_replica = %to, %to_node, index, "sending a snapshot");
        shared.snapshots.send(job, Box::new(done));
    }

    /// Accepts a verified snapshot. It is stepped once all committed entries are applied.
    pub fn accept_snapshot(
        &mut self,
        snapshot: StagedSnapshot,
        placeholder: Placeholder,
        done: DeliveryDone,
        shared: &Shared,
        now: MonotonicTime,
    ) {
        if self.is_removing || self.pending.is_some() || self.core.is_busy() {
            shared.snapshots.discard(snapshot);
            done(Err("another snapshot of this range is being installed".to_owned()));
            return;
        }
        self.pending = Some(PendingSnapshot { snapshot, placeholder, done, stepped: false });
        self.step_snapshot(now);
    }

    fn step_snapshot(&mut self, now: MonotonicTime) {
        if self.is_removing || self.core.is_busy() || !self.core.is_all_applied() {
            return;
        }
        if let Some(pending) = &mut self.pending
            && !pending.stepped
        {
            pending.stepped = true;
            self.core.step(Input::Message(pending.snapshot.message.clone()), now);
        }
    }

    /// Discards the snapshot if its message was stepped and Raft did not accept it, because the replica is not behind
    /// it.
    pub fn discard_unwanted_snapshot(&mut self, shared: &Shared) {
        if self.pending.as_ref().is_some_and(|pending| pending.stepped)
            && let Some(pending) = self.pending.take()
        {
            shared.snapshots.discard(pending.snapshot);
            (pending.done)(Err("the replica is not behind this snapshot".to_owned()));
        }
    }

    /// Installs the snapshot that Raft accepted, on the snapshot worker's thread.
    pub fn install(&mut self, shared: &Shared, sender: &RaftTaskSender) {
        debug_assert!(self.installing.is_none(), "a replica installs one snapshot at a time");
        debug_assert!(!self.is_removing, "a snapshot does not recreate a removed replica");
        let mut pending =
            self.pending.take().expect("raft only accepts a snapshot that was stepped");
        let range_id = pending.snapshot.descriptor.range_id;
        pending.snapshot.remainder_closed =
            shared.levels.is_active(FeatureLevel::SIXTH).then(|| {
                let (tracker, applied) =
                    (self.handle.closed_timestamps(), self.handle.applied_index());
                shared.recovery_points.closed_at(range_id, tracker, applied)
            });
        self.installing =
            Some((pending.placeholder, pending.snapshot.closed_timestamp(), pending.done));
        let sender = sender.clone();
        let done = Box::new(move |result| {
            sender.send(RaftTask::Installed { range_id, result });
        });
        self.handle.indexes.reset();
        shared.snapshots.install(pending.snapshot, done);
    }

    /// True from when a snapshot's message is passed to raft-rs until the snapshot is installed or discarded.
    pub fn is_installing(&self) -> bool {
        self.core.is_busy() || self.pending.as_ref().is_some_and(|pending| pending.stepped)
    }

    /// Begins the removal. A leader that was disconnected may learn of its removal while it is still in its old term:
    /// leadership must be withdrawn from readers before the data is deleted, or they would read an empty range.
    pub fn begin_removal(&mut self, shared: &Shared) {
        self.is_removing = true;
        self.stop();
        self.core.resign();
        self.publish(shared);
    }

    pub fn stop(&mut self) {
        self.core.stop();
        for input in self.deferred.drain(..) {
            Self::reject(input);
        }
    }
}

/// The leadership to publish; `None` until the leader has applied all entries committed before its term.
fn leadership_of(core: &Replica) -> Option<Leadership> {
    core.leadership_established()
        .then(|| Leadership { term: core.term(), epoch: core.descriptor().epoch })
}
