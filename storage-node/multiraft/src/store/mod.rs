//! The replicas of this node, the Raft threads that drive them, the apply threads that write their committed entries to
//! the data engine, and the handles through which the other parts of the process use them.
//!
//! Invariants: a replica belongs to one Raft thread and one apply thread for its whole life; a failed write to the log
//! or to the data engine ends the process, unless the disk is full.

mod apply_task;
mod apply_thread;
mod disk;
mod error;
mod faults;
mod metrics;
mod network;
mod placeholders;
mod raft_logger;
mod raft_task;
mod raft_thread;
mod replicas;
pub mod settings;
mod shared;
#[cfg(test)]
pub(crate) mod sim_store;
mod start;
mod task_queue;
mod work;

pub use disk::quorum_space::QuorumSpace;
pub use error::StoreError;
pub use faults::damaged::DamagedReplicas;
pub use faults::halted::HaltedReplica;
pub use faults::recovery::PointsSnapshot;
pub use faults::recovery_task;
pub use faults::rejoining::mark_rejoining;
pub use network::frames::Rounds;
pub use network::neighbours::Neighbours;
pub use rangedb_replica::proposals::Sequence;
pub use rangedb_replica::support::SupportRound;
pub use rangedb_replica::{ProposeError, ReadError, WrittenKeys};
pub use replicas::change_feeds::ChangeFeed;
pub use replicas::changed_ranges::ReplicaChanges;
pub use replicas::commit_answer::ReadBarrier;
pub use replicas::handle::{Leadership, ReplicaHandle, ReplicaStatus};
pub use replicas::range_indexes::{IndexCursor, RangeIndexes};
pub use replicas::range_size::CountedSize;
pub use replicas::recent_writes::LogSearch;
pub use replicas::removal_candidates::{
    RemovalCandidates, may_await_merge, proves_removal, proves_unneeded,
};
pub use replicas::snapshot_hold::{PIECE_BYTES, SnapshotHold};
pub use replicas::{closed_timestamps, consistency_checks, handle};
pub use settings::StoreSettings;
pub use start::StoreOptions;
pub use work::StoreWork;

use crate::snapshot::{DeliveryDone, SnapshotReceiver, StagedSnapshot};
use raft_task::RaftTask;
use rangedb_replica::Input;
use rangedb_replica::command::{BoundaryChange, SplitPlan};
use rangedb_replica::membership::ReplicaChangeKind;
use rangedb_types::{
    Epoch, FeatureLevel, MonotonicTime, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId, Span,
};
use shared::Shared;
use start::Threads;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, broadcast, oneshot, watch};

type Result<T, E = StoreError> = std::result::Result<T, E>;

/// The replicas of this node.
#[derive(Clone)]
pub struct Store {
    shared: Arc<Shared>,
    threads: Arc<Threads>,
}

impl Store {
    /// The clock that leases are measured by.
    pub fn now(&self) -> MonotonicTime {
        self.shared.clock.now()
    }

    pub fn active_level(&self) -> FeatureLevel {
        self.shared.levels.active()
    }

    /// All initialised replicas of this node.
    pub fn replicas(&self) -> Vec<Arc<ReplicaHandle>> {
        self.shared.registry.read().handles().map(Arc::clone).collect()
    }

    /// The replica of a range on this node, once it is initialised.
    pub fn replica(&self, range_id: RangeId) -> Option<Arc<ReplicaHandle>> {
        self.shared.registry.read().get(range_id).cloned()
    }

    /// The ranges of this node that overlap a span.
    pub fn overlapping(&self, span: &Span) -> Vec<RangeDescriptor> {
        let registry = self.shared.registry.read();
        registry.overlapping(span).map(|handle| (*handle.descriptor()).clone()).collect()
    }

    /// Subscribes to the changes of keys in the ranges that this node leads, from now on.
    pub fn subscribe_changes(&self) -> Arc<ChangeFeed> {
        self.shared.change_feeds.subscribe()
    }

    /// The status of every replica. A node may have very many replicas: do not call this often.
    pub fn statuses(&self) -> Vec<ReplicaStatus> {
        self.shared.registry.read().handles().map(|handle| handle.status()).collect()
    }

