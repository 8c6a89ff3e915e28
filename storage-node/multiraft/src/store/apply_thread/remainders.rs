//! Deletes remainders that this node no longer needs, and creates ranges from them in a recovery. See
//! docs/internals/ranges.md.
//!
//! Invariant: a stored remainder is changed only under a placeholder that overlaps it. An installation has the
//! placeholder of its snapshot. The tasks here reserve the whole remainder, and all run on one apply thread.

use super::ApplyThread;
use crate::store::disk::range_state;
use crate::store::faults::recovery_task::RecoveryTask;
use crate::store::placeholders::Placeholder;
use crate::store::raft_task::RaftTask;
use crate::store::replicas::closed_timestamps::ClosedTimestamp;
use crate::store::replicas::removal_candidates::proves_unneeded;
use crate::store::shared::NO_RANGE;
use crate::store::{Result, StoreError};
use rangedb_engine::{Durability, WriteBatch};
use rangedb_mvcc::Remainder;
use rangedb_mvcc::state::{HistoryFloor, RangeRecord as _};
use rangedb_replica::INITIAL_POSITION;
use rangedb_replica::apply::Applier;
use rangedb_types::{FeatureLevel, RangeDescriptor, RangeId, Span};

impl ApplyThread {
    /// Adds remainders of a removed replica to `batch`, and returns their spans. `newer` is the range that proves the
    /// removal. The replica has missed changes of its range, so this node may still be a member for its other keys.
    pub(super) fn set_aside(
        &self,
        batch: &mut WriteBatch,
        range_id: RangeId,
        newer: &RangeDescriptor,
    ) -> Vec<Span> {
        if !self.shared.levels.is_active(FeatureLevel::SIXTH) {
            return Vec::new();
        }
        let Some(handle) = self.ranges.get(&range_id).map(|range| &range.handle) else {
            return Vec::new();
        };
        let points = &self.shared.recovery_points;
        let closed = points.closed_at(range_id, handle.closed_timestamps(), handle.applied_index());
        let given_up = newer.replica_on(self.shared.node_id).is_none().then(|| newer.span.clone());
        Remainder::set_aside(&*self.engine.snapshot(), batch, range_id, given_up.as_slice(), closed)
            .unwrap_or_else(|error| {
                tracing::warn!(%range_id, %error, "a removed replica cannot be read and leaves no remainder");
                Vec::new()
            })
    }

    /// Deletes the keys of `newer` from the remainders, if it proves that this node will get no snapshot of them.
    pub(super) fn discard_remainders(&self, newer: &RangeDescriptor) -> Result<()> {
        for remainder in Remainder::overlapping(&*self.engine.snapshot(), &newer.span)? {
            if proves_unneeded(&remainder.range, self.shared.node_id, newer)
                && let Some(_placeholder) = self.reserve_remainder(&remainder)?
            {
                let mut batch = WriteBatch::new();
                remainder.discard_part(&*self.engine.snapshot(), &mut batch, &newer.span);
                self.engine.write(&batch, Durability::Synced).map_err(StoreError::Write)?;
                let range_id = remainder.range.range_id;
                tracing::info!(%range_id, newer = %newer.range_id, "deleted keys of a remainder that belong to other nodes");
            }
        }
        Ok(())
    }

    /// Creates a range from a remainder in one synced batch. Does nothing unless a remainder has all its keys.
    pub(super) fn recover_remainder(
        &self,
        range: &RangeDescriptor,
        history_floor: HistoryFloor,
    ) -> Result<()> {
        let range_id = range.range_id;
        let Some(member) = range.replica_on(self.shared.node_id) else { return Ok(()) };
        let found = Remainder::overlapping(&*self.engine.snapshot(), &range.span)?.pop();
        let Some(remainder) = found.filter(|it| it.range.span.covers(&range.span)) else {
            return Ok(());
        };
        let Some(_reserved) = self.reserve_remainder(&remainder)? else { return Ok(()) };
        let (snapshot, mut batch) = (self.engine.snapshot(), WriteBatch::new());
        if range_state::load(&*snapshot, range_id)?.is_some() {
            return Ok(());
        }
        remainder
            .release(&*snapshot, &mut batch, std::slice::from_ref(&range.span))
            .map_err(|error| StoreError::Recover(range_id, error))?;
        remainder.hand_over(&mut batch, range);
        history_floor.put(&mut batch, range_id);
        let applier = Applier {
            applied: INITIAL_POSITION,
            largest_commit: remainder.applied.max_version,
            level: self.shared.levels.active(),
            ..range_state::empty(member.replica_id, range.clone())
        };
        range_state::put_level(&mut batch, applier.level, range_id);
        range_state::put(&mut batch, &applier, true);
        self.engine.write(&batch, Durability::Synced).map_err(StoreError::Write)?;
        tracing::info!(range_id = %remainder.range.range_id, successor = %range_id, "recovered a range from a remainder");
        let point = ClosedTimestamp { timestamp: remainder.closed, index: INITIAL_POSITION.index };
        self.shared.recovery_points.add(range_id, point);
        let placeholder = self.shared.placeholders.reserve_inherited(range);
        let adopt = RecoveryTask::Adopt(Box::new(applier), placeholder);
        self.shared.send(range_id, RaftTask::Recovery(adopt));
        Ok(())
    }

    /// Reserves the keys of a remainder. `None` if a snapshot has reserved some of them, or has replaced some since the
    /// remainder was loaded.
    fn reserve_remainder(&self, remainder: &Remainder) -> Result<Option<Placeholder>> {
        let span = &remainder.range.span;
        let Ok(placeholder) = self.shared.placeholders.reserve(NO_RANGE, span, || Ok(())) else {
            return Ok(None);
        };
        let stored = Remainder::overlapping(&*self.engine.snapshot(), span)?;
        Ok(stored.contains(remainder).then_some(placeholder))
    }
}
