//! One replica as the rest of the process sees it. Readers do not involve the Raft thread.

use super::changed_ranges::ChangeMarker;
use super::closed_timestamps::ClosedTimestampTracker;
use super::commit_answer::{CommitAnswer, ReadBarrier};
use super::consistency_checks::{ChecksumResult, ConsistencyChecks};
use super::range_indexes::{IndexCursor, IndexVersions};
use super::range_size::{CountedSize, RangeSize};
use super::read_rounds::ReadRounds;
use super::recent_writes::{LogSearch, RecentWrites};
use super::snapshot_hold::SnapshotHold;
use crate::store::metrics::{self, WaitingProposal};
use crate::store::raft_task::{RaftTask, RaftTaskSender};
use parking_lot::RwLock;
use prost::Message as _;
use rangedb_host::fault_point;
use rangedb_proto::internal::v1::WriteCommand;
use rangedb_raft_log::RaftLog;
use rangedb_replica::apply::{Applier, Freeze};
use rangedb_replica::command::{BoundaryChange, CheckPlan};
use rangedb_replica::lease::Lease;
use rangedb_replica::proposals::{CommitReply, Sequence, WriteProposal};
use rangedb_replica::support::SupportRound;
use rangedb_replica::{Input, ProposeError, ReadError, WrittenKeys};
use rangedb_types::{
    Epoch, MonotonicClock, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, Timestamp,
    planted,
};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

/// Proof that a replica led its range in a term and had applied that term's first entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    /// The range's epoch when leadership was read; a proposal made under another version is rejected when it is
    /// applied.
    pub epoch: Epoch,
}

/// The status of a replica, for reports and metrics.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    pub descriptor: Arc<RangeDescriptor>,
    pub replica_id: ReplicaId,
    pub leader: Option<Replica>,
    pub is_leader: bool,
    pub term: u64,
    pub applied_index: u64,
    pub last_index: u64,
    /// Followers that have (nearly) all log entries; empty unless this replica leads.
    pub caught_up: Vec<ReplicaId>,
    /// Followers that have not answered for a long time; empty unless this replica leads.
    pub down: Vec<ReplicaId>,
    /// A reachable follower needs a snapshot, or is receiving one; false unless this replica leads.
    pub needs_snapshot: bool,
    /// Estimate that includes all versions; `None` until the size is measured.
    pub size_bytes: Option<u64>,
    /// It has applied a new version in the last minutes, as leader or as follower.
    pub is_recently_written: bool,
    pub frozen: Option<Freeze>,
    /// The log index up to which every follower has the log; only set while the range is frozen.
    pub min_match_index: u64,
}

/// The part of the Raft state that the handle publishes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RaftStatus {
    pub leader: Option<Replica>,
    pub is_leader: bool,
    pub term: u64,
    pub last_index: u64,
    pub leadership: Option<Leadership>,
    pub lease: Lease,
    pub min_match_index: u64,
}

/// The state that the Raft thread publishes. The apply thread writes the descriptor too.
pub(crate) struct PublishedState {
    pub descriptor: Arc<RangeDescriptor>,
    pub raft: RaftStatus,
    pub caught_up: Vec<ReplicaId>,
    pub down: Vec<ReplicaId>,
    pub follower_lag: u64,
    pub needs_snapshot: bool,
}

/// Lets any thread read the published state of one replica, and send proposals and reads to its Raft thread.
pub struct ReplicaHandle {
    range_id: RangeId,
    replica_id: ReplicaId,
    raft_thread: RaftTaskSender,
    clock: Arc<dyn MonotonicClock>,
    read_rounds: Arc<ReadRounds>,
    published: RwLock<PublishedState>,
    applied_index: AtomicU64,
    /// True if the apply thread must wake the Raft thread after applying entries of this replica.
    ///
    /// No wake-up is lost: the apply thread queues its notice and then reads this flag, while the Raft thread sets this
    /// flag and then checks its queue.
    pub(crate) awaits_applied: AtomicBool,
    largest_commit: Arc<AtomicU64>,
    /// Until this second of `clock` the range counts as recently written.
    written_until: AtomicU64,
    metadata_generation: AtomicU64,
    pub(crate) indexes: IndexVersions,
    size: RangeSize,
    snapshot_hold: SnapshotHold,
    frozen: RwLock<Option<Freeze>>,
    unmerged_since: AtomicU64,
    checks: ConsistencyChecks,
    closed_timestamps: ClosedTimestampTracker,
    change_marker: ChangeMarker,
    pub(crate) recent_writes: RecentWrites,
}

