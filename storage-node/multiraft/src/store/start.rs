//! Starts the store: loads the replicas, starts the threads and handles their failures.

use super::apply_task::ApplyTask;
use super::apply_thread::ApplyThread;
use super::disk::load::{self, LoadedReplica};
use super::disk::log_compaction::LogCompaction;
use super::faults::damaged::DamagedReplicas;
use super::faults::halted::HaltedReplicas;
use super::faults::progress::StepCounter;
use super::faults::recovery_task::RecoveryPoints;
use super::metrics;
use super::network::closed_lists::ClosedLists;
use super::network::peers::PeerStates;
use super::raft_task::{RaftTask, RaftTaskSender};
use super::raft_thread::RaftThread;
use super::replicas::change_feeds::ChangeFeeds;
use super::replicas::consistency_checks::{UNCOMPARED_MAX, UnfinishedComparisons};
use super::replicas::range_indexes::IndexMemory;
use super::replicas::read_rounds::ReadRounds;
use super::replicas::recent_writes::LogTails;
use super::settings::StoreSettings;
use super::shared::Shared;
use super::task_queue::{TaskReceiver, task_queue};
use super::work::WorkCounters;
use super::{Store, StoreError, raft_logger, thread_index};
use crate::snapshot::Snapshots;
use crate::transport::RaftSender;
use parking_lot::{Mutex, RwLock};
use rangedb_engine::Engine;
use rangedb_host::thread::JoinHandle;
use rangedb_mvcc::{DeadRunPool, NodeBudget};
use rangedb_raft_log::{LogPosition, RaftLog};
use rangedb_replica::support::SupportTable;
use rangedb_replica::{ApplyBudget, InvalidMessage};
use rangedb_service::panics;
use rangedb_types::{FeatureGate, MonotonicClock, NodeId, RangeId};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::{Notify, broadcast, watch};

/// The parts and settings of a store.
pub struct StoreOptions {
    pub node_id: NodeId,
    pub engine: Arc<dyn Engine>,
    pub log: Arc<dyn RaftLog>,
    pub sender: Arc<dyn RaftSender>,
    pub snapshots: Arc<dyn Snapshots>,
    pub clock: Arc<dyn MonotonicClock>,
    /// The node's support table. It must have been created with `settings.replica` and the time of `clock`.
    pub support: Arc<SupportTable>,
    pub settings: StoreSettings,
    /// The cluster's feature levels.
    pub levels: FeatureGate,
    /// Ranges whose interrupted snapshot installation was finished before the start, and the snapshots' positions.
    pub installed: HashMap<RangeId, LogPosition>,
}

/// The threads of a store.
pub struct Threads {
    handles: Mutex<Vec<JoinHandle<()>>>,
    log_compaction: Mutex<Option<LogCompaction>>,
    /// The step counters of each Raft thread and its apply thread.
    pub(super) steps: Vec<(StepCounter, StepCounter)>,
}

impl Threads {
    /// Waits for all threads; they must have been sent `Stop`.
    pub fn join(&self) {
        if let Some(log_compaction) = self.log_compaction.lock().take() {
            log_compaction.stop();
        }
        let handles = std::mem::take(&mut *self.handles.lock());
        for handle in handles {
            if handle.join().is_err() {
                tracing::error!("a thread of the store panicked");
            }
        }
    }
}

/// The shared state and the threads of a store before they run: pairs of a Raft thread and an apply thread, each for a
/// part of the ranges.
pub(super) struct StoreParts {
    pub shared: Arc<Shared>,
    pub pairs: Vec<(RaftThread, ApplyThread)>,
}

