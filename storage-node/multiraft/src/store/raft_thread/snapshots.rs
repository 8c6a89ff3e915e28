//! Installs the snapshots that arrive for a Raft thread's replicas.

use super::RaftThread;
use super::lifecycle::Overlap;
use crate::snapshot::{DeliveryDone, SnapshotError, StagedSnapshot};
use crate::store::disk::range_state;
use crate::store::placeholders::Placeholder;
use crate::store::replicas::closed_timestamps::ClosedTimestamp;
use crate::store::{Result, StoreError};
use rangedb_raft_log::LogWrite;
use rangedb_replica::{InvalidMessage, membership};
use rangedb_types::{MonotonicTime, RangeDescriptor, RangeId, ReplicaId};
use std::collections::HashSet;
use std::sync::Arc;

/// Checks that a snapshot's Raft message and its descriptor list the same members, and that the sender is one of them.
/// raft-rs takes the members from the message, while the store takes them from the descriptor.
fn check_members(staged: &StagedSnapshot) -> Result<()> {
    let range = &staged.descriptor;
    let ids: HashSet<_> = range.replicas.iter().map(|member| member.replica_id).collect();
    let sender = range.replica(staged.from_replica).map(|member| member.node_id);
    let members = membership::conf_state(&range.replicas);
    if ids.len() == range.replicas.len()
        && !members.voters.is_empty()
        && sender == Some(staged.from_node)
        && members == *staged.message.get_snapshot().get_metadata().get_conf_state()
    {
        return Ok(());
    }
    InvalidMessage::Sender.count();
    Err(StoreError::Refused("the snapshot's message and descriptor have different members"))
}

impl RaftThread {
    /// Fails if a snapshot would be refused now, above all because an outdated replica still has some of its keys.
    pub(super) fn check_offer(&mut self, range: &RangeDescriptor, to: ReplicaId) -> Result<()> {
        self.add_replaced_candidates(range);
        // A remainder can use the replica's recovery point only if the replica has applied its index again.
        self.restore_commit_index(range.range_id);
        self.check_may_exist(range.range_id, to, &range.span, Overlap::None)
    }

    /// Makes removal candidates of the replicas that the range of a snapshot has absorbed.
    fn add_replaced_candidates(&self, range: &RangeDescriptor) {
        let RangeDescriptor { range_id, ref span, epoch, .. } = *range;
        if self.replicas.get(&range_id).is_some_and(|driver| driver.core.is_halted()) {
            // A halted replica will skip its unapplied merges by installing this snapshot, so the older replicas that
            // those merges would have absorbed may be removed.
            self.add_older_candidates(range_id, span, epoch);
        } else {
            self.add_merged_away_candidates(range_id, span, epoch);
        }
    }

    /// Handles a verified snapshot that arrived.
    pub(super) fn handle_snapshot(
        &mut self,
        staged: StagedSnapshot,
        done: DeliveryDone,
        now: MonotonicTime,
    ) {
        let range_id = staged.descriptor.range_id;
        self.add_replaced_candidates(&staged.descriptor);
        let placeholder = match self.prepare_replica(&staged, now) {
            Ok(placeholder) => placeholder,
            Err(reason) => {
                self.shared.snapshots.discard(staged);
                done(Err(reason.to_string()));
                return;
            }
        };
        if let Some(driver) = self.replicas.get_mut(&range_id) {
            driver.record_peer_node(staged.from_replica, staged.from_node);
            driver.accept_snapshot(staged, placeholder, done, &self.shared, now);
            self.check_ready.insert(range_id);
        }
    }

    /// Reserves the span of a snapshot, and creates the replica if there is none.
    fn prepare_replica(
        &mut self,
        staged: &StagedSnapshot,
        now: MonotonicTime,
    ) -> Result<Placeholder> {
        check_members(staged)?;
        let (range_id, replica_id) = (staged.descriptor.range_id, staged.to_replica);
        let span = &staged.descriptor.span;
        let known = self.replicas.get(&range_id);
        if known.is_some_and(|driver| driver.core.replica_id != replica_id) {
            return Err(StoreError::Refused("the snapshot is for another replica"));
        }
        // Overlaps are checked with the snapshot's bounds, which are newer than those of the replica.
        let is_free = || self.check_without_placeholders(range_id, replica_id, span, Overlap::None);
        let placeholder = self.shared.placeholders.reserve(range_id, span, is_free)?;
        if known.is_none()
            && !self.create_uninitialised(range_id, replica_id, span, Overlap::None, now)
        {
            return Err(StoreError::Refused("the replica cannot be created"));
        }
        Ok(placeholder)
    }

    /// The snapshot is durable in the data engine: truncates the log to it and resumes the replica.
    pub(super) fn finish_installation(
        &mut self,
        range_id: RangeId,
        result: Result<u64, SnapshotError>,
    ) -> Result<()> {
        // A failure ends the process, because a part of the snapshot may be in the data engine. The next start finishes
        // the installation.
        let data_bytes = result.map_err(|error| StoreError::Install(range_id, error))?;
        let Some(driver) = self.replicas.get_mut(&range_id) else { return Ok(()) };
        let Some((placeholder, timestamp, done)) = driver.installing.take() else { return Ok(()) };
        let replica_id = driver.core.replica_id;
        let loaded = range_state::load(self.shared.engine.snapshot().as_ref(), range_id)?;
        let applier = loaded.ok_or(StoreError::LostState(range_id))?;
        driver.handle.set_unmerged_since(&applier.descriptor);
        let changes = driver.core.snapshot_installed(Arc::clone(&applier.descriptor));
        // The replica may have been frozen before, and thawed by an entry that the snapshot covers.
        driver.core.set_frozen(applier.frozen.is_some());
        driver.handle.set_frozen(applier.frozen);
        driver.handle.set_size(data_bytes);
        let handle = Arc::clone(&driver.handle);
        self.write_log(LogWrite { changes }, true)?;
        // The log now begins at the snapshot, so the pending-install record is no longer needed to repair it at a
        // start.
        self.shared.snapshots.finish(range_id);
        self.shared.damaged.remove(range_id);
        self.shared.removal_candidates.notify_remainders();
        handle.publish_applied(&applier);
        self.shared.registry.write().insert(Arc::clone(&handle));
        handle.mark_changed();
        let closed = ClosedTimestamp { timestamp, index: applier.applied.index };
        self.shared.recovery_points.add(range_id, closed);
        self.shared.closed_lists.count_change();
        tracing::info!(%range_id, %replica_id, index = applier.applied.index, "installed a snapshot");
        self.register_applier(applier, handle, Some(placeholder));
        self.shared.changed.notify_waiters();
        let now = self.shared.clock.now();
        self.handle_persisted(range_id, now);
        self.flush();
        done(Ok(()));
        Ok(())
    }
}