const RECENTLY_WRITTEN_SECONDS: u64 = 300;

impl ReplicaHandle {
    pub(crate) fn new(
        replica_id: ReplicaId,
        descriptor: Arc<RangeDescriptor>,
        raft_thread: RaftTaskSender,
        clock: Arc<dyn MonotonicClock>,
        read_rounds: Arc<ReadRounds>,
        change_marker: ChangeMarker,
        log: Option<Arc<dyn RaftLog>>,
    ) -> Self {
        Self {
            range_id: descriptor.range_id,
            unmerged_since: AtomicU64::new(descriptor.epoch.version),
            replica_id,
            raft_thread,
            clock,
            read_rounds,
            published: RwLock::new(PublishedState {
                descriptor,
                raft: RaftStatus::default(),
                caught_up: Vec::new(),
                down: Vec::new(),
                follower_lag: 0,
                needs_snapshot: false,
            }),
            applied_index: AtomicU64::new(0),
            awaits_applied: AtomicBool::new(true),
            largest_commit: Arc::default(),
            written_until: AtomicU64::new(0),
            metadata_generation: AtomicU64::new(0),
            indexes: IndexVersions::default(),
            size: RangeSize::default(),
            snapshot_hold: SnapshotHold::default(),
            frozen: RwLock::new(None),
            checks: ConsistencyChecks::default(),
            closed_timestamps: ClosedTimestampTracker::default(),
            change_marker,
            recent_writes: RecentWrites::new(replica_id, log),
        }
    }

    /// The keys that were written by the log entries above `after`, up to and including `last`, which must be applied.
    ///
    /// `None` if those entries are truncated, unreadable or too large, or if one of them changes the range's bounds.
    /// Blocks while it reads the log.
    pub fn written_keys(&self, after: u64, last: u64, above: Timestamp) -> Option<WrittenKeys> {
        self.recent_writes.written_keys(after, last, above)
    }

    /// Plans a search for the keys with versions above `above`, in a snapshot of the engine whose applied index is
    /// `applied`. `None` if the logs cannot tell.
    pub fn log_search(&self, above: Timestamp, applied: u64) -> Option<LogSearch> {
        self.recent_writes.search(above, applied)
    }

    pub fn range_id(&self) -> RangeId {
        self.range_id
    }

    pub fn replica_id(&self) -> ReplicaId {
        self.replica_id
    }

    pub fn descriptor(&self) -> Arc<RangeDescriptor> {
        Arc::clone(&self.published.read().descriptor)
    }

    /// True while the replica's Raft thread is stalled. The published state may then be outdated, and another replica
    /// may lead.
    pub fn is_stalled(&self) -> bool {
        self.raft_thread.is_stalled.load(Ordering::Relaxed)
    }

    /// The leader as this replica knows it.
    pub fn leader(&self) -> Option<Replica> {
        self.published.read().raft.leader
    }

    /// `Some` only while this replica leads, has applied the first entry of its term, and is not frozen for a merge.
    /// `None` also between a change of the range's bounds and the moment at which the Raft thread handles it: the Raft
    /// thread may be writing its log, and another node may already lead the range that was split off.
    pub fn leadership(&self) -> Option<Leadership> {
        if self.frozen.read().is_some() || self.raft_thread.has_apply_ended.load(Ordering::Acquire)
        {
            return None;
        }
        let published = self.published.read();
        let version = published.descriptor.epoch.version;
        published.raft.leadership.filter(|leadership| leadership.epoch.version == version)
    }

    /// True while no other replica can have been elected since `term` began, unless this machine's clock has stopped.
    /// Check it again after taking the engine snapshot.
    pub fn lease_holds(&self, term: u64) -> bool {
        let published = self.published.read();
        published.raft.lease.is_valid(term, self.clock.now())
    }

    /// Requests the round that confirms the lease of `term` as of now, without a clock. `None` if the lease needs
    /// none: this replica is the only voter, or the cluster has `lease_reads`.
    pub fn request_round(&self, term: u64) -> Option<SupportRound> {
        if self.read_rounds.trusts_leases() || planted!("read-trusts-lease") {
            return None;
        }
        let published = self.published.read();
        if published.raft.lease.lasts_with(term, |_| false) {
            return None;
        }
        let others = published.descriptor.replicas.iter();
        let voters =
            others.filter(|it| it.replica_id != self.replica_id && it.role != ReplicaRole::Learner);
        Some(self.read_rounds.request(voters.map(|it| it.node_id)))
    }