    /// All ranges that have a replica on this node.
    pub fn range_ids(&self) -> Vec<RangeId> {
        self.shared.registry.read().handles().map(|handle| handle.range_id()).collect()
    }

    /// The number of initialised replicas.
    pub fn replicas_count(&self) -> usize {
        self.shared.registry.read().len()
    }

    /// Replicas of this node that other nodes report as removed. Placement has to confirm each removal.
    pub fn removal_candidates(&self) -> Arc<RemovalCandidates> {
        Arc::clone(&self.shared.removal_candidates)
    }

    /// Passes on placement's answer about a removal candidate: `newer` is the range that now contains the candidate's
    /// first key. The replica is removed if `newer` proves that it is no longer a member.
    pub fn confirm_removal(&self, range_id: RangeId, newer: RangeDescriptor) {
        let newer = Box::new(newer);
        self.shared.send(range_id, RaftTask::RemovalConfirmed { range_id, newer });
    }

    /// Notified when a change should be reported to placement.
    pub fn changed(&self) -> Arc<Notify> {
        Arc::clone(&self.shared.changed)
    }

    /// Creates the first replica of the first range; durable when it returns. Idempotent.
    pub async fn bootstrap(&self, descriptor: RangeDescriptor) -> Result<(), StoreError> {
        let (reply, answer) = oneshot::channel();
        let done = Box::new(move |result| {
            // The caller may have timed out; bootstrapping is idempotent, so the send error is ignored.
            let _ = reply.send(result);
        });
        self.shared.send(descriptor.range_id, RaftTask::Bootstrap { descriptor, done });
        let created = answer.await.map_err(|_| StoreError::Stopping)?;
        created.map_err(|error| StoreError::Bootstrap(Box::new(error)))
    }

    /// Asks a range's leader to change its replicas. Does not wait: a stale command is dropped, and placement learns
    /// the result from the next report.
    pub fn change_replicas(
        &self,
        range_id: RangeId,
        epoch: Epoch,
        changes: Vec<(ReplicaChangeKind, Replica)>,
        leave_joint: bool,
    ) {
        if let Some(handle) = self.replica(range_id)
            && !handle.try_send(Input::ChangeReplicas { epoch, changes, leave_joint })
        {
            tracing::debug!(%range_id, "dropped a change of replicas: the Raft thread's inbox is full");
        }
    }

    /// Asks a range's leader to transfer leadership. Dropped if `epoch` is not the range's current epoch.
    pub fn transfer_leader(&self, range_id: RangeId, epoch: Epoch, to: ReplicaId) {
        if let Some(handle) = self.replica(range_id)
            && handle.descriptor().epoch == epoch
            && !handle.try_send(Input::TransferLeader { to })
        {
            tracing::debug!(%range_id, "dropped a leadership transfer: the Raft thread's inbox is full");
        }
    }

    /// Splits a range that this node leads; resolves when the split is applied on this node.
    /// Fails with `NotLeader` also if the range has no replica on this node.
    pub async fn split(
        &self,
        range_id: RangeId,
        epoch: Epoch,
        plan: SplitPlan,
    ) -> Result<(), ProposeError> {
        match self.replica(range_id) {
            Some(handle) => handle.change_bounds(epoch, BoundaryChange::Split(plan)).await,
            None => Err(ProposeError::NotLeader),
        }
    }

    /// The cluster's setting `range_piece_size`.
    pub fn piece_bytes(&self) -> u64 {
        self.shared.piece_bytes()
    }

    pub fn set_piece_bytes(&self, bytes: u64) {
        self.shared.piece_bytes.store(bytes.max(1), std::sync::atomic::Ordering::Relaxed);
    }

    /// True for a range that moves in pieces.
    pub(crate) fn is_large(&self, handle: &ReplicaHandle) -> bool {
        self.shared.is_large(handle)
    }

    /// True if another node answers this one.
    pub(crate) fn is_reachable(&self, node_id: NodeId) -> bool {
        self.shared.support.status(node_id, self.now()).is_reachable
    }

    pub(crate) fn engine(&self) -> Arc<dyn rangedb_engine::Engine> {
        Arc::clone(&self.shared.engine)
    }

