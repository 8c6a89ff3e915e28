//! Creates and removes the replicas of a Raft thread.
//!
//! Placement does not tell a node that it gets a new replica: the node learns of it from a Raft message. Messages can
//! be arbitrarily late, and the node may have missed splits, merges and its own removal. All replicas share one data
//! engine, so a replica that is created or deleted by mistake can destroy the keys of another range.
//!
//! ```text
//! message of a leader or a candidate      bootstrap, start, split, recovery
//!         | create_uninitialised                  | adopt
//!         v                                       v
//!   uninitialised --- snapshot or split ---> initialised
//!   (term and vote)                          (bounds, members, data)
//!         | another node reports                  | its own log or placement's map
//!         | the removal                           | shows the removal
//!         |                                       v
//!         |                                  the apply thread deletes the data
//!         |                                  and writes a tombstone
//!         v                                       |
//!   finish_removal deletes the log <--------------+
//! ```
//!
//! Invariants:
//!
//! 1. No replica is created over the keys of another range of this node, or over keys that are reserved for one
//!    by a [`Placeholder`]. The exception is an uninitialised replica that is needed for its vote: see [`Overlap`].
//! 2. A removed replica that held data never returns. Its tombstone refuses that replica id and all smaller ones of the
//!    range.
//! 3. A message of another node is never enough to delete data. It only makes the replica a candidate, which is checked
//!    against placement's map (`removal_candidates`).
//! 4. A replica's state is durable before its log is initialised, and its tombstone before its log is removed. The next
//!    start can therefore finish whichever of the two a crash has interrupted (`load`).

use super::RaftThread;
use super::replica_driver::ReplicaDriver;
use super::snapshot_source::EngineSource;
use crate::store::apply_task::ApplyTask;
use crate::store::disk::load::log_reset;
use crate::store::disk::range_state;
use crate::store::placeholders::Placeholder;
use crate::store::raft_task::RaftTask;
use crate::store::replicas::changed_ranges::ChangeMarker;
use crate::store::replicas::handle::ReplicaHandle;
use crate::store::replicas::removal_candidates::proves_removal;
use crate::store::{Result, StoreError};
use rangedb_mvcc::Remainder;
use rangedb_raft_log::{LogChange, LogPosition, LogState, LogWrite};
use rangedb_replica::apply::Applier;
use rangedb_replica::log_storage::LogStorage;
use rangedb_replica::{INITIAL_POSITION, InvalidMessage, Replica, membership};
use rangedb_types::{Epoch, MonotonicTime, RangeDescriptor, RangeId, ReplicaId, Span};
use std::sync::Arc;

/// Maximum number of uninitialised replicas on one Raft thread; no more are created beyond it.
const UNINITIALISED_MAX: usize = 4096;

/// Which ranges of this node a new replica may overlap.
#[derive(Clone, Copy)]
pub(super) enum Overlap {
    None,
    /// Ranges whose version is below that of this epoch. The new replica only votes, and stays uninitialised until
    /// those ranges are split or removed.
    OlderThan(Epoch),
}

impl Overlap {
    const fn allows(self, other: &RangeDescriptor) -> bool {
        matches!(self, Self::OlderThan(epoch) if other.epoch.version < epoch.version)
    }
}

impl RaftThread {
    /// Creates the first replica of the first range. Idempotent.
    pub(super) fn bootstrap(
        &mut self,
        descriptor: RangeDescriptor,
        now: MonotonicTime,
    ) -> Result<()> {
        let range_id = descriptor.range_id;
        if self.replicas.contains_key(&range_id) {
            return Ok(());
        }
        let replica_id = descriptor
            .replica_on(self.shared.node_id)
            .ok_or(StoreError::NotMember(range_id))?
            .replica_id;
        self.check_may_exist(range_id, replica_id, &descriptor.span, Overlap::None)?;
        if !Remainder::overlapping(&*self.shared.engine.snapshot(), &descriptor.span)?.is_empty() {
            return Err(StoreError::Refused("a remainder has some of its keys"));
        }
        let applier =
            Applier { applied: INITIAL_POSITION, ..range_state::empty(replica_id, descriptor) };
        range_state::create(self.shared.engine.as_ref(), &applier)?;
        let state = self.reset_log(replica_id, INITIAL_POSITION)?;
        self.adopt(applier, state, now)?;
        tracing::info!(%range_id, %replica_id, "created the first replica of the range");
        Ok(())
    }

