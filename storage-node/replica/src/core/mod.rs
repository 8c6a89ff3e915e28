//! The core of a replica: events in, effects out.
//!
//! The core does not send or write anything itself. Its *host*, a Raft thread or a simulation, repeats these steps:
//!
//! 1. Pass events to `step`. If `settle` then finds no work, the other steps may be skipped until `deadline`.
//! 2. Call `ready`. Send `send_now` immediately, and pass `apply` to the apply threads.
//! 3. Write the log changes, together with those of other replicas.
//! 4. Call `persisted`, and pass on its messages and entries. Continue at 2 until `ready` returns nothing.
//!
//! [`Replica`] is implemented in several modules, one for each concern. Each module also defines the state that belongs
//! to its concern, with the invariant of that state.

mod apply_progress;
mod binding;
mod bulk_appends;
mod compaction;
mod elections;
mod followers;
mod group_commit;
mod leader_transfer;
mod leadership;
mod lost_entries;
mod message_check;
mod needed_log;
mod propose;
mod quiescence;
mod ready;
mod recovery;
mod rejoining;
mod snapshot_request;

pub use apply_progress::UNAPPLIED_BYTES_MAX;
pub use message_check::InvalidMessage;
pub use ready::{Effects, Persisted};

use crate::apply_queue::ApplyBudget;
use crate::error::{ProposeError, ReadError};
use crate::input::{Input, Notice};
use crate::log_storage::LogStorage;
use crate::options::ReplicaOptions;
use crate::proposals::ProposalQueue;
use crate::read_index::ReadIndexQueue;
use crate::support::{SupportEpoch, SupportTable};
use apply_progress::ApplyProgress;
use bulk_appends::BulkAppends;
use compaction::LogRetention;
use elections::ElectionState;
use group_commit::GroupCommit;
use leadership::LeadershipState;
use quiescence::QuiescenceState;
use raft::eraftpb::{Message, MessageType};
use raft::{RawNode, SnapshotStatus, StateRole};
use rangedb_raft_log::LogPosition;
use rangedb_types::{
    FeatureGate, MonotonicTime, NodeId, RangeDescriptor, Replica as Member, ReplicaId, ReplicaRole,
    invariant,
};
use ready::PersistenceState;
use std::sync::Arc;

/// One replica of one range.
pub struct Replica {
    pub replica_id: ReplicaId,
    node: RawNode<LogStorage>,
    options: ReplicaOptions,
    /// Provides the active feature level, with which all proposed commands are encoded.
    feature_gate: FeatureGate,
    /// The range's bounds and members as of the last applied entry.
    descriptor: Arc<RangeDescriptor>,
    /// The range is frozen for a merge: nothing is served, and there is no lease.
    frozen: bool,
    /// A recovery has ended the replica's part in its group: it is a follower that ignores messages and ticks.
    sealed: bool,
    leadership: LeadershipState,
    elections: ElectionState,
    proposals: ProposalQueue,
    group_commit: GroupCommit,
    bulk_appends: BulkAppends,
    reads: ReadIndexQueue,
    persistence: PersistenceState,
    apply: ApplyProgress,
    log_retention: LogRetention,
    quiescence: QuiescenceState,
    /// The promises between this node and others, shared by all replicas of the node.
    support: Arc<SupportTable>,
    notices: Vec<(Member, Notice)>,
}

impl Replica {
    pub fn new(
        replica_id: ReplicaId,
        descriptor: Arc<RangeDescriptor>,
        storage: LogStorage,
        applied: LogPosition,
        support: Arc<SupportTable>,
        logger: &slog::Logger,
        now: MonotonicTime,
    ) -> Result<Self, raft::Error> {
        let options = *support.options();
        let config = options.raft_config(replica_id, applied.index);
        let persistence =
            PersistenceState { in_flight: None, stored_hard_state: storage.hard_state.clone() };
        let log_retention = LogRetention::keeping_after(storage.truncated.index);
        // Batched appends stay off: raft-rs 0.7 adds entries to a queued append without entries without checking its
        // previous index, so that followers acknowledge entries that they do not have.
        let mut node = RawNode::new(&config, storage, logger)?;
        // Followers learn of a commit with the next append, or by a notice at the next tick.
        node.skip_bcast_commit(true);
        node.raft.maybe_free_inflight_buffers();
        Ok(Self {
            replica_id,
            node,
            options,
            feature_gate: FeatureGate::default(),
            descriptor,
            frozen: false,
            sealed: false,
            leadership: LeadershipState::default(),
            elections: ElectionState::new(now),
            proposals: ProposalQueue::default(),
            group_commit: GroupCommit::default(),
            bulk_appends: BulkAppends::default(),
            reads: ReadIndexQueue::default(),
            persistence,
            apply: ApplyProgress::new(applied, ApplyBudget::new(u64::MAX)),
            log_retention,
            quiescence: QuiescenceState::default(),
            support,
            notices: Vec::new(),
        })
    }

