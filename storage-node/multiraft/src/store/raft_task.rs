//! Tasks for the Raft threads, and their bounded senders.

use super::faults::recovery_task::RecoveryTask;
use super::placeholders::Placeholder;
use super::task_queue::TaskSender;
use super::{IdMap, IdSet, StoreError};
use crate::snapshot::{DeliveryDone, SnapshotError, StagedSnapshot};
use crate::transport::Inbound;
use raft::eraftpb::ConfChangeV2;
use rangedb_proto::internal::v1::RangeNotice;
use rangedb_raft_log::LogPosition;
use rangedb_replica::Input;
use rangedb_replica::apply::Applier;
use rangedb_service::memory::{ByteBudget, Reservation};
use rangedb_types::{RangeDescriptor, RangeId, ReplicaId};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// Maximum number of tasks that may wait for one thread before tasks from outside the store are rejected.
const INBOX_TASKS_MAX: usize = 100_000;
/// Messages up to this size need no memory budget: heartbeats must arrive even when there is no budget for entries.
const SMALL_MESSAGE_BYTES: u64 = 1 << 10;

/// The changes that an apply thread made to one range in one batch.
pub struct AppliedNotice {
    pub range_id: RangeId,
    pub replica_id: ReplicaId,
    pub position: LogPosition,
    pub descriptor: Arc<RangeDescriptor>,
    pub changes: Vec<ConfChangeV2>,
    /// The range's bounds changed.
    pub bounds_changed: bool,
    pub frozen: bool,
    pub removed: bool,
}

/// A replica that a split has created, on its way to its Raft thread.
pub struct SplitReplica {
    pub applier: Applier,
    pub bytes: u64,
    /// Keeps other ranges from taking the new replica's keys until the replica is registered.
    pub placeholder: Placeholder,
}

/// A task for a Raft thread.
pub enum RaftTask {
    Replica {
        range_id: RangeId,
        input: Input,
    },
    Inbound {
        inbound: Box<Inbound>,
        /// The part of the inbox's budget that the message occupies.
        memory: Reservation,
    },
    Notices(Vec<RangeNotice>),
    /// Wakes a quiescent replica because a request has arrived for it. If the range has lost its leader, its election
    /// then starts ahead of those of the idle ranges in the wake queue.
    Wake(RangeId),
    /// A snapshot whose transfer is about to begin.
    Offered {
        range: Box<RangeDescriptor>,
        to_replica: ReplicaId,
        done: DeliveryDone,
    },
    Staged {
        staged: Box<StagedSnapshot>,
        done: DeliveryDone,
    },
    Installed {
        range_id: RangeId,
        /// The bytes of keys and values that the snapshot contained, or why its installation failed.
        result: Result<u64, SnapshotError>,
    },
    SnapshotSent {
        range_id: RangeId,
        to: ReplicaId,
        term: u64,
        installed: bool,
    },
    Bootstrap {
        descriptor: RangeDescriptor,
        done: Box<dyn FnOnce(Result<(), StoreError>) + Send>,
    },
    Applied(Vec<AppliedNotice>),
    Recovery(RecoveryTask),
    /// New ranges of a split, with their sizes; their states are already on disk.
    Adopt {
        created: Vec<SplitReplica>,
        campaign: bool,
    },
    Destroyed {
        range_id: RangeId,
        replica_id: ReplicaId,
    },
    RemoveUninitialised {
        range_id: RangeId,
        replica_id: ReplicaId,
    },
    /// Commits the log of a merge's right range up to its freeze at `position`. The merge entry in the left range's log
    /// proves that the freeze is committed.
    ForceCommit {
        range_id: RangeId,
        position: LogPosition,
    },
    /// Another node reported the replica as removed; this is the confirmation from placement's map.
    RemovalConfirmed {
        range_id: RangeId,
        /// The range that now contains the replica's first key.
        newer: Box<RangeDescriptor>,
    },
    /// The replica stopped at a log entry that this release cannot apply.
    Halted {
        range_id: RangeId,
        replica_id: ReplicaId,
    },
    /// The next entry merges a range whose replica no longer exists on this node.
    MergeImpossible {
        range_id: RangeId,
    },
    /// Truncates logs. `durable` contains the applied index of each changed range up to which the data engine is durable.
    CompactLogs {
        durable: IdMap<RangeId, u64>,
        force: Arc<IdSet<ReplicaId>>,
        /// Maximum bytes that the logs may retain for followers that are away.
        keep_bytes: u64,
        /// Set if a purge of the log files waits for this task. Large logs are then truncated too, and the total size
        /// of those that are still large is sent to this channel.
        before_purge: Option<crossbeam_channel::Sender<u64>>,
    },
    Stop,
}

impl RaftTask {
    /// True if the task brings entries for the log.
    pub(super) fn has_entries(&self) -> bool {
        match self {
            Self::Replica { input, .. } => matches!(input, Input::Propose(_)),
            Self::Inbound { inbound, .. } => {
                inbound.message.as_ref().is_some_and(|message| !message.entries.is_empty())
            }
            _ => false,
        }
    }
}

/// Sends tasks to a Raft thread. The number of tasks from outside the store is limited; tasks from the store's own
/// threads are limited by the work that caused them.
#[derive(Clone)]
pub struct RaftTaskSender {
    sender: TaskSender<RaftTask>,
    /// The budget for messages from other nodes.
    inbox: ByteBudget,
    /// The thread has taken no step for longer than an election timeout.
    pub(super) is_stalled: Arc<AtomicBool>,
    pub(super) steps: super::faults::progress::StepCounter,
    /// The apply thread of this Raft thread has ended, so the engine may lack acknowledged writes.
    pub(super) has_apply_ended: Arc<AtomicBool>,
}

impl RaftTaskSender {
    pub fn new(sender: TaskSender<RaftTask>, inbox_bytes: u64) -> Self {
        Self {
            sender,
            inbox: ByteBudget::new(inbox_bytes),
            is_stalled: Arc::default(),
            steps: Default::default(),
            has_apply_ended: Arc::default(),
        }
    }

    /// Queues a message from another node, and does not wake the thread. False if it does not fit.
    pub(super) fn enqueue_message(&self, inbound: Inbound) -> bool {
        let bytes = inbound.payload_bytes();
        let memory = if bytes <= SMALL_MESSAGE_BYTES {
            Reservation::default()
        } else {
            let Some(memory) = self.inbox.try_reserve_most(bytes) else { return false };
            memory
        };
        self.has_room() && self.enqueue(RaftTask::Inbound { inbound: Box::new(inbound), memory })
    }

    /// Sends a task from outside the store. False if too many tasks are waiting or the thread has ended.
    pub fn try_send(&self, task: RaftTask) -> bool {
        self.has_room() && self.send(task)
    }

    fn has_room(&self) -> bool {
        self.sender.waiting_count() < INBOX_TASKS_MAX
    }

    /// Sends a task from the store's own threads: never rejected while the thread runs.
    pub fn send(&self, task: RaftTask) -> bool {
        let is_queued = self.enqueue(task);
        self.wake();
        is_queued
    }

    /// As [`Self::send`], but the task waits until the thread is woken, or until its next tick.
    pub(super) fn enqueue(&self, task: RaftTask) -> bool {
        self.sender.enqueue(task)
    }

    pub(super) fn wake(&self) {
        self.sender.wake();
    }
}