    /// Waits until a majority of the range was bound to `term` in `round`. False once the lease is gone or has a fixed
    /// end, which only a clock could check. The caller must then compare the leadership with its own.
    pub async fn await_round(&self, term: u64, round: SupportRound) -> bool {
        let is_confirmed =
            || self.published.read().raft.lease.lasts_with(term, |it| it.covers(round));
        while !is_confirmed() {
            let (changed, now) = (self.read_rounds.changed(round), self.clock.now());
            if !self.published.read().raft.lease.lasts_with(term, |it| it.is_valid(now)) {
                return false;
            }
            // The acknowledgement may have arrived before `changed` was called.
            if !is_confirmed() {
                changed.await;
            }
        }
        true
    }

    /// The lease that the Raft thread has last published, which may have expired.
    pub fn lease(&self) -> Lease {
        self.published.read().raft.lease.clone()
    }

    /// Wakes a quiescent replica. Call when a request finds that the replica does not lead, so that after a node's
    /// failure the ranges in use elect their leaders before the idle ones.
    pub fn wake(&self) {
        // A full inbox is ignored, because the Raft thread gradually wakes all leaderless replicas anyway.
        let _ = self.raft_thread.try_send(RaftTask::Wake(self.range_id));
    }

    /// Confirms leadership with a quorum (ReadIndex) and waits until all entries committed before this call are
    /// applied. Then an engine snapshot is linearizable for requests that arrived before this call.
    /// The call may be repeated after an error.
    pub async fn read_index(&self) -> Result<(), ReadError> {
        self.call(Input::Read, ReadError::NotReady, ReadError::Stopping).await
    }

    /// Passes an input to the Raft thread. False if its inbox is full.
    pub(crate) fn try_send(&self, input: Input) -> bool {
        self.raft_thread.try_send(RaftTask::Replica { range_id: self.range_id, input })
    }

