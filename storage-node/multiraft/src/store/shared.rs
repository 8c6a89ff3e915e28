//! State that all threads of the store share, and the ways from one thread to another.

use super::apply_task::{ApplyTask, MergeRequest};
use super::faults::damaged::DamagedReplicas;
use super::faults::halted::HaltedReplicas;
use super::faults::recovery_task::RecoveryPoints;
use super::network::closed_lists::ClosedLists;
use super::network::peers::PeerStates;
use super::placeholders::Placeholders;
use super::raft_task::{RaftTask, RaftTaskSender, SplitReplica};
use super::replicas::change_feeds::ChangeFeeds;
use super::replicas::changed_ranges::ChangedRanges;
use super::replicas::consistency_checks::{ComputedChecksum, UnfinishedComparisons};
use super::replicas::handle::ReplicaHandle;
use super::replicas::range_indexes::IndexMemory;
use super::replicas::read_rounds::ReadRounds;
use super::replicas::recent_writes::LogTails;
use super::replicas::registry::Registry;
use super::replicas::removal_candidates::RemovalCandidates;
use super::replicas::snapshot_hold::is_large;
use super::settings::StoreSettings;
use super::task_queue::TaskSender;
use super::work::WorkCounters;
use super::{IdSet, thread_index};
use crate::snapshot::Snapshots;
use crate::transport::RaftSender;
use parking_lot::{Mutex, RwLock};
use rangedb_engine::Engine;
use rangedb_raft_log::RaftLog;
use rangedb_replica::ApplyBudget;
use rangedb_replica::command::MergePlan;
use rangedb_replica::support::SupportTable;
use rangedb_types::{FeatureGate, MonotonicClock, NodeId, RangeId};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::{Notify, broadcast, watch};

/// The id under which remainders are reserved, and that chooses the apply thread for their tasks. No range has it.
pub const NO_RANGE: RangeId = RangeId(0);

/// Shared by all threads of one store.
pub struct Shared {
    pub node_id: NodeId,
    pub engine: Arc<dyn Engine>,
    pub log: Arc<dyn RaftLog>,
    pub sender: Arc<dyn RaftSender>,
    pub snapshots: Arc<dyn Snapshots>,
    pub clock: Arc<dyn MonotonicClock>,
    pub settings: StoreSettings,
    pub levels: FeatureGate,
    /// The cluster's setting `range_piece_size`.
    pub piece_bytes: AtomicU64,
    /// Notified when a change should be reported to placement.
    pub changed: Arc<Notify>,
    /// The ranges whose replicas have changed, for reports to placement and other background work.
    pub changed_ranges: Arc<ChangedRanges>,
    pub change_feeds: ChangeFeeds,
    pub log_tails: LogTails,
    /// Limits the committed entries of all replicas that wait for the apply threads.
    pub apply_budget: ApplyBudget,
    pub index_memory: IndexMemory,
    /// The ranges that were loaded or have applied entries since the last round of log compaction.
    pub applied_ranges: Mutex<IdSet<RangeId>>,
    /// The last round of log compaction found a log that is kept for another member, so the next one must run.
    pub keeps_logs: AtomicBool,
    pub registry: RwLock<Registry>,
    pub placeholders: Arc<Placeholders>,
    /// Replicas of this node that other nodes report as removed.
    pub removal_candidates: Arc<RemovalCandidates>,
    /// When each other node last sent a frame, and how full its disk is.
    pub peers: PeerStates,
    pub support: Arc<SupportTable>,
    pub read_rounds: Arc<ReadRounds>,
    pub closed_lists: ClosedLists,
    pub logger: slog::Logger,
    pub raft_threads: Vec<RaftTaskSender>,
    pub apply_threads: Vec<TaskSender<ApplyTask>>,
    pub halted: HaltedReplicas,
    pub damaged: DamagedReplicas,
    pub checksums: broadcast::Sender<ComputedChecksum>,
    pub unfinished_comparisons: UnfinishedComparisons,
    pub recovery_points: RecoveryPoints,
    /// The number of replicas that do not vote after a power failure.
    pub rejoining: AtomicU64,
    /// Estimate of the bytes that garbage collection has freed on this node.
    pub freed_bytes: AtomicU64,
    pub work: WorkCounters,
    /// The reason why the process must end; `None` while the store works.
    pub failed: watch::Sender<Option<String>>,
    /// A thread panicked. Set before `failed`.
    pub panicked: AtomicBool,
}

impl Shared {
    pub fn piece_bytes(&self) -> u64 {
        self.piece_bytes.load(Ordering::Relaxed)
    }

    /// True for a range that moves in pieces.
    pub fn is_large(&self, handle: &ReplicaHandle) -> bool {
        is_large(handle.size_bytes(), self.piece_bytes())
    }

    /// Requests the right range of a merge, applied up to its freeze, for the left range that waits to merge it.
    pub fn request_right_range(&self, plan: &MergePlan, left: RangeId) {
        let (right, position) = (plan.right.range_id, plan.freeze);
        let replica_id = plan.right.replica_on(self.node_id).map(|member| member.replica_id);
        self.send(right, RaftTask::ForceCommit { range_id: right, position });
        let request = MergeRequest { freeze: position.index, left, replica_id };
        self.apply(right, ApplyTask::HandOver { range_id: right, request });
    }

    /// Sends a task to the apply thread of a range.
    pub fn apply(&self, range_id: RangeId, task: ApplyTask) {
        self.apply_threads[thread_index(range_id, self.apply_threads.len())].send(task);
    }

    /// Sends a task to the Raft thread of a range.
    pub fn send(&self, range_id: RangeId, task: RaftTask) {
        self.raft_thread(range_id).send(task);
    }

    pub fn raft_thread(&self, range_id: RangeId) -> &RaftTaskSender {
        &self.raft_threads[thread_index(range_id, self.raft_threads.len())]
    }

    /// Passes the replicas that a split has created to their Raft threads: one task for each thread.
    pub fn adopt(&self, mut created: Vec<SplitReplica>, campaign: bool) {
        for (index, raft_thread) in self.raft_threads.iter().enumerate() {
            let is_own = |SplitReplica { applier, .. }: &mut _| {
                thread_index(applier.descriptor.range_id, self.raft_threads.len()) == index
            };
            let created: Vec<_> = created.extract_if(.., is_own).collect();
            if !created.is_empty() {
                raft_thread.send(RaftTask::Adopt { created, campaign });
            }
        }
    }

    /// Ends the process. Only the first reason is kept.
    pub fn fail(&self, reason: String) {
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            if first {
                tracing::error!(reason, "the store failed and the process ends");
                *failed = Some(reason);
            }
            first
        });
    }
}
