//! What request execution keeps in memory for each replica of this node.
//!
//! It is lost with the process and with the leadership: everything that must last is replicated.

mod change_lists;
mod conflict_counts;
mod intent_table;
mod range_metadata;
mod recent_requests;
mod recent_transactions;
mod timestamp_gate;
mod traffic;
mod wait_table;
pub mod work;
mod write_floor;
mod write_guards;

pub use change_lists::{ChangeLists, ListOwner};
pub use conflict_counts::ConflictCounts;
pub use intent_table::{IntentChange, IntentLoad, IntentTable};
pub use range_metadata::{RangeMetadata, RangeMetadataCache};
pub use recent_requests::RecentRequests;
pub use recent_transactions::RecentTransactions;
pub use timestamp_gate::{InFlightWrite, TimestampGate, TimestampGateError};
pub use traffic::{KeySpread, StepKind, Traffic, TrafficTotals};
pub use wait_table::{HANDOVER_TIME, ReservedSpans, WaitGuard, WaitKind, WaitTable};
pub use write_floor::WriteFloor;
pub use write_guards::{JobTarget, WriteGuard, WriteGuards};

use crate::execution::keyspaces::KeyspaceTable;
use crate::execution::latch::Latches;
use foldhash::fast::FixedState;
use parking_lot::{Mutex, RwLock};
use rangedb_index::Indexes;
use rangedb_mvcc::NodeBudget;
use rangedb_mvcc::state::GcState;
use rangedb_placement_client::GuardedJobs;
use rangedb_service::inspection::LoadReport;
use rangedb_types::{RangeId, ReplicaId, Timestamp};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The state of one replica.
pub struct ExecutionState {
    pub replica_id: ReplicaId,
    pub latches: Latches,
    pub timestamp_gate: Arc<TimestampGate>,
    pub metadata: RangeMetadataCache,
    pub intents: IntentTable,
    pub recent_transactions: RecentTransactions,
    pub waiters: WaitTable,
    pub traffic: Traffic,
    /// The safe points that this replica has proposed, under any bounds. Later proposals never carry smaller ones.
    pub proposed_safe_points: Mutex<GcState>,
    /// The last state in which the range was found without intents.
    pub settled: Mutex<Option<SettledState>>,
    /// The greatest version of a read that a round has confirmed. All later leaders write above it.
    pub confirmed_version: Mutex<Timestamp>,
    /// The node's write guards, which all replicas share.
    pub write_guards: Arc<WriteGuards>,
    /// The node's conflict counts, which all replicas share.
    pub conflicts: Arc<ConflictCounts>,
    /// The node's latest request ids, which all replicas share.
    pub recent_requests: Arc<RecentRequests>,
    /// Set by requests, cleared by [`ExecutionStates::trim`].
    is_used: AtomicBool,
}

/// A state of a range in which no intent may become a version.
#[derive(Clone, Copy)]
pub struct SettledState {
    pub applied_index: u64,
    /// The range has no change above this version, as of `applied_index`.
    pub newest: Timestamp,
}

impl ExecutionState {
    fn new(range_id: RangeId, replica_id: ReplicaId, node: &ExecutionStates) -> Self {
        Self {
            replica_id,
            latches: Latches::new(node.budget.share()),
            timestamp_gate: Arc::new(TimestampGate::new(range_id, Arc::clone(&node.write_floor))),
            metadata: RangeMetadataCache::default(),
            intents: IntentTable::new(node.budget.share()),
            recent_transactions: RecentTransactions::new(node.budget.share()),
            waiters: WaitTable::new(&node.budget),
            traffic: Traffic::default(),
            proposed_safe_points: Mutex::default(),
            settled: Mutex::default(),
            confirmed_version: Mutex::default(),
            write_guards: Arc::clone(&node.write_guards),
            conflicts: Arc::clone(&node.conflicts),
            recent_requests: Arc::clone(&node.recent_requests),
            is_used: AtomicBool::new(false),
        }
    }
}

/// The states of all replicas of this node. Each is created when it is first needed.
#[derive(Default)]
pub struct ExecutionStates {
    states: RwLock<HashMap<RangeId, Arc<ExecutionState>, FixedState>>,
    /// The ranges that were used since the second-to-last call of `trim`.
    used: Mutex<HashSet<RangeId, FixedState>>,
    /// The memory of the waiting latches, the wait tables, the intent tables and the recent transactions of all states.
    budget: NodeBudget,
    recent_requests: Arc<RecentRequests>,
    pub keyspaces: Arc<KeyspaceTable>,
    pub indexes: Arc<Indexes>,
    pub change_lists: ChangeLists,
    pub write_floor: Arc<WriteFloor>,
    pub write_guards: Arc<WriteGuards>,
    pub conflicts: Arc<ConflictCounts>,
    /// The last measurement, for administrators.
    pub load: Mutex<Option<LoadReport>>,
}

