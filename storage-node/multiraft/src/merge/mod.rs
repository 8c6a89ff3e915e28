//! Executes merge commands of placement on the node that leads both ranges: freezes the right range, waits for its
//! replicas, and proposes the merge in the left range's log. See docs/internals/ranges.md.
//!
//! A range whose merge was aborted is thawed. Invariant: that happens only on a proof that the merge was never applied
//! and never will be (`thaw`).

pub(crate) mod thaw;

use crate::store::{ProposeError, ReplicaHandle, ReplicaStatus, Store};
use MergeFailure::Abandoned;
use futures::future::BoxFuture;
use rangedb_host::{blocking, boxed, fault_point};
use rangedb_mvcc::state::{GcState, RangeRecord as _};
use rangedb_replica::apply::Freeze;
use rangedb_replica::command::{BoundaryChange, MergeId, MergePlan};
use rangedb_replica::merge::{MergeError, merge};
use rangedb_types::{DiskState, Epoch, NodeId, RangeDescriptor, RangeId, Replica};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use thaw::{AppliedProbe, PROBE, ThawStep, next_thaw_step};
use tokio::sync::Semaphore;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum number of merges that a node executes at the same time; placement sends dropped commands again.
const MERGES_MAX: usize = 4;
/// Maximum time for the replicas of a frozen range to receive its whole log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a large range, whose freeze stops much of the cluster's work. So many round trips are added.
const LARGE_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const CATCH_UP_ROUND_TRIPS: u32 = 4;
/// How often a merge checks whether all replicas of the right range have received the freeze.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How often frozen ranges are checked for aborted merges.
const THAW_INTERVAL: Duration = Duration::from_millis(500);

/// Why a merge command was not completed.
#[derive(Debug, thiserror::Error)]
enum MergeFailure {
    #[error(transparent)]
    Invalid(#[from] MergeError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The state of the replicas does not allow the merge at present.
    #[error("{0}")]
    Abandoned(&'static str),
}

/// A command of placement to merge two ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergeCommand {
    pub left: RangeId,
    pub left_epoch: Epoch,
    pub right: RangeId,
    pub right_epoch: Epoch,
}

/// Merges ranges that this node leads.
#[derive(Clone)]
pub struct Merger {
    store: Store,
    tasks: TaskTracker,
    slots: Arc<Semaphore>,
}

impl Merger {
    pub fn new(store: Store, tasks: TaskTracker) -> Self {
        Self { store, tasks, slots: Arc::new(Semaphore::new(MERGES_MAX)) }
    }

    /// Starts or resumes a merge. Does not wait: placement learns the result from the next report.
    pub fn begin(&self, command: MergeCommand) {
        let (left, right) = (command.left, command.right);
        let Ok(slot) = Arc::clone(&self.slots).try_acquire_owned() else {
            tracing::debug!(%left, %right, "dropped a merge: too many are in progress");
            return;
        };
        let merger = self.clone();
        self.tasks.spawn(boxed(async move {
            if let Err(reason) = merger.run(&command).await {
                tracing::info!(%left, %right, reason = reason.to_string(), "a merge failed");
            }
            drop(slot);
        }));
    }

    /// Aborts a merge: raises the left range's version, so that the merge prepared for `version` can never be applied.
    pub fn abort(&self, left: RangeId, version: u64) {
        let merger = self.clone();
        self.tasks.spawn(boxed(async move { merger.raise_version(left, version).await }));
    }

    async fn raise_version(&self, left: RangeId, version: u64) {
        let Some(handle) = self.store.replica(left) else { return };
        let epoch = handle.descriptor().epoch;
        if epoch.version != version {
            return;
        }
        let raised = handle.change_bounds(epoch, BoundaryChange::RaiseVersion(version)).await;
        match raised {
            Ok(()) => tracing::info!(range_id = %left, "aborted a merge"),
            Err(error) => tracing::info!(range_id = %left, %error, "cannot abort a merge yet"),
        }
    }