    pub fn work(&self) -> StoreWork {
        self.shared.work.totals()
    }

    /// Estimate of the bytes that garbage collection has freed on this node since it started.
    pub fn freed_bytes(&self) -> u64 {
        self.shared.freed_bytes.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Replicas that stopped at a log entry which this release cannot apply, or because their data is damaged. The list
    /// is truncated if there are very many.
    pub fn halted(&self) -> Vec<HaltedReplica> {
        [self.shared.halted.list(), self.shared.damaged.as_halted()].concat()
    }

    pub fn damaged(&self) -> &DamagedReplicas {
        &self.shared.damaged
    }

    /// The checksums that replicas of this node compute from now on. A slow receiver misses the oldest ones.
    pub fn subscribe_checksums(&self) -> broadcast::Receiver<consistency_checks::ComputedChecksum> {
        self.shared.checksums.subscribe()
    }

    pub fn unfinished_comparisons(&self) -> &consistency_checks::UnfinishedComparisons {
        &self.shared.unfinished_comparisons
    }

    /// Transfers the leadership of every range to a follower that has caught up, as far as possible within `limit`.
    pub async fn drain_leaders(&self, limit: Duration) {
        let deadline = tokio::time::Instant::now() + limit;
        let changed = self.changed();
        loop {
            let notified = changed.notified();
            let mut waiting = false;
            for status in self.statuses().iter().filter(|status| status.is_leader) {
                let target = status.caught_up.iter().find(|id| {
                    !status.down.contains(id)
                        && status.descriptor.replica(**id).is_some_and(|member| {
                            member.role != rangedb_types::ReplicaRole::Learner
                        })
                });
                if let Some(target) = target {
                    waiting = true;
                    let range_id = status.descriptor.range_id;
                    self.transfer_leader(range_id, status.descriptor.epoch, *target);
                }
            }
            if !waiting || tokio::time::timeout_at(deadline, notified).await.is_err() {
                return;
            }
        }
    }

    /// Stops the threads and waits for them. Waiting requests are answered with an error.
    pub async fn stop(&self) {
        for raft_thread in &self.shared.raft_threads {
            raft_thread.send(RaftTask::Stop);
        }
        let threads = Arc::clone(&self.threads);
        rangedb_host::blocking(move || threads.join()).await;
    }

    /// True if a thread panicked, that is, if [`Self::failed`] does not report a disk failure.
    pub fn has_panicked(&self) -> bool {
        self.shared.panicked.load(std::sync::atomic::Ordering::Acquire)
    }

    /// Resolves, with the reason, when the process must end.
    pub async fn failed(&self) -> String {
        let mut failed: watch::Receiver<Option<String>> = self.shared.failed.subscribe();
        // Cloned at once: the guard that `wait_for` returns must not be held across the await below.
        let reason = failed.wait_for(Option::is_some).await.map(|reason| reason.clone());
        match reason {
            Ok(reason) => reason.unwrap_or_default(),
            // The store was dropped and cannot fail any more.
            Err(_) => std::future::pending().await,
        }
    }
}

impl SnapshotReceiver for Store {
    fn offer_snapshot(&self, range: RangeDescriptor, to_replica: ReplicaId, done: DeliveryDone) {
        let range = Box::new(range);
        self.shared.send(range.range_id, RaftTask::Offered { range, to_replica, done });
    }

    fn deliver_snapshot(&self, staged: StagedSnapshot, done: DeliveryDone) {
        let raft_thread = self.shared.raft_thread(staged.descriptor.range_id);
        raft_thread.send(RaftTask::Staged { staged: Box::new(staged), done });
    }
}

/// Maps keyed by ids, with a fixed hasher: the iteration order depends only on the insertions, so that a simulation can
/// be replayed. Ids are generated by placement, so clients cannot cause collisions.
type IdMap<K, V> = HashMap<K, V, foldhash::fast::FixedState>;
type IdSet<K> = HashSet<K, foldhash::fast::FixedState>;

/// Index of the Raft thread, and of the apply thread, that a range belongs to.
fn thread_index(range_id: RangeId, threads: usize) -> usize {
    usize::try_from(range_id.get() % threads as u64).expect("below the number of threads")
}
