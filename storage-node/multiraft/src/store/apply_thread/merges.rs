//! Applies merges. See docs/internals/ranges.md for the whole protocol.
//!
//! A merge is one entry in the log of the left range, and moves no user data: the left replica takes over the keys of
//! the right replica on the same node. But the two ranges have separate logs and may belong to different apply threads,
//! so the right replica may still be behind when the left one reaches the merge. The left range therefore *stalls*: its
//! entries are set aside, while its thread goes on with other ranges.
//!
//! With a freeze at index 40 of the right log, and the merge at index 90 of the left log:
//!
//! | step | thread of the left range | thread of the right range |
//! |---|---|---|
//! | 1 | stalls at 90; sends `HandOver`, and `ForceCommit` for 40 | has applied 38 |
//! | 2 | sets 91 and 92 aside | applies 39 and 40 |
//! | 3 | | reserves the keys, gives up its `Applier`, and sends it in `Merge` |
//! | 4 | writes the merge, then applies 91 and 92 | |
//!
//! Invariants:
//!
//! 1. The right range is handed over only after it has written its entries up to the freeze, so every node merges the
//!    same data.
//! 2. The right range's keys are reserved from the handover until the merge is written, so no snapshot replaces them.
//! 3. One synced batch extends the left range, deletes the right range's state, and writes its tombstone.
//!
//! The merge can fail to happen on this node in three ways:
//!
//! - The right replica is removed, damaged, or stuck at a merge of its own: the left replica requests a snapshot.
//! - The right replica is halted: the left replica halts too.
//! - The left replica is removed, replaced or halted meanwhile: the right replica is handed back to its thread.

use super::ApplyThread;
use crate::store::apply_task::{ApplyTask, MergeRequest};
use crate::store::disk::range_state;
use crate::store::placeholders::Placeholder;
use crate::store::raft_task::RaftTask;
use crate::store::{IdMap, IdSet, Result};
use rangedb_host::fault_point;
use rangedb_replica::apply::{Applier, CommittedEntry};
use rangedb_replica::command::MergePlan;
use rangedb_replica::{Halt, ProposeError};
use rangedb_types::RangeId;
use std::collections::VecDeque;
use std::sync::Arc;

/// The merges in which the ranges of one apply thread take part.
#[derive(Default)]
pub(super) struct StalledMerges {
    /// Stalled left ranges and their entries, the merge entry first. Bounded by the apply lag of their leaders.
    stalled: IdMap<RangeId, VecDeque<CommittedEntry>>,
    /// The handovers that left ranges are waiting for, by the id of the right range.
    pub(super) requests: IdMap<RangeId, MergeRequest>,
    /// Left ranges whose merge can never be applied: only a snapshot moves them on.
    impossible: IdSet<RangeId>,
}

impl StalledMerges {
    pub(super) fn is_stalled(&self, left: RangeId) -> bool {
        self.stalled.contains_key(&left)
    }

    pub(super) fn stall(&mut self, left: RangeId, entries: impl Iterator<Item = CommittedEntry>) {
        self.stalled.entry(left).or_default().extend(entries);
    }
}

impl ApplyThread {
    /// The plan of the merge that an entry contains, if the range will apply it.
    pub(super) fn merge_to_apply(
        &self,
        range_id: RangeId,
        committed: &CommittedEntry,
    ) -> Result<Option<MergePlan>, Halt> {
        let range = self.ranges.get(&range_id).filter(|range| !range.halted);
        let Some(range) = range else { return Ok(None) };
        range.applier.applicable_merge(&committed.entry, self.shared.levels.supported())
    }

    /// Hands over the requested right ranges that have applied their freeze, unless they are receiving a snapshot.
    pub(in crate::store) fn hand_over_frozen_ranges(&mut self) -> Result<()> {
        if self.merges.requests.is_empty() {
            return Ok(());
        }
        let arrived = self.merges.requests.iter().filter_map(|(right, request)| {
            Some((*right, request.left, self.reserve_frozen(*right, request)?))
        });
        let arrived: Vec<_> = arrived.collect();
        if arrived.is_empty() {
            return Ok(());
        }
        self.write()?;
        for (right, left, placeholder) in arrived {
            self.merges.requests.remove(&right);
            if let Some(range) = self.ranges.remove(&right) {
                let right = Box::new(range.applier);
                self.shared.apply(left, ApplyTask::Merge { left, right, placeholder });
            }
        }
        Ok(())
    }

    /// Reserves the keys of a merge's right range for the left range. `None` if the right replica is missing, is
    /// damaged or has not applied its freeze yet, or if the keys are already reserved, for example by a snapshot.
    fn reserve_frozen(&self, right: RangeId, request: &MergeRequest) -> Option<Placeholder> {
        let applier = &self.ranges.get(&right)?.applier;
        if applier.applied.index < request.freeze || self.shared.damaged.contains(right) {
            return None;
        }
        self.shared.placeholders.reserve(request.left, &applier.descriptor.span, || Ok(())).ok()
    }