    async fn run(&self, command: &MergeCommand) -> Result<(), MergeFailure> {
        let here =
            |id| self.store.replica(id).ok_or(Abandoned("this node has no replica of a range"));
        let (left, right) = (here(command.left)?, here(command.right)?);
        let (left_range, right_range) = (left.descriptor(), right.descriptor());
        if right_range.epoch != command.right_epoch {
            return Err(Abandoned("the right range has changed since"));
        }
        merge(&left_range, command.left_epoch, &right_range)?;
        if left.leadership().is_none() || !right.status().is_leader {
            return Err(Abandoned("this node does not lead both ranges"));
        }
        let left_version = left_range.epoch.version;
        let merge_id = MergeId { left_range_id: command.left, left_version };
        let is_critical = |it: &Replica| self.store.disk_of(it.node_id) >= DiskState::Critical;
        if right.frozen().is_none() && right_range.replicas.iter().any(is_critical) {
            // The merge waits until every replica of the right range has the freeze in its log. A node with a full disk
            // may drop that entry, so the range would stop serving for a merge that then times out.
            return Err(Abandoned("the disk of a replica is full"));
        }
        if right.frozen().is_none() {
            let is_reachable = |node_id| self.store.is_reachable(node_id);
            check_followers(&left.status(), &right.status(), is_reachable).map_err(Abandoned)?;
            self.check_safe_points([command.left, command.right]).await?;
        }
        let limit = catch_up_timeout(self.store.is_large(&right), self.store.longest_round_trip());
        let freeze = freeze(&right, &right_range, merge_id).await?;
        if let Err(reason) = wait_for_replicas(&right, freeze, limit).await {
            self.raise_version(command.left, left_version).await;
            return Err(reason);
        }
        fault_point!(task "between freeze and merge");
        let plan = MergePlan { right: (*right_range).clone(), freeze: freeze.position };
        Ok(left.change_bounds(command.left_epoch, BoundaryChange::Merge(plan)).await?)
    }

    /// Fails if the merged range could not keep the safe points of all reclaimed prefixes apart, which would shorten the
    /// history of its other keys. Garbage collection drops them when it has passed them.
    async fn check_safe_points(&self, ranges: [RangeId; 2]) -> Result<(), MergeFailure> {
        let engine = self.store.engine();
        let load = move || ranges.map(|range_id| GcState::load(&*engine.snapshot(), range_id));
        let [Ok(left), Ok(right)] = blocking(load).await else {
            return Err(Abandoned("the safe points of a range cannot be read"));
        };
        let has_room = left.unwrap_or_default().has_room_for_merge(&right.unwrap_or_default());
        has_room.then_some(()).ok_or(Abandoned("the ranges have too many reclaimed prefixes"))
    }

    /// Thaws ranges whose merge was aborted, until `stop` is cancelled.
    pub fn thaw_abandoned(self, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (changes, mut frozen) = (self.store.replica_changes(), BTreeMap::new());
            let mut ticks = interval(THAW_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            while stop.run_until_cancelled(ticks.tick()).await.is_some() {
                for range_id in changes.take() {
                    frozen.entry(range_id).or_insert(None);
                }
                for (range_id, probe) in std::mem::take(&mut frozen) {
                    if let Some(right) = self.store.replica(range_id)
                        && let Some(freeze) = right.frozen().filter(|_| right.is_leader())
                    {
                        frozen.insert(range_id, self.advance_thaw(&right, freeze, probe).await);
                    }
                }
            }
        })
    }

