//! Whether the threads of the store make progress, and the transfer of leaderships while one does not.

use crate::store::Store;
use crate::store::shared::Shared;
use rangedb_types::slow_disk::SLOW_SYNC;
use rangedb_types::{DiskState, NodeId, ReplicaRole};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// An idle thread counts a step after this time, so that it is not mistaken for a stalled one.
pub(crate) const IDLE_STEP: Duration = Duration::from_millis(250);

/// Counts the steps of one thread. Clones share the count.
#[derive(Clone, Default)]
pub(crate) struct StepCounter(Arc<Steps>);

#[derive(Default)]
struct Steps {
    own: AtomicU64,
    is_writing_log: AtomicBool,
    /// The number of other threads' log syncs that ended while this thread's own write was queued behind them.
    awaited_syncs: AtomicU64,
}

impl StepCounter {
    /// Counts one step. Only the owning thread calls this, so the increment need not be atomic.
    pub(crate) fn step(&self) {
        let own = &self.0.own;
        own.store(own.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
    }

    pub(crate) fn set_writing_log(&self, is_writing: bool) {
        self.0.is_writing_log.store(is_writing, Ordering::Relaxed);
    }

    /// Records the end of another thread's sync of the log. The log runs one sync at a time, so this is progress for a
    /// thread that waits for its own.
    pub(crate) fn record_other_sync(&self) {
        if self.0.is_writing_log.load(Ordering::Relaxed) {
            self.0.awaited_syncs.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn get(&self) -> u64 {
        let awaited = self.0.awaited_syncs.load(Ordering::Relaxed);
        self.0.own.load(Ordering::Relaxed).wrapping_add(awaited)
    }
}

impl Shared {
    /// Runs `work`, which may sync the Raft log. If it was slow, the Raft threads that waited behind it are credited
    /// with a step, so that they do not count as stalled.
    pub(crate) fn use_log<T>(&self, work: impl FnOnce() -> T) -> T {
        let began = self.clock.now();
        let result = work();
        if self.clock.now().since(began) >= SLOW_SYNC {
            self.raft_threads.iter().for_each(|thread| thread.steps.record_other_sync());
        }
        result
    }
}

impl Store {
    /// The steps that each Raft thread and its apply thread have taken. Both grow several times a second.
    pub fn thread_steps(&self) -> Vec<(u64, u64)> {
        self.threads.steps.iter().map(|(raft, apply)| (raft.get(), apply.get())).collect()
    }

    /// The time after which followers replace a silent leader.
    pub fn election_timeout(&self) -> Duration {
        self.shared.settings.replica.election_timeout()
    }

    /// The time without progress after which this node is clearly slower than the nodes that could take over.
    pub fn tolerated_stall(&self) -> Duration {
        self.shared.support.tolerated_stall(self.now())
    }

    /// Records whether a Raft thread is stalled, for [`crate::store::ReplicaHandle::is_stalled`].
    pub fn set_raft_thread_stalled(&self, index: usize, is_stalled: bool) {
        self.shared.raft_threads[index].is_stalled.store(is_stalled, Ordering::Relaxed);
    }

    /// Transfers leaderships to nodes that are not stalled.
    pub fn transfer_leaders_from_stalled_node(&self) {
        let (now, limit) = (self.now(), self.election_timeout());
        self.transfer_leaders_to(&self.shared.peers.last_heard(|at| now.since(at) <= limit));
    }

    /// How much of the memory for committed entries that wait to be applied is in use. It may exceed 100.
    pub fn apply_queue_percent(&self) -> u64 {
        self.shared.apply_budget.used_bytes() * 100 / self.shared.settings.apply_queue_bytes.max(1)
    }

    /// Tells the leaders the processor quota, while the process exhausts it. They then fill their log entries for longer.
    pub fn set_exhausted_quota(&self, quota: Option<Duration>) {
        self.shared.support.set_exhausted_quota(quota);
    }

    /// The other nodes that report contact with placement's leader, and are in two-way contact with this node.
    pub fn nodes_reaching_placement(&self) -> Vec<NodeId> {
        let (mut nodes, now) = (self.shared.peers.reaching_placement(), self.now());
        nodes.retain(|node_id| self.shared.support.status(*node_id, now).is_reachable);
        nodes
    }

    /// Transfers leaderships to voters on these nodes that have caught up. Leaves out the ranges of stalled Raft threads,
    /// which would execute the transfers only when they are no longer needed.
    pub fn transfer_leaders_to(&self, nodes: &[NodeId]) {
        for status in self.statuses().iter().filter(|status| status.is_leader) {
            let range = &status.descriptor;
            if self.shared.raft_thread(range.range_id).is_stalled.load(Ordering::Relaxed) {
                continue;
            }
            let candidates = range.replicas.iter().filter(|member| {
                member.role == ReplicaRole::Voter
                    && status.caught_up.contains(&member.replica_id)
                    && nodes.contains(&member.node_id)
            });
            let best = candidates.min_by_key(|it| self.disk_of(it.node_id) >= DiskState::Full);
            if let Some(target) = best {
                self.transfer_leader(range.range_id, range.epoch, target.replica_id);
            }
        }
    }
}
