//! Replaces a sealed replica by new ranges, which take over its data where it is. See docs/internals/recovery.md.
//!
//! Invariant: one synced batch removes the old replica and creates all of its successors. The writes before it leave a
//! valid sealed replica, so that the replacement can be repeated after a crash.

use super::ApplyThread;
use crate::store::disk::range_state;
use crate::store::faults::recovery_task::{RecoveryTask, Replacement, Reply};
use crate::store::raft_task::RaftTask;
use crate::store::replicas::closed_timestamps::ClosedTimestamp;
use crate::store::replicas::handle::ReplicaHandle;
use crate::store::{Result, StoreError};
use raft::eraftpb::Entry;
use rangedb_engine::{Durability, WriteBatch};
use rangedb_mvcc::fence::fences_for_parts;
use rangedb_mvcc::state::{GcState, HistoryFloor, RangeRecord as _, SealedReplica};
use rangedb_mvcc::{MvccError, tombstones_for_split};
use rangedb_replica::INITIAL_POSITION;
use rangedb_replica::apply::Applier;
use rangedb_replica::command::BOUNDARY;
use rangedb_types::{RangeDescriptor, RangeId, Span};
use std::sync::Arc;

/// Maximum size of the log entries that are in memory at a time, unless a single one is larger.
const PAGE_BYTES_MAX: u64 = 4 << 20;

impl ApplyThread {
    /// Gives a new range the closed timestamp of the replica whose data it takes over.
    pub(super) fn inherit_recovery_point(&self, from: &ReplicaHandle, range_id: RangeId) {
        let points = &self.shared.recovery_points;
        let timestamp =
            points.closed_at(from.range_id(), from.closed_timestamps(), from.applied_index());
        points.add(range_id, ClosedTimestamp { timestamp, index: INITIAL_POSITION.index });
    }

    pub(super) fn replace(&mut self, replacement: &Replacement, done: Reply<()>) -> Result<()> {
        let Replacement { range_id, replica_id, ref successors, history_floor } = *replacement;
        self.write()?;
        let Some(mut range) = self.ranges.remove(&range_id) else { return Ok(()) };
        range.handle.indexes.reset();
        self.drop_pending_merge(range_id);
        self.shared.halted.remove(range_id);
        if !successors.is_empty() {
            self.apply_log_tail(&mut range.applier)?;
        }
        let created = self.write_successors(&range.applier, successors, history_floor);
        let created = created.map_err(|error| StoreError::Recover(range_id, error))?;
        for applier in created {
            let successor = applier.descriptor.range_id;
            tracing::info!(%range_id, %successor, "recovered a range from this replica");
            self.inherit_recovery_point(&range.handle, successor);
            let placeholder = self.shared.placeholders.reserve_inherited(&applier.descriptor);
            let adopt = RecoveryTask::Adopt(Box::new(applier), placeholder);
            self.shared.send(successor, RaftTask::Recovery(adopt));
        }
        self.raft_thread.send(RaftTask::Destroyed { range_id, replica_id });
        // The node may be stopping; the send error is ignored.
        let _ = done.send(());
        self.reject_impossible_request(range_id)
    }

    /// Applies the log entries above the commit index, because the lost leader may have committed them and answered
    /// clients.
    fn apply_log_tail(&self, applier: &mut Applier) -> Result<()> {
        let (log, replica_id) = (&self.shared.log, applier.replica_id);
        let last = log.load(replica_id)?.map_or(0, |state| state.last_index);
        while applier.applied.index < last {
            let entries =
                log.entries(replica_id, applier.applied.index + 1, last + 1, PAGE_BYTES_MAX);
            let entries = entries.unwrap_or_else(|error| {
                tracing::warn!(%replica_id, %error, "the end of the raft log cannot be read and is not recovered");
                Vec::new()
            });
            let mut batch = WriteBatch::new();
            let goes_on =
                entries.iter().all(|entry| self.apply_tail_entry(applier, entry, &mut batch));
            range_state::put(&mut batch, applier, true);
            self.engine.write(&batch, Durability::Buffered)?;
            if !goes_on || entries.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Applies one entry above the commit index. Returns false, and ends the tail, if the entry changes the range's
    /// version, or cannot be applied. The replica's own removal does not end it: a leader sends later writes to the
    /// replica until it has applied that entry.
    ///
    /// Stopping at a change of the version loses no write. If this log had a write for the new version, the append that
    /// carried it would also have shown that the change is committed.
    fn apply_tail_entry(
        &self,
        applier: &mut Applier,
        entry: &Entry,
        batch: &mut WriteBatch,
    ) -> bool {
        let supported = self.shared.levels.supported();
        if &*entry.context == BOUNDARY
            && !matches!(applier.applicable_merge(entry, supported), Ok(None))
        {
            return false;
        }
        let mut next = applier.clone();
        let ends = next.apply(entry, supported, batch).is_err();
        if ends || next.descriptor.epoch.version != applier.descriptor.epoch.version {
            return false;
        }
        *applier = next;
        true
    }

    fn write_successors(
        &self,
        old: &Applier,
        successors: &[RangeDescriptor],
        history_floor: HistoryFloor,
    ) -> Result<Vec<Applier>, MvccError> {
        let (range, old_id) = (&*old.descriptor, old.descriptor.range_id);
        self.cut_tombstones(&range.span, successors)?;
        let (snapshot, mut batch) = (self.engine.snapshot(), WriteBatch::new());
        let kept: Vec<Span> = successors.iter().map(|it| it.span.clone()).collect();
        range_state::remove(&mut batch, range, old.replica_id, &kept);
        SealedReplica::remove(&mut batch, old_id);

        let parts = successors.iter().map(|it| (it.range_id, &it.span)).collect();
        for fence in fences_for_parts(&*snapshot, old_id, parts)? {
            fence.add_to(&mut batch);
        }
        let mut created = Vec::new();
        for successor in successors {
            if let Some(gc) = GcState::load(&*snapshot, old_id)? {
                gc.put(&mut batch, successor.range_id);
            }
            history_floor.put(&mut batch, successor.range_id);
            let member = successor.replica_on(self.shared.node_id);
            let applier = Applier {
                replica_id: member.expect("the Raft thread has checked it").replica_id,
                descriptor: Arc::new(successor.clone()),
                applied: INITIAL_POSITION,
                frozen: None,
                ..old.clone()
            };
            range_state::put_level(&mut batch, applier.level, successor.range_id);
            range_state::put(&mut batch, &applier, true);
            created.push(applier);
        }
        self.engine.write(&batch, Durability::Synced)?;
        Ok(created)
    }

    /// Splits the range tombstones in `span` at the bounds of the new ranges, so that no tombstone crosses a bound. The
    /// pieces delete the same versions as before.
    fn cut_tombstones(&self, span: &Span, successors: &[RangeDescriptor]) -> Result<(), MvccError> {
        let bounds = successors.iter().flat_map(|range| [&range.span.start, &range.span.end]);
        for key in bounds.filter(|key| **key > span.start && span.contains(key)) {
            let mut batch = WriteBatch::new();
            for mutation in tombstones_for_split(&*self.engine.snapshot(), span, &[key])? {
                mutation.add_to(&mut batch);
            }
            self.engine.write(&batch, Durability::Buffered)?;
        }
        Ok(())
    }
}