/// Loads all replicas and distributes them to the threads.
pub(super) fn assemble(options: StoreOptions) -> Result<StoreParts, StoreError> {
    InvalidMessage::register();
    metrics::register();
    let count = options.settings.raft_threads.max(1);
    let (raft_threads, inboxes): (Vec<_>, Vec<_>) = (0..count).map(|_| task_queue()).unzip();
    let limited = |sender| RaftTaskSender::new(sender, options.settings.inbox_bytes);
    let (apply_threads, apply_tasks): (_, Vec<_>) = (0..count).map(|_| task_queue()).unzip();
    let shared = Arc::new(Shared {
        raft_threads: raft_threads.into_iter().map(limited).collect(),
        apply_threads,
        node_id: options.node_id,
        engine: options.engine,
        log: options.log,
        sender: options.sender,
        snapshots: options.snapshots,
        clock: options.clock,
        apply_budget: ApplyBudget::new(options.settings.apply_queue_bytes),
        index_memory: IndexMemory {
            dead_runs: DeadRunPool::new(options.settings.dead_run_keys_min, || {
                metrics::DEAD_RUNS_SKIPPED.inc()
            }),
            fences: NodeBudget::new(options.settings.fence_bytes),
        },
        settings: options.settings,
        levels: options.levels,
        piece_bytes: AtomicU64::new(super::PIECE_BYTES),
        changed: Arc::new(Notify::new()),
        changed_ranges: Arc::default(),
        change_feeds: ChangeFeeds::default(),
        log_tails: LogTails::default(),
        applied_ranges: Mutex::default(),
        keeps_logs: AtomicBool::new(false),
        registry: RwLock::default(),
        placeholders: Arc::default(),
        removal_candidates: Arc::default(),
        peers: PeerStates::default(),
        read_rounds: ReadRounds::new(Arc::clone(&options.support)),
        support: options.support,
        closed_lists: ClosedLists::default(),
        logger: raft_logger::logger(),
        halted: HaltedReplicas::default(),
        damaged: DamagedReplicas::default(),
        checksums: broadcast::Sender::new(UNCOMPARED_MAX),
        unfinished_comparisons: UnfinishedComparisons::default(),
        recovery_points: RecoveryPoints::default(),
        rejoining: AtomicU64::new(0),
        work: WorkCounters::default(),
        freed_bytes: AtomicU64::new(0),
        failed: watch::Sender::new(None),
        panicked: AtomicBool::new(false),
    });
    let supported = shared.levels.supported();
    let loaded = load::load_all(&*shared.engine, &*shared.log, supported, &options.installed)?;
    shared.damaged.load(&*shared.engine, &loaded)?;
    let mut parts: Vec<Vec<LoadedReplica>> = (0..count).map(|_| Vec::new()).collect();
    for replica in loaded {
        let index = thread_index(replica.applier.descriptor.range_id, count);
        parts[index].push(replica);
    }
    let tasks = inboxes.into_iter().zip(apply_tasks);
    let pairs = parts.into_iter().zip(tasks).enumerate();
    let pairs = pairs.map(|(index, (part, tasks))| pair(&shared, index, tasks, part));
    let pairs = pairs.collect::<Result<_, _>>()?;
    Ok(StoreParts { shared, pairs })
}

impl Store {
    /// Loads all replicas and starts the threads.
    pub fn start(options: StoreOptions) -> Result<Self, StoreError> {
        let StoreParts { shared, pairs } = assemble(options)?;
        let steps =
            pairs.iter().map(|(raft, apply)| (raft.steps.clone(), apply.steps.clone())).collect();
        let mut handles = Vec::with_capacity(2 * pairs.len());
        for (index, (raft_thread, apply)) in pairs.into_iter().enumerate() {
            handles.push(spawn(&shared, format!("apply-{index}"), move || apply.run())?);
            handles.push(spawn(&shared, format!("raft-{index}"), move || raft_thread.run())?);
        }
        let log_compaction = LogCompaction::start(Arc::clone(&shared))?;
        let threads = Threads {
            handles: Mutex::new(handles),
            log_compaction: Mutex::new(Some(log_compaction)),
            steps,
        };
        Ok(Self { shared, threads: Arc::new(threads) })
    }
}

/// Creates a Raft thread and its apply thread.
fn pair(
    shared: &Arc<Shared>,
    index: usize,
    (inbox, apply_tasks): (TaskReceiver<RaftTask>, TaskReceiver<ApplyTask>),
    loaded: Vec<LoadedReplica>,
) -> Result<(RaftThread, ApplyThread), StoreError> {
    let apply_thread = shared.apply_threads[index].clone();
    let sender = shared.raft_threads[index].clone();
    let mut raft_thread = RaftThread::new(Arc::clone(shared), inbox, sender.clone(), apply_thread);
    let now = shared.clock.now();
    for LoadedReplica { applier, state, rejoining_nonce } in loaded {
        let range_id = applier.descriptor.range_id;
        raft_thread.adopt(applier, state, now)?;
        if let Some(nonce) = rejoining_nonce {
            raft_thread.start_rejoining(range_id, nonce);
        }
        raft_thread.start_quiescent(range_id);
    }
    Ok((raft_thread, ApplyThread::new(Arc::clone(shared), apply_tasks, sender)))
}

/// Starts a thread whose failure or panic ends the process.
fn spawn(
    shared: &Arc<Shared>,
    name: String,
    run: impl FnOnce() -> Result<(), StoreError> + Send + 'static,
) -> Result<JoinHandle<()>, StoreError> {
    let shared = Arc::clone(shared);
    Ok(rangedb_host::spawn_thread(name.clone(), move || {
        rangedb_host::load::measure_thread(&name);
        match panics::catch(run) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => shared.fail(error.to_string()),
            Err(panic) => {
                shared.panicked.store(true, Ordering::Release);
                shared.fail(format!("thread {name} panicked: {panic}"));
            }
        }
    })?)
}