    /// Resets the log to begin after `position`. Term and vote are kept.
    pub(super) fn reset_log(
        &self,
        replica_id: ReplicaId,
        position: LogPosition,
    ) -> Result<LogState> {
        let stored = self.shared.log.load(replica_id)?;
        let (change, state) = log_reset(replica_id, stored, position);
        self.write_log(LogWrite { changes: vec![change] }, true)?;
        Ok(state)
    }

    /// Starts driving a replica. An initialised one, whose state must already be on disk, is also added to the registry
    /// and to its apply thread.
    pub fn adopt(&mut self, applier: Applier, state: LogState, now: MonotonicTime) -> Result<()> {
        let range_id = applier.descriptor.range_id;
        let handle = self.new_handle(&applier);
        handle.set_frozen(applier.frozen);
        handle.publish_applied(&applier);
        let mut core = self.new_core(&applier, &handle, state, now)?;
        core.set_frozen(applier.frozen.is_some());
        if self.shared.damaged.contains(range_id) {
            core.request_snapshot();
        }
        if self.is_sealed_on_disk(range_id, applier.replica_id)? {
            core.seal(now);
        }
        // A replica that is missing from its own descriptor has applied its removal, and the process ended before its
        // data was deleted. The removal is resumed below.
        let is_removed =
            applier.descriptor.replica(applier.replica_id).is_none() && !core.is_sealed();
        self.replicas.insert(range_id, ReplicaDriver::new(core, Arc::clone(&handle)));
        self.check_ready.insert(range_id);
        if !applier.descriptor.replicas.is_empty() {
            self.shared.registry.write().insert(Arc::clone(&handle));
            handle.mark_changed();
            self.register_applier(applier, handle, None);
            self.shared.changed.notify_waiters();
            if is_removed {
                self.begin_removal(range_id);
            }
        }
        Ok(())
    }

    pub(super) fn register_applier(
        &self,
        applier: Applier,
        handle: Arc<ReplicaHandle>,
        placeholder: Option<Placeholder>,
    ) {
        let reset = handle.indexes.reset();
        self.apply_thread.send(ApplyTask::Register { applier, handle, reset, placeholder });
    }

    fn new_handle(&self, applier: &Applier) -> Arc<ReplicaHandle> {
        let (shared, descriptor) = (&self.shared, Arc::clone(&applier.descriptor));
        let marker = ChangeMarker::new(Arc::clone(&shared.changed_ranges), descriptor.range_id);
        let (clock, log) = (Arc::clone(&shared.clock), Some(Arc::clone(&shared.log)));
        let (thread, rounds) = (self.sender.clone(), Arc::clone(&shared.read_rounds));
        let replica_id = applier.replica_id;
        Arc::new(ReplicaHandle::new(replica_id, descriptor, thread, clock, rounds, marker, log))
    }

    fn new_core(
        &self,
        applier: &Applier,
        handle: &Arc<ReplicaHandle>,
        state: LogState,
        now: MonotonicTime,
    ) -> Result<Replica> {
        let replica_id = applier.replica_id;
        let source = EngineSource { shared: Arc::clone(&self.shared), handle: Arc::clone(handle) };
        let storage = LogStorage::new(
            replica_id,
            Arc::clone(&self.shared.log),
            Box::new(source),
            state,
            membership::conf_state(&applier.descriptor.replicas),
        )?;
        Replica::new(
            replica_id,
            Arc::clone(&applier.descriptor),
            storage,
            applier.applied,
            Arc::clone(&self.shared.support),
            &self.shared.logger,
            now,
        )
        .map(|core| core.with_feature_gate(self.shared.levels.clone()))
        .map(|replica| replica.with_apply_budget(self.shared.apply_budget.clone()))
        .map_err(|error| StoreError::StartReplica(replica_id, error))
    }