    /// Sets the feature gate that determines the level of proposed commands.
    pub fn with_feature_gate(mut self, feature_gate: FeatureGate) -> Self {
        self.feature_gate = feature_gate;
        self
    }

    pub fn descriptor(&self) -> &Arc<RangeDescriptor> {
        &self.descriptor
    }

    /// False until the first snapshot: the replica does not know the range's bounds and members yet.
    pub fn is_initialised(&self) -> bool {
        !self.descriptor.replicas.is_empty()
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub fn leader_id(&self) -> Option<ReplicaId> {
        let id = self.node.raft.leader_id;
        (id != raft::INVALID_ID).then_some(ReplicaId(id))
    }

    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// True while log changes are written or a snapshot is installed. Nothing may be stepped then.
    pub fn is_busy(&self) -> bool {
        self.persistence.in_flight.is_some()
    }

    /// Takes the data for the MsgSnapshot with this index.
    pub fn take_snapshot(&self, index: u64) -> Option<crate::log_storage::SnapshotData> {
        self.node.store().take_snapshot(index)
    }

    /// Handles one event. Must not be called while `is_busy`.
    pub fn step(&mut self, input: Input, now: MonotonicTime) {
        invariant!(!self.is_busy(), "nothing steps between ready and persisted");
        self.wake_for(&input, now);
        match input {
            Input::Message(_) | Input::Supported { .. } | Input::Committed(_) if self.sealed => {}
            Input::Message(message) => self.step_message(message, None, now),
            Input::Supported { message, node_id, epoch } => {
                self.step_message(message, Some((node_id, epoch)), now);
            }
            Input::Committed(position) => self.force_commit(position),
            Input::Release { term } => self.release(term),
            Input::Propose(mut write) => {
                let is_background = std::mem::take(&mut write.command.is_background);
                let puts = write.command.mutations.iter().filter(|it| it.value.is_some());
                self.group_commit.add(puts.count(), write.size_bytes, is_background, now);
                self.proposals.add_write(write);
            }
            Input::Read(reply) => self.add_read(reply),
            Input::ConsistencyCheck { epoch_version, plan, reply } => {
                self.propose_consistency_check(epoch_version, plan, reply);
            }
            Input::ChangeReplicas { epoch, changes, leave_joint } => {
                self.propose_replica_change(epoch, &changes, leave_joint);
            }
            Input::TransferLeader { to } => self.transfer_leader(to),
            Input::ChangeBoundary { epoch, change, reply } => {
                self.propose_boundary_change(epoch, &change, reply);
            }
            Input::Applied { position, descriptor, changes, frozen } => {
                self.set_frozen(frozen);
                self.handle_applied(position, descriptor, &changes);
            }
            Input::Unreachable(peer) => self.node.report_unreachable(peer.get()),
            // The result of an earlier leadership must not end the present one's snapshot: Raft would send a second one.
            Input::SnapshotSent { term, .. }
                if self.leadership.term.is_some_and(|own| own != term) => {}
            Input::SnapshotSent { to, installed, .. } => {
                self.log_retention.snapshots_sending.remove(&to.get());
                let status =
                    if installed { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
                self.node.report_snapshot(to.get(), status);
            }
        }
    }

    /// Advances the Raft clock by one tick. Must not be called while `is_busy`.
    pub fn tick(&mut self, now: MonotonicTime) {
        debug_assert!(!self.is_busy(), "nothing ticks between ready and persisted");
        if self.sealed {
            return;
        }
        if !self.is_initialised() {
            // An uninitialised replica never campaigns. It still ticks, because raft-rs lets it vote only once an
            // election timeout has passed without a leader.
            self.node.tick();
            return;
        }
        self.review_binding(now);
        if self.is_quiescent() {
            return;
        }
        self.tick_rejoining(now);
        if self.is_apply_blocked() || self.elections.lost_entries.is_some() || self.is_rejoining() {
            self.tick_without_campaign();
            return;
        }
        if self.is_sole_voter() && !self.is_leader() {
            // The only voter of a range campaigns without waiting for the election timeout. That is safe because a
            // previous leader suspended its lease when it gave up its vote (`propose_replica_change`).
            self.campaign();
            return;
        }
        if self.is_leader() {
            return self.tick_leader(now);
        }
        for _ in 0..self.take_timer_ticks(now) {
            if !self.must_not_campaign(now) {
                self.node.tick();
            }
        }
    }

    fn campaign(&mut self) {
        if let Err(error) = self.node.campaign() {
            tracing::warn!(replica_id = %self.replica_id, %error, "cannot campaign");
        }
    }

    fn is_sole_voter(&self) -> bool {
        let mut voters =
            self.descriptor.replicas.iter().filter(|member| member.role != ReplicaRole::Learner);
        voters.next().is_some_and(|member| member.replica_id == self.replica_id)
            && voters.next().is_none()
    }

    /// Checks a Raft message, passes it to raft-rs, and updates the bindings. `support` is the sender's node and the
    /// support epoch of [`Input::Supported`].
    fn step_message(
        &mut self,
        mut message: Message,
        support: Option<(NodeId, SupportEpoch)>,
        now: MonotonicTime,
    ) {
        use MessageType as T;
        if rejoining::is_about_rejoining(&message) {
            return self.step_rejoining(&message);
        }
        self.distrust_commit_index(&mut message);
        self.detect_lost_entries(&mut message);
        if let Err(reason) = self.check_message(&message) {
            reason.count();
            return;
        }
        let kind = message.get_msg_type();
        if matches!(kind, T::MsgRequestVote | T::MsgRequestPreVote) {
            self.review_binding(now);
        }
        if self.must_ignore_candidate(&message, now) || self.is_older_than_requested(&message) {
            return;
        }
        // Proposals and reads reach the leader by other calls; followers never forward them.
        if matches!(
            kind,
            T::MsgPropose | T::MsgReadIndex | T::MsgReadIndexResp | T::MsgTransferLeader
        ) {
            return;
        }
        self.record_message_of(ReplicaId(message.from), now);
        if kind == T::MsgAppend && self.must_refuse_entries() {
            // This follower is too far behind with applying, so it drops the append. The leader sends it again.
            return;
        }
        if kind == T::MsgAppend {
            self.withdraw_unserved_snapshot_request();
        }
        let (from, term, committed) = (ReplicaId(message.from), message.term, message.commit);
        let log_end = (message.index, message.log_term);
        // A leadership transfer ends this follower's binding, unless the message is a late one of an earlier term.
        let is_transfer = term >= self.term()
            && (kind == T::MsgTimeoutNow
                || (kind == T::MsgRequestVote && message.context == raft::CAMPAIGN_TRANSFER));
        self.plan_bulk_apply(&message, now);
        let committed_before = self.node.raft.raft_log.committed;
        self.step_raft(message, now);
        if kind == T::MsgAppend {
            self.check_recovery(term, committed);
        }
        if kind == T::MsgAppendResponse && self.node.raft.raft_log.committed > committed_before {
            self.record_quorum(now);
        }
        match kind {
            T::MsgAppend | T::MsgHeartbeat | T::MsgSnapshot => {
                self.record_leader_contact((from, term), support, now);
            }
            T::MsgAppendResponse | T::MsgHeartbeatResponse => {
                if let Some((_, epoch)) = support.filter(|_| self.leadership.term == Some(term)) {
                    self.record_binding(from, epoch);
                }
            }
            T::MsgRequestPreVote => {
                self.outrun_stale_candidate(from, log_end, now);
                self.yield_to_distant_candidate(from, term, log_end);
            }
            _ if is_transfer => self.drop_outdated_binding(),
            _ => {}
        }
    }

    fn step_raft(&mut self, message: Message, now: MonotonicTime) {
        self.record_needed_log_of(&message);
        let vote_before = self.vote();
        match self.node.step(message) {
            Ok(()) | Err(raft::Error::StepPeerNotFound | raft::Error::ProposalDropped) => {}
            Err(error) => {
                tracing::warn!(replica_id = %self.replica_id, %error, "raft refused a message");
            }
        }
        self.assert_may_vote(vote_before, now);
    }

    /// Binds this follower after a message of its leader was stepped.
    fn record_leader_contact(
        &mut self,
        (from, term): (ReplicaId, u64),
        support: Option<(NodeId, SupportEpoch)>,
        now: MonotonicTime,
    ) {
        self.elections.last_leader_contact = now;
        if self.term() != term || self.leader_id() != Some(from) {
            return;
        }
        self.drop_outdated_binding();
        if let Some((node_id, epoch)) = support {
            self.bind(from, node_id, epoch);
        }
    }

    /// Starts a replica that a split created.
    ///
    /// Set `has_no_earlier_promises` if the replica has never answered a message, so that it may vote at once. Set
    /// `campaign` on the node that leads the split range: such a replica then starts an election immediately.
    pub fn start_after_split(&mut self, has_no_earlier_promises: bool, campaign: bool) {
        self.elections.has_no_earlier_promises = has_no_earlier_promises;
        if has_no_earlier_promises && campaign {
            self.campaign();
        }
    }

    /// Rejects all waiting proposals and reads, because the node stops or the replica is removed.
    pub fn stop(&mut self) {
        for write in self.proposals.take_writes() {
            (write.reply)(Err(ProposeError::Stopping));
        }
        self.group_commit = GroupCommit::default();
        self.bulk_appends = BulkAppends::default();
        self.proposals.fail_entries();
        self.reads.fail_all(&ReadError::Stopping);
    }
}
