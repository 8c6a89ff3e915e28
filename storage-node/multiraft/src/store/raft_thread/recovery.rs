//! The recovery of ranges, as far as it concerns a Raft thread. See docs/internals/recovery.md.

use super::RaftThread;
use crate::store::Result;
use crate::store::apply_task::ApplyTask;
use crate::store::faults::recovery_task::{RaftSurvey, RecoveryTask, Replacement};
use rangedb_engine::{Durability, Family, WriteBatch};
use rangedb_mvcc::state::{RangeRecord as _, SealedReplica};
use rangedb_replica::INITIAL_POSITION;
use rangedb_types::{MonotonicTime, RangeDescriptor, RangeId, ReplicaId, is_before_end};

impl RaftThread {
    pub(super) fn handle_recovery(&mut self, task: RecoveryTask, now: MonotonicTime) -> Result<()> {
        match task {
            RecoveryTask::Survey(reply) => {
                // The node may be stopping; the send error is ignored.
                let _ = reply.send(self.survey());
            }
            RecoveryTask::Seal(replicas) => self.seal(&replicas, now)?,
            RecoveryTask::Replace(replacement, done) => {
                if self.may_replace(&replacement) {
                    self.apply_thread.send(ApplyTask::Replace(replacement, done));
                }
            }
            RecoveryTask::Adopt(applier, placeholder) => {
                let state = self.reset_log(applier.replica_id, INITIAL_POSITION)?;
                self.adopt(*applier, state, now)?;
                drop(placeholder);
            }
        }
        Ok(())
    }

    /// The commit index is not synced, and after a restart no leader may be left to send it again. So it is restored
    /// from the recovery point, whose index this replica had applied. That is unsafe for a rejoining replica: the power
    /// failure may have brought back uncommitted entries at that index.
    pub(super) fn restore_commit_index(&mut self, range_id: RangeId) {
        if let Some(driver) = self.replicas.get_mut(&range_id)
            && driver.core.is_initialised()
            && !driver.is_installing()
            && !driver.core.is_rejoining()
            && let Some(point) = self.shared.recovery_points.get(range_id)
            && point.index > driver.core.applied().index
        {
            driver.core.restore_commit_index(point.index);
            self.check_ready.insert(range_id);
        }
    }

    fn survey(&mut self) -> Vec<(ReplicaId, RaftSurvey)> {
        for range_id in self.replicas.keys().copied().collect::<Vec<_>>() {
            self.restore_commit_index(range_id);
        }
        let mut replicas = Vec::new();
        for driver in self.replicas.values() {
            let core = &driver.core;
            if !core.is_initialised() || driver.is_installing() {
                continue;
            }
            let survey = RaftSurvey {
                last: core.last_position(),
                applied_index: core.applied().index,
                leads: core.leadership_established(),
                sealed: core.is_sealed(),
                rejoining: core.is_rejoining(),
                all_applied: core.has_applied_commit_index(),
            };
            replicas.push((core.replica_id, survey));
        }
        replicas
    }

    fn seal(&mut self, replicas: &[(RangeId, ReplicaId)], now: MonotonicTime) -> Result<()> {
        let mut batch = WriteBatch::new();
        for &(range_id, replica_id) in replicas {
            let Some(driver) = self.replicas.get_mut(&range_id) else { continue };
            let core = &driver.core;
            if core.replica_id == replica_id
                && core.is_initialised()
                && !core.is_sealed()
                && !driver.is_installing()
            {
                driver.core.seal(now);
                self.check_ready.insert(range_id);
                SealedReplica { replica_id }.put(&mut batch, range_id);
                tracing::info!(%range_id, %replica_id, "sealed a replica for a recovery");
            }
        }
        if batch.is_empty() {
            return Ok(());
        }
        Ok(self.shared.engine.write(&batch, Durability::Synced)?)
    }

    pub(super) fn is_sealed_on_disk(
        &self,
        range_id: RangeId,
        replica_id: ReplicaId,
    ) -> Result<bool> {
        let record = self.shared.engine.get(Family::Meta, &SealedReplica::key(range_id))?;
        let Some(record) = record else { return Ok(false) };
        Ok(SealedReplica::decode(&record)?.replica_id == replica_id)
    }

    fn may_replace(&self, replacement: &Replacement) -> bool {
        let Some(driver) = self.replicas.get(&replacement.range_id) else { return false };
        let (core, successors) = (&driver.core, &replacement.successors);
        let is_valid = |range: &RangeDescriptor| {
            core.descriptor().span.covers(&range.span)
                && range.replica_on(self.shared.node_id).is_some()
                && self.shared.registry.read().get(range.range_id).is_none()
        };
        let is_before = |left: &RangeDescriptor, right: &RangeDescriptor| {
            !is_before_end(&right.span.start, &left.span.end)
        };
        core.replica_id == replacement.replica_id
            && core.is_sealed()
            && core.has_applied_commit_index()
            && successors.iter().all(is_valid)
            && successors.is_sorted_by(is_before)
    }
}
