//! What request execution keeps in memory for each replica of this node.
//!
//! Owns: the state, and when it is created and dropped. Must not know: requests. It is lost with the process and with
//! the leadership: everything that must last is replicated.

mod intent_table;
mod lock_waits;
mod range_metadata;
mod recent_transactions;
mod timestamp_gate;
mod traffic;
mod waiting_prewrites;
mod write_guards;

pub use intent_table::{AWAITED_AGE_MAX, IntentChange, IntentLoad, IntentTable};
pub use lock_waits::{LockWaitGuard, LockWaitQueues};
pub use range_metadata::{RangeMetadata, RangeMetadataCache};
pub use recent_transactions::RecentTransactions;
pub use timestamp_gate::{InFlightWrite, TimestampGate, TimestampGateError};
pub use traffic::{Traffic, TrafficTotals};
pub use waiting_prewrites::{WaitingPrewrite, WaitingPrewrites};
pub use write_guards::{WriteGuard, WriteGuards};

use crate::execution::latch::{Latches, Scope};
use crate::keyspaces::KeyspaceTable;
use foldhash::HashMap;
use parking_lot::{Mutex, RwLock};
use rangedb_index::Indexes;
use rangedb_mvcc::state::GcState;
use rangedb_types::{RangeId, ReplicaId, Timestamp};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

/// The state of one replica.
pub struct ExecutionState {
    pub replica_id: ReplicaId,
    pub latches: Latches,
    pub timestamp_gate: Arc<TimestampGate>,
    pub metadata: RangeMetadataCache,
    pub intents: IntentTable,
    pub recent_transactions: RecentTransactions,
    pub lock_waits: LockWaitQueues,
    pub waiting_prewrites: WaitingPrewrites,
    pub traffic: Traffic,
    /// The safe points that were proposed here, whatever the bounds were. Later proposals never carry smaller ones.
    pub proposed_safe_points: Mutex<GcState>,
    /// The last state in which the range was found without intents.
    pub settled: Mutex<Option<SettledState>>,
    /// Those of the node.
    pub write_guards: Arc<WriteGuards>,
}

/// A state of a range in which no intent may become a version.
#[derive(Clone, Copy)]
pub struct SettledState {
    pub applied_index: u64,
    /// The history above this version is known to be empty.
    pub newest: Timestamp,
}

impl ExecutionState {
    fn new(replica_id: ReplicaId, node: &ExecutionStates) -> Self {
        Self {
            replica_id,
            latches: Latches::default(),
            timestamp_gate: Arc::default(),
            metadata: RangeMetadataCache::default(),
            intents: IntentTable::new(Arc::clone(&node.intent_bytes)),
            recent_transactions: RecentTransactions::default(),
            lock_waits: LockWaitQueues::default(),
            waiting_prewrites: WaitingPrewrites::default(),
            traffic: Traffic::default(),
            proposed_safe_points: Mutex::default(),
            settled: Mutex::default(),
            write_guards: Arc::clone(&node.write_guards),
        }
    }

    /// Wakes the steps that wait for intents in this scope, which a step may have removed.
    pub fn notify_released(&self, scope: &Scope) {
        self.lock_waits.notify_released(scope);
        self.waiting_prewrites.notify_released(scope);
    }
}

/// The states of all replicas of this node. Each is created when it is first needed.
#[derive(Default)]
pub struct ExecutionStates {
    states: RwLock<HashMap<RangeId, Arc<ExecutionState>>>,
    /// The size of all intent tables.
    intent_bytes: Arc<AtomicUsize>,
    /// The rules of key spaces.
    pub keyspaces: Arc<KeyspaceTable>,
    /// The secondary indexes.
    pub indexes: Arc<Indexes>,
    pub write_guards: Arc<WriteGuards>,
}

impl ExecutionStates {
    /// Those of a node that starts: it does not know its write guards.
    #[must_use]
    pub fn starting(indexes: Arc<Indexes>) -> Self {
        Self { indexes, write_guards: Arc::new(WriteGuards::unknown()), ..Self::default() }
    }

    /// The state of this replica. A range that was removed from this node and came back has another replica, which
    /// begins with a new state.
    #[must_use]
    pub fn get_or_create(&self, range_id: RangeId, replica_id: ReplicaId) -> Arc<ExecutionState> {
        if let Some(state) = self.states.read().get(&range_id)
            && state.replica_id == replica_id
        {
            return Arc::clone(state);
        }
        let mut states = self.states.write();
        let state = states
            .entry(range_id)
            .or_insert_with(|| Arc::new(ExecutionState::new(replica_id, self)));
        // Replica ids only grow: a caller that still holds the handle of an older replica must not replace the state
        // of the newer one.
        if state.replica_id < replica_id {
            *state = Arc::new(ExecutionState::new(replica_id, self));
        } else if state.replica_id > replica_id {
            return Arc::new(ExecutionState::new(replica_id, self));
        }
        Arc::clone(state)
    }

    /// The state of a range, if it has been created.
    #[must_use]
    pub fn get(&self, range_id: RangeId) -> Option<Arc<ExecutionState>> {
        self.states.read().get(&range_id).cloned()
    }

    pub fn for_each(&self, mut visit: impl FnMut(&ExecutionState)) {
        self.states.read().values().for_each(|state| visit(state));
    }

    /// Drops the states of the ranges for which `keep` is false, and frees what the others have not used since the last
    /// call.
    pub fn retain(&self, keep: impl Fn(RangeId) -> bool) {
        self.states.write().retain(|range_id, _| keep(*range_id));
        self.for_each(|state| {
            state.intents.trim();
            state.recent_transactions.trim();
        });
    }
}
