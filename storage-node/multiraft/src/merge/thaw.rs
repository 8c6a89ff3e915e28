//! Decides whether a frozen range may be thawed. The left range's log alone decides a merge, but a replica that was
//! filled by a snapshot does not know that log.
//!
//! With a left range [a, m) at version 4 and a frozen range [m, x) at version 7, the merge would give [a, x) version 8:
//!
//! | left neighbour on this node | outcome |
//! |---|---|
//! | [a, m) at version 4, or [a, x) | pending, or merged |
//! | [a, m) at version 5 to 8 | aborted: all that follows from the merge has a version above 8 |
//! | [a, m) at version 9, by its own log since version 7 or less | aborted: this replica would have applied the merge |
//! | [a, m) at version 9, from a snapshot | ambiguous: aborted, or merged and then split at m again |
//!
//! The ambiguous case is decided by the frozen range itself. The ranges that follow from a merge exist only after some
//! node has applied it, which removes the right replica of that node. So if *all* replicas acknowledge an entry, the
//! *probe*, that was proposed after such a range was seen, there was no merge.

use super::is_freeze_replicated;
use crate::store::{ReplicaHandle, ReplicaStatus};
use rangedb_replica::apply::Freeze;
use rangedb_replica::command::{BoundaryChange, MergeId};
use rangedb_types::{RangeDescriptor, RangeId};
use std::sync::Arc;

/// An entry without effect that a frozen range accepts: the thaw of a merge that does not exist. Its proposer gets
/// `EpochMismatch` once it is applied.
pub(crate) const PROBE: BoundaryChange =
    BoundaryChange::Thaw(MergeId { left_range_id: RangeId(0), left_version: 0 });

/// A probe that was applied at or before `index`, while the range had this freeze.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppliedProbe {
    pub freeze: Freeze,
    pub index: u64,
}

/// What the leader of a frozen range does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ThawStep {
    Wait,
    /// Propose [`PROBE`].
    Probe,
    Thaw,
}

/// The next step for the frozen range `right`, given all replicas of its node.
pub(crate) fn next_thaw_step(
    right: &ReplicaStatus,
    freeze: Freeze,
    replicas: impl IntoIterator<Item = Arc<ReplicaHandle>>,
    probe: Option<AppliedProbe>,
) -> ThawStep {
    let mut is_ambiguous = false;
    for replica in replicas {
        // In this order, because a merge or a snapshot raises `unmerged_since` before it publishes its bounds.
        let (other, unmerged_since) = (replica.descriptor(), replica.unmerged_since());
        if is_past_merge(&other, &right.descriptor, freeze.merge_id) {
            if proves_abort(&other, unmerged_since, &right.descriptor, freeze.merge_id) {
                return ThawStep::Thaw;
            }
            is_ambiguous = true;
        }
    }
    if is_freeze_replicated(right, freeze) != Ok(true) {
        return ThawStep::Wait;
    }
    match probe.filter(|probe| probe.freeze == freeze) {
        Some(probe) if right.min_match_index >= probe.index => ThawStep::Thaw,
        None if is_ambiguous => ThawStep::Probe,
        _ => ThawStep::Wait,
    }
}

/// True if `other` is the left range, or has its last keys now, at a later version than the freeze names and without the
/// keys of `right`. The merge is then decided, but may have been applied and undone by a split.
pub(crate) fn is_past_merge(
    other: &RangeDescriptor,
    right: &RangeDescriptor,
    merge_id: MergeId,
) -> bool {
    let left = other.range_id == merge_id.left_range_id || other.span.end == right.span.start;
    left && other.epoch.version > merge_id.left_version && !other.span.overlaps(&right.span)
}

/// True if a range that [is past the merge](is_past_merge) cannot follow from it.
fn proves_abort(
    other: &RangeDescriptor,
    unmerged_since: u64,
    right: &RangeDescriptor,
    merge_id: MergeId,
) -> bool {
    let merged_version = merge_id.left_version.max(right.epoch.version) + 1;
    other.epoch.version <= merged_version || unmerged_since < merged_version
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::{Epoch, Span};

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
        assert!(!is_past_merge(&range(1, "b", "x", 8), &right, MERGE_ID));
        assert!(is_past_merge(&range(1, "b", "m", 5), &right, MERGE_ID));
        assert!(!is_past_merge(&range(1, "b", "m", 4), &right, MERGE_ID));
        assert!(!is_past_merge(&range(3, "a", "b", 9), &right, MERGE_ID));
    }

    /// The range that the freeze names may no longer exist, and the frozen range must be thawed all the same.
    #[test]
    fn a_range_whose_left_neighbour_was_itself_merged_or_split_is_thawed() {
        let right = range(2, "m", "x", 7);
        for other in [range(5, "a", "m", 6), range(6, "g", "m", 5), range(1, "b", "g", 8)] {
            assert!(is_past_merge(&other, &right, MERGE_ID), "{other:?}");
            assert!(proves_abort(&other, other.epoch.version, &right, MERGE_ID), "{other:?}");
        }
    }

    #[test]
    fn a_version_above_that_of_the_merge_proves_an_abort_only_by_the_own_log() {
        let (left, right) = (range(1, "b", "m", 9), range(2, "m", "x", 7));
        let proves = |unmerged_since| proves_abort(&left, unmerged_since, &right, MERGE_ID);
        assert_eq!([4, 7, 8, 9].map(proves), [true, true, false, false]);
    }
}