    /// Rejects the pending request for a right range if that range can never be handed over.
    ///
    /// If the right replica is halted, the left one halts too. If the right replica was removed, is damaged, or is
    /// stuck at an impossible merge of its own, the left one requests a snapshot. Waiting for a repair of the right
    /// replica would not do: its range is merged away, and may have no leader left to send a snapshot.
    pub(super) fn reject_impossible_request(&mut self, right: RangeId) -> Result<()> {
        let Some(request) = self.merges.requests.get(&right).copied() else { return Ok(()) };
        if self.ranges.get(&right).is_some_and(|range| range.halted) {
            self.merges.requests.remove(&right);
            self.shared.apply(request.left, ApplyTask::Halt { range_id: request.left, right });
            return Ok(());
        }
        let never = if self.ranges.contains_key(&right) {
            self.merges.impossible.contains(&right) || self.shared.damaged.contains(right)
        } else {
            let removed = range_state::tombstone(self.engine.as_ref(), right)?;
            removed.is_some() && removed >= request.replica_id
        };
        if never {
            self.merges.requests.remove(&right);
            self.shared.send(request.left, RaftTask::MergeImpossible { range_id: request.left });
            self.shared.apply(request.left, ApplyTask::MergeImpossible { range_id: request.left });
        }
        Ok(())
    }

    /// Records that the merge at which `left` stalls can never be applied here. If another range waits to merge `left`
    /// in turn, that request is rejected too.
    pub(super) fn merge_impossible(&mut self, left: RangeId) -> Result<()> {
        if self.merges.is_stalled(left) {
            self.merges.impossible.insert(left);
            self.reject_impossible_request(left)?;
        }
        Ok(())
    }

    /// Discards the stalled entries of a left range, and answers their proposers with an unknown outcome. Call when a
    /// snapshot has moved the replica past the merge, or when the replica is removed or halts.
    pub(super) fn drop_pending_merge(&mut self, left: RangeId) {
        self.merges.impossible.remove(&left);
        for committed in self.merges.stalled.remove(&left).into_iter().flatten() {
            self.answers.push((committed.replies, Err(ProposeError::OutcomeUnknown)));
        }
    }

    /// Returns a right range that is not merged to its own apply thread.
    fn hand_back(&self, applier: Applier, placeholder: Placeholder) {
        let (range_id, placeholder) = (applier.descriptor.range_id, Some(placeholder));
        let Some(handle) = self.shared.registry.read().get(range_id).cloned() else { return };
        let reset = handle.indexes.reset();
        self.shared.apply(range_id, ApplyTask::Register { applier, handle, reset, placeholder });
        // While the right range was handed over, its apply thread ignored any `Destroy` task for it. So placement is
        // asked again whether the replica should be removed.
        self.shared.removal_candidates.add(range_id);
    }

    /// Applies the merge that the left range stalls at, as one durable batch, and continues with the entries after it.
    /// The left replica may have been removed or replaced since it requested the right one.
    pub(super) fn apply_merge(
        &mut self,
        left: RangeId,
        right: &Applier,
        placeholder: Placeholder,
    ) -> Result<()> {
        self.write()?;
        let mut entries = self.merges.stalled.remove(&left).unwrap_or_default();
        let Some((merge, range)) = entries.pop_front().zip(self.ranges.get_mut(&left)) else {
            self.hand_back(right.clone(), placeholder);
            return Ok(());
        };
        debug_assert!(merge.is_boundary(), "a stalled range waits at its merge entry");
        fault_point!(thread "between the handover of a range and its merge");
        let right_range = &right.descriptor;
        if let Err(halt) = range.applier.apply_merge(&merge.entry, right) {
            // The entries are put back, so that `halt` answers their proposers.
            self.merges.stall(left, std::iter::once(merge).chain(entries));
            self.hand_back(right.clone(), placeholder);
            return self.halt(left, &halt);
        }
        let handle = Arc::clone(&range.handle);
        handle.set_unmerged_since(&range.applier.descriptor);
        let replica = self.shared.registry.read().get(right_range.range_id).cloned();
        let right_writes = replica.as_ref().map(|replica| &replica.recent_writes);
        let left_writes = (&handle.recent_writes, &range.applier);
        self.shared.log_tails.add_merge(left_writes, (right_writes, right));
        let merged = (left, range.applier.level);
        range_state::apply_merge(self.engine.as_ref(), &mut self.batch, merged, right)?;
        self.effects.entry(left).or_default().bounds_changed = true;
        self.answers.push((merge.replies, Ok(())));
        let sizes = replica.map(|replica| (handle.counted_size(), replica.counted_size()));
        let sizes = sizes.filter(|(left, right)| left.is_known && right.is_known);
        if let Some((left, right)) = sizes {
            handle.set_size(left.bytes.saturating_add(right.bytes));
        }
        self.write_new_bounds(&handle)?;
        // The size is checked or measured again only once the new bounds are published.
        match sizes {
            Some((left, right)) => handle
                .add_unchecked_bytes(left.unchecked_bytes.saturating_add(right.unchecked_bytes)),
            None => handle.reset_size(),
        }
        let (range_id, replica_id) = (right_range.range_id, right.replica_id);
        tracing::info!(range_id = %left, right = %range_id, "the ranges were merged");
        self.shared.send(range_id, RaftTask::Destroyed { range_id, replica_id });
        self.apply(left, entries.into())
    }
}