    /// Fails if the replica was removed from this node, if a split has just created it, or if its span overlaps another
    /// range or keys that are reserved for one.
    pub(super) fn check_may_exist(
        &self,
        range_id: RangeId,
        replica_id: ReplicaId,
        span: &Span,
        overlap: Overlap,
    ) -> Result<()> {
        self.shared.placeholders.check(range_id, span)?;
        self.check_without_placeholders(range_id, replica_id, span, overlap)
    }

    pub(super) fn check_without_placeholders(
        &self,
        range_id: RangeId,
        replica_id: ReplicaId,
        span: &Span,
        overlap: Overlap,
    ) -> Result<()> {
        // The order of these checks matters. A split or a merge writes the state or the tombstone first, and then
        // publishes its bounds. So if the bounds are already new, the reads below find those records.
        self.check_overlap(range_id, span, overlap)?;
        let removed = range_state::tombstone(self.shared.engine.as_ref(), range_id)?;
        if removed.is_some_and(|removed| removed >= replica_id) {
            return Err(StoreError::Tombstone(replica_id));
        }
        let initialised = |driver: &ReplicaDriver| driver.core.is_initialised();
        if !self.replicas.get(&range_id).is_some_and(initialised)
            && range_state::load(self.shared.engine.snapshot().as_ref(), range_id)?.is_some()
        {
            // The state is on disk, but the apply thread's `Adopt` task has not arrived yet. Nothing may replace it.
            return Err(StoreError::Refused("a split has just created its replica"));
        }
        Ok(())
    }

    /// Fails if the span overlaps an initialised replica of another range.
    pub(super) fn check_overlap(
        &self,
        range_id: RangeId,
        span: &Span,
        overlap: Overlap,
    ) -> Result<()> {
        let registry = self.shared.registry.read();
        let mut others = registry.overlapping(span).filter(|it| it.range_id() != range_id);
        match others.find(|other| !overlap.allows(&other.descriptor())) {
            Some(other) => Err(StoreError::Overlap(other.range_id())),
            None => Ok(()),
        }
    }

    pub(super) fn begin_removal(&mut self, range_id: RangeId) {
        self.begin_removal_for(range_id, None);
    }

    /// `newer` is the range that proves the removal, if the replica has not learnt of it from its own log.
    fn begin_removal_for(&mut self, range_id: RangeId, newer: Option<Box<RangeDescriptor>>) {
        let Some(driver) = self.replicas.get_mut(&range_id) else { return };
        if driver.is_installing() {
            // The removal is skipped, because the snapshot that is being installed would recreate the replica without
            // its log. The replica will be reported as removed again later.
            return;
        }
        driver.begin_removal(&self.shared);
        self.check_ready.insert(range_id);
        if driver.core.is_initialised() {
            self.apply_thread.send(ApplyTask::Destroy { range_id, newer });
        } else {
            let replica_id = driver.core.replica_id;
            self.sender.send(RaftTask::RemoveUninitialised { range_id, replica_id });
        }
    }

    /// Removes a replica without data, unless a split has initialised it meanwhile.
    pub(super) fn remove_uninitialised(
        &mut self,
        range_id: RangeId,
        replica_id: ReplicaId,
    ) -> Result<()> {
        let is_it =
            |it: &ReplicaDriver| it.core.replica_id == replica_id && !it.core.is_initialised();
        if self.replicas.get(&range_id).is_some_and(is_it) {
            self.finish_removal(range_id, replica_id)?;
        }
        Ok(())
    }