    /// Passes an input to the Raft thread and waits for the reply. Fails with `unsent` if the inbox is full, and with
    /// `unanswered` if the reply is dropped.
    async fn call<E: Send + 'static>(
        &self,
        input: impl FnOnce(Box<dyn FnOnce(Result<(), E>) + Send>) -> Input,
        unsent: E,
        unanswered: E,
    ) -> Result<(), E> {
        let (reply, answer) = oneshot::channel();
        // The caller may have timed out; the send error is ignored.
        if !self.try_send(input(Box::new(move |result| drop(reply.send(result))))) {
            return Err(unsent);
        }
        answer.await.unwrap_or(Err(unanswered))
    }

    /// Replicates a write. The future resolves when the write is applied on this replica, and is therefore durable on a
    /// majority. Dropping the future does not cancel the write.
    pub fn propose(
        &self,
        leadership: Leadership,
        command: WriteCommand,
    ) -> impl Future<Output = Result<(), ProposeError>> + Send + 'static {
        let (reply, answer) = oneshot::channel();
        let accepted = self.send_write(leadership, command, None, None, move |result| {
            // The caller may have timed out; the write is replicated anyway.
            let _ = reply.send(result);
        });
        async move {
            accepted?;
            answer.await.unwrap_or(Err(ProposeError::OutcomeUnknown))
        }
    }

    /// As [`Self::propose`], but the future may resolve as soon as the write is committed and certain to be applied.
    /// `barrier` is dropped when the write is applied or has failed, on any thread.
    pub fn propose_until_committed(
        &self,
        leadership: Leadership,
        command: WriteCommand,
        barrier: ReadBarrier,
        sequence: Option<Sequence>,
    ) -> impl Future<Output = Result<(), ProposeError>> + Send + 'static {
        let (reply, answer) = CommitAnswer::new(barrier);
        let version = Timestamp(command.commit_version);
        let on_commit = Some(reply.on_commit(Arc::clone(&self.largest_commit), version));
        let accepted =
            self.send_write(leadership, command, on_commit, sequence, |it| reply.settle(it));
        async move {
            accepted?;
            answer.await.map_or(Err(ProposeError::OutcomeUnknown), |(result, _barrier)| result)
        }
    }

    fn send_write(
        &self,
        leadership: Leadership,
        command: WriteCommand,
        on_commit: Option<CommitReply>,
        sequence: Option<Sequence>,
        reply: impl FnOnce(Result<(), ProposeError>) + Send + 'static,
    ) -> Result<(), ProposeError> {
        metrics::PROPOSALS.inc();
        let waiting = WaitingProposal::new();
        let of_reply = sequence.clone();
        let write = WriteProposal {
            term: leadership.term,
            epoch_version: leadership.epoch.version,
            size_bytes: command.encoded_len(),
            command,
            reply: Box::new(move |result| {
                drop(waiting);
                if let (Err(_), Some(sequence)) = (&result, of_reply) {
                    sequence.set_broken();
                }
                reply(result);
            }),
            on_commit,
            sequence: sequence.clone(),
        };
        let task = RaftTask::Replica { range_id: self.range_id, input: Input::Propose(write) };
        let is_full = sequence.is_some() && fault_point!(refuse "a chained put is refused");
        if !is_full && self.raft_thread.try_send(task) {
            return Ok(());
        }
        if let Some(sequence) = sequence {
            sequence.set_broken();
        }
        Err(ProposeError::Overloaded)
    }

    /// The largest commit timestamp that this replica has applied or acknowledged.
    pub fn largest_commit(&self) -> Timestamp {
        Timestamp(self.largest_commit.load(Ordering::Acquire))
    }

    /// A sequence lock over the range's metadata (fences and range tombstones): odd while a write to it is being
    /// applied. Read it before and after taking the engine snapshot. Metadata cached for the generation read after may
    /// be used with that snapshot; metadata loaded from the snapshot may be cached if both readings are equal and even.
    pub fn metadata_generation(&self) -> u64 {
        self.metadata_generation.load(Ordering::SeqCst)
    }

    /// A cursor that finds the fences and range tombstones of an engine snapshot. Take the snapshot after this call.
    pub fn index_cursor(&self) -> IndexCursor {
        self.indexes.cursor()
    }

    /// The closed timestamps of the range, as far as this replica knows them.
    pub const fn closed_timestamps(&self) -> &ClosedTimestampTracker {
        &self.closed_timestamps
    }

    /// Estimate of the range's data bytes, including all versions; `None` until the size is measured.
    pub fn size_bytes(&self) -> Option<u64> {
        self.size.get()
    }

    /// Completes the range's size estimate with the measured size of its files. Ignored if the size is already known.
    pub fn record_measured_size(&self, bytes: u64) {
        self.size.add_measured(bytes);
        self.change_marker.mark();
    }

    /// Resets the size, so that it is measured again.
    pub(crate) fn reset_size(&self) {
        self.size.reset();
        self.change_marker.mark();
    }

    /// Replaces the size, as after a split or a snapshot.
    pub(crate) fn set_size(&self, bytes: u64) {
        self.size.set(bytes);
        self.change_marker.mark();
    }

    /// The size with its history. Read it before the bounds of the data that it is to be compared with.
    pub fn counted_size(&self) -> CountedSize {
        self.size.counted()
    }

    /// The data had `bytes` when the count was `before`. Ignored if the size was replaced since.
    pub fn correct_size(&self, before: CountedSize, bytes: u64) {
        self.size.correct(before, bytes);
        self.change_marker.mark();
    }

    /// Sets the size after the split at this log index.
    pub(crate) fn split_size(&self, index: u64, left_bytes: u64) {
        self.size.split(index, left_bytes);
        self.change_marker.mark();
    }

    /// Makes a comparison of the size with the data more urgent.
    pub(crate) fn add_unchecked_bytes(&self, bytes: u64) {
        self.size.add_unchecked(bytes);
        self.change_marker.mark();
    }

    /// The data that snapshots must bring to a follower whose log ends at `index`.
    pub(crate) fn bytes_since(&self, index: u64) -> u64 {
        self.size.bytes_since(index)
    }

    /// Subtracts bytes that garbage collection removed.
    pub fn remove_bytes(&self, bytes: u64) {
        self.size.remove(bytes);
        self.change_marker.mark();
    }

    pub const fn snapshot_hold(&self) -> &SnapshotHold {
        &self.snapshot_hold
    }

    pub(crate) fn mark_written(&self) {
        let until = self.clock.now().0.as_secs() + RECENTLY_WRITTEN_SECONDS;
        self.written_until.store(until, Ordering::Relaxed);
    }

    /// Adds written bytes.
    pub(crate) fn add_bytes(&self, bytes: usize) {
        self.size.add(bytes as u64);
    }

    /// How many log entries the slowest follower is missing, as of the last tick; 0 unless this replica leads.
    pub fn follower_lag(&self) -> u64 {
        self.published.read().follower_lag
    }

    pub fn applied_index(&self) -> u64 {
        self.applied_index.load(Ordering::Acquire)
    }

    /// Proposes that every replica computes the checksum of its contents at the same log index. Fails if the range
    /// has other bounds by then than those of `epoch_version`.
    pub async fn consistency_check(
        &self,
        epoch_version: u64,
        plan: CheckPlan,
    ) -> Result<(), ProposeError> {
        let input = |reply| Input::ConsistencyCheck { epoch_version, plan, reply };
        self.call(input, ProposeError::Overloaded, ProposeError::OutcomeUnknown).await
    }

    /// The checksum that this replica computed for a check; `None` if it is not available within `limit`.
    pub async fn checksum(&self, check_id: u64, limit: Duration) -> Option<ChecksumResult> {
        self.checks.wait(check_id, limit).await
    }

    pub const fn checks(&self) -> &ConsistencyChecks {
        &self.checks
    }

    /// True if a snapshot moved this replica past a check's log index, so that it never computes the checksum.
    pub fn has_skipped_check(&self, check_id: u64, index: u64) -> bool {
        // The applied index is read first: a check at or below it has already been registered.
        let applied = self.applied_index();
        index > 0 && applied >= index && self.checks.index_of(check_id).is_none()
    }

    /// Proposes a change of bounds; resolves when it is applied on this replica.
    pub(crate) async fn change_bounds(
        &self,
        epoch: Epoch,
        change: BoundaryChange,
    ) -> Result<(), ProposeError> {
        let input = |reply| Input::ChangeBoundary { epoch, change, reply };
        self.call(input, ProposeError::Overloaded, ProposeError::OutcomeUnknown).await
    }

    /// Set while the range is frozen, waiting to be merged into its left neighbour.
    pub fn frozen(&self) -> Option<Freeze> {
        *self.frozen.read()
    }

    /// Publishes a freeze or a thaw. Must be called before a freeze becomes visible in the engine.
    pub(crate) fn set_frozen(&self, frozen: Option<Freeze>) {
        *self.frozen.write() = frozen;
        self.change_marker.mark();
    }

    /// The `epoch.version` since which this replica has applied every change of its bounds itself, none of them a merge.
    pub(crate) fn unmerged_since(&self) -> u64 {
        self.unmerged_since.load(Ordering::Acquire)
    }

    /// Call with the result of a merge or a snapshot, before its bounds are published.
    pub(crate) fn set_unmerged_since(&self, range: &RangeDescriptor) {
        self.unmerged_since.store(range.epoch.version, Ordering::Release);
    }

    pub fn is_leader(&self) -> bool {
        self.published.read().raft.is_leader
    }

    /// Also call it once the replica is in the registry. Background work that saw an earlier mark could not look the
    /// replica up yet, and has skipped it.
    pub(crate) fn mark_changed(&self) {
        self.change_marker.mark();
    }

    pub fn status(&self) -> ReplicaStatus {
        let published = self.published.read();
        ReplicaStatus {
            descriptor: Arc::clone(&published.descriptor),
            replica_id: self.replica_id,
            leader: published.raft.leader,
            is_leader: published.raft.is_leader,
            term: published.raft.term,
            applied_index: self.applied_index(),
            last_index: published.raft.last_index,
            caught_up: published.caught_up.clone(),
            down: published.down.clone(),
            needs_snapshot: published.needs_snapshot,
            size_bytes: self.size_bytes(),
            is_recently_written: self.clock.now().0.as_secs()
                < self.written_until.load(Ordering::Relaxed),
            frozen: self.frozen(),
            min_match_index: published.raft.min_match_index,
        }
    }

    // ---- for the threads of the store

    pub(crate) fn publish(&self, change: impl FnOnce(&mut PublishedState)) {
        change(&mut self.published.write());
        self.change_marker.mark();
    }

    /// Publishes that applied entries are visible in the engine. Must be called before the proposals are settled.
    pub(crate) fn publish_applied(&self, applier: &Applier) {
        let Applier { descriptor, applied, largest_commit, .. } = applier;
        if !Arc::ptr_eq(&self.published.read().descriptor, descriptor) {
            self.published.write().descriptor = Arc::clone(descriptor);
        }
        self.largest_commit.fetch_max(largest_commit.0, Ordering::AcqRel);
        self.applied_index.store(applied.index, Ordering::Release);
        self.change_marker.mark();
    }

    /// Call before and after a write to fences or range tombstones becomes visible.
    pub(crate) fn bump_metadata_generation(&self) {
        self.metadata_generation.fetch_add(1, Ordering::SeqCst);
    }
}