    /// Takes the next step towards a thaw. Returns the range's newest probe.
    async fn advance_thaw(
        &self,
        right: &ReplicaHandle,
        freeze: Freeze,
        probe: Option<AppliedProbe>,
    ) -> Option<AppliedProbe> {
        let (range_id, status) = (right.range_id(), right.status());
        let epoch = status.descriptor.epoch;
        match next_thaw_step(&status, freeze, self.store.replicas(), probe) {
            ThawStep::Wait => {}
            ThawStep::Probe => {
                if right.change_bounds(epoch, PROBE).await == Err(ProposeError::EpochMismatch) {
                    tracing::info!(%range_id, "the range is thawed if all its replicas respond");
                    return Some(AppliedProbe { freeze, index: right.applied_index() });
                }
            }
            ThawStep::Thaw => {
                match right.change_bounds(epoch, BoundaryChange::Thaw(freeze.merge_id)).await {
                    Ok(()) => tracing::info!(%range_id, "thawed a range whose merge was aborted"),
                    Err(error) => tracing::debug!(%range_id, %error, "cannot thaw a range yet"),
                }
            }
        }
        probe
    }
}

/// Fails if the leaders know that a freeze would be aborted, or that the merge would enlarge a snapshot.
pub(crate) fn check_followers(
    left: &ReplicaStatus,
    right: &ReplicaStatus,
    is_reachable: impl Fn(NodeId) -> bool,
) -> Result<(), &'static str> {
    if left.needs_snapshot || right.needs_snapshot {
        return Err("a replica needs a snapshot");
    }
    for member in right.descriptor.replicas.iter().filter(|it| it.replica_id != right.replica_id) {
        if !is_reachable(member.node_id) || right.down.contains(&member.replica_id) {
            return Err("a replica of the right range is down");
        }
        if !right.caught_up.contains(&member.replica_id) {
            return Err("a replica of the right range is behind");
        }
    }
    Ok(())
}

/// How long a frozen range waits for its replicas before the merge is aborted.
fn catch_up_timeout(is_large: bool, round_trip: Duration) -> Duration {
    let for_large = LARGE_CATCH_UP_TIMEOUT + round_trip * CATCH_UP_ROUND_TRIPS;
    if is_large { for_large } else { CATCH_UP_TIMEOUT }
}

/// Whether every replica of the right range has its log up to the freeze.
pub(crate) fn is_freeze_replicated(
    right: &ReplicaStatus,
    freeze: Freeze,
) -> Result<bool, &'static str> {
    if !right.is_leader || right.frozen != Some(freeze) {
        return Err("leadership of the right range was lost");
    }
    Ok(right.min_match_index >= freeze.position.index)
}

/// Freezes the right range, unless it is already frozen for this merge.
async fn freeze(
    right: &ReplicaHandle,
    range: &RangeDescriptor,
    merge_id: MergeId,
) -> Result<Freeze, MergeFailure> {
    match right.frozen() {
        Some(freeze) if freeze.merge_id == merge_id => return Ok(freeze),
        Some(_) => return Err(Abandoned("the right range is frozen for another merge")),
        None => {}
    }
    right.change_bounds(range.epoch, BoundaryChange::Freeze(merge_id)).await?;
    let freeze = right.frozen().filter(|freeze| freeze.merge_id == merge_id);
    freeze.ok_or(Abandoned("the right range was thawed meanwhile"))
}

/// Waits until every replica of the right range has its log up to the freeze.
async fn wait_for_replicas(
    right: &ReplicaHandle,
    freeze: Freeze,
    limit: Duration,
) -> Result<(), MergeFailure> {
    let deadline = Instant::now() + limit;
    let gives_up = fault_point!(refuse "a merge is aborted");
    loop {
        if is_freeze_replicated(&right.status(), freeze).map_err(Abandoned)? && !gives_up {
            return Ok(());
        }
        if Instant::now() >= deadline || gives_up {
            return Err(Abandoned("a replica of the right range is too far behind"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_range_stays_frozen_for_a_second_and_four_round_trips() {
        let millis = |is_large| catch_up_timeout(is_large, Duration::from_millis(150)).as_millis();
        assert_eq!([true, false].map(millis), [1_600, 10_000]);
    }
}
