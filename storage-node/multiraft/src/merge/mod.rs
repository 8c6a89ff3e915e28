//! Executes merge commands of placement on the node that leads both ranges: freezes the right range, waits for its
//! replicas, and proposes the merge in the left range's log. See docs/internals/ranges.md.
//!
//! A range whose merge is no longer possible is thawed. Invariant: a range is thawed only after a replica on this node
//! has shown that the left range has a later version than the freeze names, without containing the frozen range.

use crate::store::{ProposeError, ReplicaHandle, ReplicaStatus, Store};
use MergeFailure::Abandoned;
use futures::future::BoxFuture;
use rangedb_host::{boxed, fault_point};
use rangedb_replica::apply::Freeze;
use rangedb_replica::command::{BoundaryChange, MergeId, MergePlan};
use rangedb_replica::merge::{MergeError, merge};
use rangedb_types::{DiskState, Epoch, RangeDescriptor, RangeId, Replica};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum number of merges that a node executes at the same time; placement sends dropped commands again.
const MERGES_MAX: usize = 4;
/// Maximum time for the replicas of a frozen range to receive its whole log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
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
        let freeze = freeze(&right, &right_range, merge_id).await?;
        if let Err(reason) = wait_for_replicas(&right, freeze).await {
            self.raise_version(command.left, left_version).await;
            return Err(reason);
        }
        fault_point!(task "between freeze and merge");
        let plan = MergePlan { right: (*right_range).clone(), freeze: freeze.position };
        Ok(left.change_bounds(command.left_epoch, BoundaryChange::Merge(plan)).await?)
    }

    /// Thaws ranges whose merge is no longer possible, until `stop` is cancelled.
    pub fn thaw_abandoned(self, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (changes, mut frozen) = (self.store.replica_changes(), Vec::new());
            let mut ticks = interval(THAW_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            while stop.run_until_cancelled(ticks.tick()).await.is_some() {
                let candidates: BTreeSet<RangeId> =
                    frozen.drain(..).chain(changes.take()).collect();
                for handle in candidates.into_iter().filter_map(|it| self.store.replica(it)) {
                    let Some(freeze) = handle.frozen().filter(|_| handle.is_leader()) else {
                        continue;
                    };
                    frozen.push(handle.range_id());
                    let (range, mut here) =
                        (handle.descriptor(), self.store.replicas().into_iter());
                    if here.any(|it| is_merge_impossible(&it.descriptor(), &range, freeze.merge_id))
                    {
                        self.thaw(&range, freeze).await;
                    }
                }
            }
        })
    }

    async fn thaw(&self, range: &RangeDescriptor, freeze: Freeze) {
        let range_id = range.range_id;
        let Some(handle) = self.store.replica(range_id) else { return };
        match handle.change_bounds(range.epoch, BoundaryChange::Thaw(freeze.merge_id)).await {
            Ok(()) => tracing::info!(%range_id, "thawed a range whose merge was aborted"),
            Err(error) => tracing::debug!(%range_id, %error, "cannot thaw a range yet"),
        }
    }
}

/// True if `other` shows that the merge for which `right` is frozen can never be applied: `other` is the left range, or
/// the range that now contains the left range's last keys, it has a later version, and it does not contain `right`.
/// (The left range may have been split or merged since. A later version alone is not sufficient: the merge itself
/// raises the version, and the frozen replica exists for a moment longer.)
pub(crate) fn is_merge_impossible(
    other: &RangeDescriptor,
    right: &RangeDescriptor,
    merge_id: MergeId,
) -> bool {
    let left = other.range_id == merge_id.left_range_id || other.span.end == right.span.start;
    left && other.epoch.version > merge_id.left_version && !other.span.overlaps(&right.span)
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
async fn wait_for_replicas(right: &ReplicaHandle, freeze: Freeze) -> Result<(), MergeFailure> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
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
    use rangedb_types::Span;

    const MERGE_ID: MergeId = MergeId { left_range_id: RangeId(1), left_version: 4 };

    fn range(id: u64, start: &str, end: &str, version: u64) -> RangeDescriptor {
        RangeDescriptor {
            range_id: RangeId(id),
            span: Span { start: start.into(), end: end.into() },
            epoch: Epoch { version, conf_version: 1 },
            replicas: Vec::new(),
        }
    }

    /// The merge raises the version too: a thaw right after it would allow writes to a range that no longer exists, on
    /// nodes that have not applied the merge yet.
    #[test]
    fn a_range_that_was_just_merged_is_not_thawed() {
        let right = range(2, "m", "x", 7);
        assert!(!is_merge_impossible(&range(1, "b", "x", 8), &right, MERGE_ID));
        assert!(is_merge_impossible(&range(1, "b", "m", 5), &right, MERGE_ID));
        assert!(!is_merge_impossible(&range(1, "b", "m", 4), &right, MERGE_ID));
        assert!(!is_merge_impossible(&range(3, "a", "b", 9), &right, MERGE_ID));
    }

    /// The range that the freeze names may no longer exist, and the frozen range must be thawed all the same.
    #[test]
    fn a_range_whose_left_neighbour_was_itself_merged_or_split_is_thawed() {
        let right = range(2, "m", "x", 7);
        assert!(
            is_merge_impossible(&range(5, "a", "m", 6), &right, MERGE_ID),
            "the neighbour was merged"
        );
        assert!(
            is_merge_impossible(&range(6, "g", "m", 5), &right, MERGE_ID),
            "the neighbour was split"
        );
        assert!(
            is_merge_impossible(&range(1, "b", "g", 5), &right, MERGE_ID),
            "the neighbour was split"
        );
    }
}