    /// The last step of a removal: unregisters the replica and deletes its log. If the replica had data, its tombstone
    /// must already be durable.
    pub(super) fn finish_removal(
        &mut self,
        range_id: RangeId,
        replica_id: ReplicaId,
    ) -> Result<()> {
        let same = |driver: &ReplicaDriver| driver.core.replica_id == replica_id;
        if self.replicas.get(&range_id).is_some_and(same)
            && let Some(mut driver) = self.replicas.remove(&range_id)
        {
            driver.begin_removal(&self.shared);
            driver.take_notices(&mut self.attachments);
        }
        self.shared.registry.write().remove(range_id);
        self.shared.damaged.remove(range_id);
        self.shared.changed_ranges.add_removed(range_id);
        self.shared.recovery_points.remove(range_id);
        self.shared.changed.notify_waiters();
        tracing::info!(%range_id, %replica_id, "the replica was removed from this node");
        let changes = vec![LogChange::Remove { replica_id }];
        self.write_log(LogWrite { changes }, true)
    }

    /// Uninitialised replicas are limited because a message is enough to create one.
    fn has_too_many_uninitialised(&mut self) -> bool {
        if self.uninitialised.len() >= UNINITIALISED_MAX {
            let replicas = &self.replicas;
            self.uninitialised
                .retain(|id| replicas.get(id).is_some_and(|it| !it.core.is_initialised()));
        }
        self.uninitialised.len() >= UNINITIALISED_MAX
    }

    /// Creates an uninitialised replica. False if it must not exist on this node.
    pub(super) fn create_uninitialised(
        &mut self,
        range_id: RangeId,
        replica_id: ReplicaId,
        span: &Span,
        overlap: Overlap,
        now: MonotonicTime,
    ) -> bool {
        if self.has_too_many_uninitialised() {
            InvalidMessage::Sender.count();
            return false;
        }
        if let Err(reason) = self.check_may_exist(range_id, replica_id, span, overlap) {
            tracing::debug!(%range_id, %replica_id, reason = reason.to_string(),
                "did not create a replica for a message");
            return false;
        }
        let descriptor = RangeDescriptor {
            range_id,
            span: span.clone(),
            epoch: Epoch::default(),
            replicas: Vec::new(),
        };
        let applier = range_state::empty(replica_id, descriptor);
        // The replica may have existed before a restart. Its log then has a term and a vote, which it must keep.
        let stored = self.shared.log.load(replica_id).map_err(StoreError::Log);
        let adopted = stored.and_then(|state| {
            let unheard = state.is_none();
            self.adopt(applier, state.unwrap_or_default(), now).map(|()| unheard)
        });
        match adopted {
            Ok(unheard) => {
                self.uninitialised.insert(range_id);
                if let Some(driver) = self.replicas.get_mut(&range_id).filter(|_| unheard) {
                    driver.core.set_started_without_log();
                }
                true
            }
            Err(error) => {
                tracing::error!(%range_id, %replica_id, error = error.to_string(), "cannot create a replica");
                false
            }
        }
    }

    /// Another node reports this node's replica as removed. An uninitialised replica is removed at once, others after
    /// placement has confirmed it.
    pub(super) fn add_removal_candidate(&mut self, range_id: RangeId) {
        let holds_data = |driver: &ReplicaDriver| driver.core.is_initialised();
        if self.replicas.get(&range_id).is_some_and(holds_data) {
            self.shared.removal_candidates.add(range_id);
        } else {
            self.begin_removal(range_id);
        }
    }

    /// Placement returned `newer`, the range that now contains the replica's first key: removes the replica if that
    /// proves its removal.
    pub(super) fn handle_confirmed_removal(&mut self, range_id: RangeId, newer: &RangeDescriptor) {
        let Some(driver) = self.replicas.get(&range_id) else { return };
        let core = &driver.core;
        if core.is_initialised()
            && !core.is_busy()
            // A sealed replica may hold the only copy of keys that are not recovered yet.
            && !core.is_sealed()
            && proves_removal(core.descriptor(), core.replica_id, newer)
        {
            tracing::info!(%range_id, replica_id = %core.replica_id, "the replica was removed or merged away while this node was down");
            self.begin_removal_for(range_id, Some(Box::new(newer.clone())));
        }
    }
}
