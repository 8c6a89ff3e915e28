//! What the threads of the store exchange for the recovery of ranges. See docs/internals/recovery.md.

use crate::store::IdMap;
use crate::store::placeholders::Placeholder;
use crate::store::replicas::closed_timestamps::{ClosedTimestamp, ClosedTimestampTracker};
use parking_lot::Mutex;
use rangedb_mvcc::state::HistoryFloor;
use rangedb_raft_log::LogPosition;
use rangedb_replica::apply::Applier;
use rangedb_types::{RangeDescriptor, RangeId, ReplicaId, Timestamp};

/// Receives the result of a task. It is dropped if the task is not possible now.
pub type Reply<T> = tokio::sync::oneshot::Sender<T>;

/// A step of a recovery, for a Raft thread.
pub enum RecoveryTask {
    /// Returns the state of the thread's initialised replicas.
    Survey(Reply<Vec<(ReplicaId, RaftSurvey)>>),
    /// Takes replicas out of their Raft groups, durably, so that their logs stop changing. Replicas that belong to
    /// other Raft threads are ignored.
    Seal(Vec<(RangeId, ReplicaId)>),
    Replace(Replacement, Reply<()>),
    /// Starts a new range that has taken over data of a sealed replica. Its state is already on disk.
    Adopt(Box<Applier>, Placeholder),
}

/// The Raft state of a replica, as far as a recovery depends on it.
#[derive(Clone, Copy, Debug, Default)]
pub struct RaftSurvey {
    pub last: LogPosition,
    pub applied_index: u64,
    pub leads: bool,
    pub sealed: bool,
    pub rejoining: bool,
    pub all_applied: bool,
}

/// Removes a sealed replica. New ranges take over parts of its data; the rest is deleted.
#[derive(Clone, Debug)]
pub struct Replacement {
    pub range_id: RangeId,
    pub replica_id: ReplicaId,
    /// The new ranges, in key order and inside the sealed replica's bounds. Each has one replica, on this node.
    pub successors: Vec<RangeDescriptor>,
    /// The history floor that the new ranges get: a timestamp from after the replica was sealed.
    pub history_floor: HistoryFloor,
}

/// For each range, a closed timestamp to which a recovery can rewind. Reads do not use these.
///
/// The range's [`ClosedTimestampTracker`] may lack the timestamp, because it can come from before a restart, from a
/// snapshot, or from the range that was split.
///
/// Invariant: this node's replica has applied the index of its point, possibly before a restart.
#[derive(Default)]
pub struct RecoveryPoints {
    points: Mutex<IdMap<RangeId, ClosedTimestamp>>,
}

impl RecoveryPoints {
    /// Makes `closed` the range's recovery point, unless the range already has one that is at least as new.
    pub fn add(&self, range_id: RangeId, closed: ClosedTimestamp) {
        let mut points = self.points.lock();
        let known = points.entry(range_id).or_insert(closed);
        if closed.timestamp > known.timestamp {
            *known = closed;
        }
    }

    pub(crate) fn get(&self, range_id: RangeId) -> Option<ClosedTimestamp> {
        self.points.lock().get(&range_id).copied()
    }

    pub(crate) fn remove(&self, range_id: RangeId) {
        self.points.lock().remove(&range_id);
    }

    /// The largest timestamp that is closed for a state with this applied index; zero if there is none.
    pub(crate) fn closed_at(
        &self,
        range_id: RangeId,
        tracker: &ClosedTimestampTracker,
        applied: u64,
    ) -> Timestamp {
        let point = self.get(range_id).filter(|point| point.index <= applied);
        tracker.at(applied).max(point.map_or(Timestamp::ZERO, |point| point.timestamp))
    }
}
