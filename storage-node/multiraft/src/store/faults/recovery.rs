//! The store's interface for the recovery of ranges. See docs/internals/recovery.md.

use super::recovery_task::{RaftSurvey, RecoveryPoints, RecoveryTask, Replacement};
use crate::store::apply_task::ApplyTask;
use crate::store::raft_task::RaftTask;
use crate::store::replicas::closed_timestamps::{ClosedFloor, ClosedTimestamp};
use crate::store::shared::NO_RANGE;
use crate::store::{Store, StoreError, proves_unneeded};
use rangedb_mvcc::Remainder;
use rangedb_mvcc::state::HistoryFloor;
use rangedb_proto::internal::v1::StoredPoint;
use rangedb_replica::INITIAL_POSITION;
use rangedb_types::{NodeId, RangeDescriptor, RangeId, ReplicaId, Span, Timestamp};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;

/// The recovery points of all replicas: for each, a closed timestamp to which a recovery can rewind.
#[derive(Default)]
pub struct PointsSnapshot {
    pub points: Vec<StoredPoint>,
    /// The closed timestamps that whole lists of ranges share; [`StoredPoint::floor`] refers to them, counting from 1.
    /// While [`Store::closed_timestamp_changes`] equals `changes`, a point's timestamp may be raised to its floor's.
    pub floors: Vec<Weak<ClosedFloor>>,
    /// [`Store::closed_timestamp_changes`] before the points were read.
    pub changes: u64,
    /// Some replica cannot use the closed timestamp of its leader's list yet, because it has not applied the required
    /// index. Its recovery point will advance later although `changes` stays the same.
    pub is_lagging: bool,
}

impl PointsSnapshot {
    fn number_of(&mut self, floor: &Arc<ClosedFloor>) -> u32 {
        let known = self.floors.iter().position(|it| it.as_ptr() == Arc::as_ptr(floor));
        let position = known.unwrap_or_else(|| {
            self.floors.push(Arc::downgrade(floor));
            self.floors.len() - 1
        });
        u32::try_from(position + 1).unwrap_or(0)
    }
}

impl Store {
    /// Takes replicas out of their Raft groups, so that their logs stop changing. Does not wait: the next
    /// [`Self::survey`] shows the result.
    pub fn seal(&self, replicas: &[(RangeId, ReplicaId)]) {
        for thread in &self.shared.raft_threads {
            thread.send(RaftTask::Recovery(RecoveryTask::Seal(replicas.to_vec())));
        }
    }

    /// Replaces a sealed replica, if that is possible now. The next survey shows the result.
    pub async fn replace(&self, replacement: Replacement) {
        let (done, answer) = oneshot::channel();
        let thread = self.shared.raft_thread(replacement.range_id);
        thread.send(RaftTask::Recovery(RecoveryTask::Replace(replacement, done)));
        let _refused = answer.await;
    }

    /// Creates a range from a remainder, if that is possible now. The next survey shows the result.
    pub async fn recover_remainder(&self, range: RangeDescriptor, history_floor: HistoryFloor) {
        let (done, answer) = oneshot::channel();
        let task = ApplyTask::RecoverRemainder(Box::new(range), history_floor, done);
        self.shared.apply(NO_RANGE, task);
        let _stopping = answer.await;
    }

    /// The remainders of this node. Blocks on the engine.
    pub(crate) fn remainders(&self) -> Result<Vec<Remainder>, StoreError> {
        Ok(Remainder::load_all(&*self.shared.engine.snapshot())?)
    }

    /// Passes on a range of placement's map. Its keys are deleted from a remainder if they belong to other nodes.
    pub(crate) fn check_remainder(&self, remainder: &Remainder, newer: RangeDescriptor) {
        if proves_unneeded(&remainder.range, self.shared.node_id, &newer) {
            self.shared.apply(NO_RANGE, ApplyTask::DiscardRemainders(Box::new(newer)));
        }
    }

    /// The Raft state of all initialised replicas.
    pub async fn survey(&self) -> Result<HashMap<ReplicaId, RaftSurvey>, StoreError> {
        let mut replicas = HashMap::new();
        for thread in &self.shared.raft_threads {
            let (reply, answer) = oneshot::channel();
            thread.send(RaftTask::Recovery(RecoveryTask::Survey(reply)));
            replicas.extend(answer.await.map_err(|_| StoreError::Stopping)?);
        }
        Ok(replicas)
    }

    /// The nodes that have sent a frame within this time.
    pub fn nodes_active_within(&self, time: Duration) -> Vec<NodeId> {
        let now = self.now();
        self.shared.peers.last_heard(|at| now.since(at) < time)
    }

    /// The round trip to the farthest node that is in contact with this one.
    pub fn longest_round_trip(&self) -> Duration {
        self.shared.support.round_trips(self.now()).into_values().max().unwrap_or_default()
    }

    pub fn recovery_points(&self) -> &RecoveryPoints {
        &self.shared.recovery_points
    }

    /// The largest timestamp that is closed for a range's state with this applied index; zero if there is none.
    pub fn closed_at(&self, range_id: RangeId, applied: u64) -> Timestamp {
        self.replica(range_id).map_or(Timestamp::ZERO, |handle| {
            self.recovery_points().closed_at(range_id, handle.closed_timestamps(), applied)
        })
    }

    /// Updates the recovery points of all replicas from their closed timestamps, and returns them.
    pub fn update_recovery_points(&self) -> PointsSnapshot {
        let points = self.recovery_points();
        let mut all =
            PointsSnapshot { changes: self.closed_timestamp_changes(), ..Default::default() };
        for handle in self.replicas() {
            let (range_id, index) = (handle.range_id(), handle.applied_index());
            let listing = handle.closed_timestamps().floor();
            let timestamp = handle.closed_timestamps().at(index);
            points.add(range_id, ClosedTimestamp { timestamp, index });
            let Some(ClosedTimestamp { timestamp, index }) = points.get(range_id) else { continue };
            // The bounds must be read after the recovery point. In the other order, a split in between would pair the
            // old bounds with a timestamp that is not closed for the keys that were split off.
            let Span { start, end } = handle.descriptor().span.clone();
            all.is_lagging |= listing.as_ref().is_some_and(|(_, listed)| *listed > index);
            let floor = listing.filter(|(_, listed)| *listed <= index);
            let floor = floor.map_or(0, |(floor, _)| all.number_of(&floor));
            all.points.push(StoredPoint {
                range_id: range_id.get(),
                start: start.into(),
                end: end.into(),
                version: timestamp.0,
                index,
                floor,
            });
        }
        all
    }

    /// Restores a recovery point that was stored before a restart. Ranges that were split off from its range in the
    /// meantime get its timestamp too.
    pub fn restore_recovery_point(&self, point: &StoredPoint) {
        let (range_id, timestamp) = (RangeId(point.range_id), Timestamp(point.version));
        let span = Span { start: point.start.to_vec(), end: point.end.to_vec() };
        if let Some(handle) = self.replica(range_id) {
            self.recovery_points().add(range_id, ClosedTimestamp { timestamp, index: point.index });
            if handle.descriptor().span.covers(&span) {
                return;
            }
        }
        for range in self.overlapping(&span) {
            if range.range_id != range_id && span.covers(&range.span) {
                self.recovery_points().add(
                    range.range_id,
                    ClosedTimestamp { timestamp, index: INITIAL_POSITION.index },
                );
            }
        }
    }
}