impl ExecutionStates {
    /// The states of a node that has just started, and refuses writes until placement has sent the write guards.
    pub fn starting(
        budget_bytes: usize,
        indexes: Arc<Indexes>,
        guarded_jobs: Arc<GuardedJobs>,
    ) -> Self {
        Self {
            budget: NodeBudget::new(budget_bytes),
            indexes,
            change_lists: ChangeLists::new(budget_bytes),
            write_guards: Arc::new(WriteGuards::unknown(guarded_jobs)),
            ..Self::default()
        }
    }

    /// The state of this replica. A range that was removed from this node and came back has another replica, which
    /// begins with a new state.
    pub fn get_or_create(&self, range_id: RangeId, replica_id: ReplicaId) -> Arc<ExecutionState> {
        if let Some(state) = self.states.read().get(&range_id)
            && state.replica_id == replica_id
        {
            return Arc::clone(state);
        }
        let mut states = self.states.write();
        let state = states
            .entry(range_id)
            .or_insert_with(|| Arc::new(ExecutionState::new(range_id, replica_id, self)));
        // Replica ids only grow: a caller that still holds the handle of an older replica must not replace the state
        // of the newer one.
        if state.replica_id < replica_id {
            *state = Arc::new(ExecutionState::new(range_id, replica_id, self));
        } else if state.replica_id > replica_id {
            return Arc::new(ExecutionState::new(range_id, replica_id, self));
        }
        Arc::clone(state)
    }

    /// The state of a range, if it has been created.
    pub fn get(&self, range_id: RangeId) -> Option<Arc<ExecutionState>> {
        self.states.read().get(&range_id).cloned()
    }

    pub fn for_each(&self, mut visit: impl FnMut(&ExecutionState)) {
        self.states.read().values().for_each(|state| visit(state));
    }

    /// Records that a request uses the state of a range.
    pub fn mark_used(&self, range_id: RangeId, state: &ExecutionState) {
        // The flag is written only if it changes, because requests on other cores share its cache line.
        if !state.is_used.load(Ordering::Relaxed) && !state.is_used.swap(true, Ordering::Relaxed) {
            self.used.lock().insert(range_id);
        }
    }

    /// The ranges that were used since the second-to-last call of [`Self::trim`].
    pub fn recently_used(&self) -> Vec<RangeId> {
        self.used.lock().iter().copied().collect()
    }

    /// Drops the states of removed replicas, and frees what the others have not used since the last call. Visits only
    /// the ranges that were recently used, and those whose replicas have `changed`.
    pub fn trim(&self, changed: Vec<RangeId>, has_replica: impl Fn(RangeId) -> bool) {
        self.change_lists.trim();
        for range_id in changed {
            // A changed replica counts as used, because a step that has waited for long can change the state without a
            // new request.
            self.get(range_id).inspect(|state| self.mark_used(range_id, state));
        }
        for range_id in self.recently_used() {
            if !has_replica(range_id) {
                self.used.lock().remove(&range_id);
                self.states.write().remove(&range_id);
            }
            let Some(state) = self.get(range_id) else { continue };
            state.intents.trim();
            state.recent_transactions.trim();
            let has_reservations = state.waiters.trim();
            // The flag is cleared under the lock, so a request that sets it again adds the range after this removal.
            let mut used = self.used.lock();
            if !state.is_used.swap(false, Ordering::Relaxed) && !has_reservations {
                used.remove(&range_id);
                drop(used);
                state.latches.shrink();
                state.metadata.release_fences();
                state.traffic.clear_samples();
            }
        }
        self.used.lock().shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn only_states_in_use_are_visited_and_those_of_removed_replicas_are_dropped() {
        let states = ExecutionStates::default();
        let all: Vec<_> =
            (0..100).map(|id| states.get_or_create(RangeId(id), ReplicaId(id))).collect();
        let visits = |changed: Vec<RangeId>| {
            let count = Cell::new(0);
            states.trim(changed, |range_id| {
                count.set(count.get() + 1);
                range_id != RangeId(9)
            });
            count.get()
        };
        assert_eq!(visits(Vec::new()), 0);
        for _ in 0..2 {
            states.mark_used(RangeId(7), &all[7]);
            assert_eq!(states.recently_used(), [RangeId(7)]);
            assert_eq!([(); 3].map(|()| visits(Vec::new())), [1, 1, 0]);
        }
        assert_eq!([visits(vec![RangeId(9), RangeId(500)]), visits(Vec::new())], [1, 0]);
        assert!(states.get(RangeId(9)).is_none() && states.get(RangeId(7)).is_some());
    }
}
