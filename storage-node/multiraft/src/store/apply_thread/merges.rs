//! Merges on an apply thread: the left range stalls at the merge entry until the right range, which may belong to
//! another apply thread, has applied its freeze and is handed over. See docs/internals/ranges.md.

use super::ApplyThread;
use crate::store::apply_task::{ApplyTask, MergeRequest};
use crate::store::raft_task::RaftTask;
use crate::store::span_reservations::SpanReservation;
use crate::store::{IdMap, IdSet, range_state};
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
    /// Requests for right ranges that have not applied their freeze yet.
    requests: IdMap<RangeId, MergeRequest>,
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

    pub(super) fn add_request(&mut self, right: RangeId, request: MergeRequest) {
        self.requests.insert(right, request);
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
    pub(in crate::store) fn hand_over_frozen_ranges(&mut self) -> Result<(), String> {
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
        for (right, left, reservation) in arrived {
            self.merges.requests.remove(&right);
            if let Some(range) = self.ranges.remove(&right) {
                let right = Box::new(range.applier);
                self.shared.apply(left, ApplyTask::Merge { left, right, reservation });
            }
        }
        Ok(())
    }

    /// Reserves the keys of a right range for the left one, if it can be handed over.
    fn reserve_frozen(&self, right: RangeId, request: &MergeRequest) -> Option<SpanReservation> {
        let applier = &self.ranges.get(&right)?.applier;
        if applier.applied.index < request.freeze || self.shared.damaged.contains(right) {
            return None;
        }
        self.shared
            .span_reservations
            .reserve(request.left, &applier.descriptor.span, || Ok(()))
            .ok()
    }

    /// Rejects the request for a right range that can never be handed over. Either its replica was removed from this
    /// node because the range was merged away, or it is damaged or stalls at a merge of its own before its freeze, and
    /// may have no leader left to send a snapshot. The left range then needs a snapshot.
    pub(super) fn reject_impossible_request(&mut self, right: RangeId) -> Result<(), String> {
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

    /// The merge that a range stalls at can never be applied. The same holds for a range that waits for this one.
    pub(super) fn merge_impossible(&mut self, left: RangeId) -> Result<(), String> {
        if self.merges.is_stalled(left) {
            self.merges.impossible.insert(left);
            self.reject_impossible_request(left)?;
        }
        Ok(())
    }

    /// Drops the merge that a left range waited for, after a snapshot moved the range past it or its replica ended.
    pub(super) fn drop_pending_merge(&mut self, left: RangeId) {
        self.merges.impossible.remove(&left);
        for committed in self.merges.stalled.remove(&left).into_iter().flatten() {
            self.answers.push((committed.replies, Err(ProposeError::OutcomeUnknown)));
        }
    }

    /// Returns a right range that is not merged to its own apply thread.
    fn hand_back(&self, applier: Applier, reservation: SpanReservation) {
        let (range_id, reservation) = (applier.descriptor.range_id, Some(reservation));
        let Some(handle) = self.shared.registry.read().get(range_id).cloned() else { return };
        let reset = handle.indexes.reset();
        self.shared.apply(range_id, ApplyTask::Register { applier, handle, reset, reservation });
        // Its apply thread has ignored a removal that was ordered meanwhile.
        self.shared.removal_candidates.add(range_id);
    }

    /// Applies the merge that the left range stalls at, as one durable batch, and continues with the entries after it.
    /// The left replica may have been removed or replaced since it requested the right one.
    pub(super) fn apply_merge(
        &mut self,
        left: RangeId,
        right: &Applier,
        reservation: SpanReservation,
    ) -> Result<(), String> {
        self.write()?;
        let mut entries = self.merges.stalled.remove(&left).unwrap_or_default();
        let Some((merge, range)) = entries.pop_front().zip(self.ranges.get_mut(&left)) else {
            self.hand_back(right.clone(), reservation);
            return Ok(());
        };
        debug_assert!(merge.is_boundary(), "a stalled range waits at its merge entry");
        fault_point!(thread "between the handover of a range and its merge");
        let right_range = &right.descriptor;
        if let Err(halt) = range.applier.apply_merge(&merge.entry, right) {
            // The halt answers the proposers of stalled entries.
            self.merges.stall(left, std::iter::once(merge).chain(entries));
            self.hand_back(right.clone(), reservation);
            return self.halt(left, &halt);
        }
        let handle = Arc::clone(&range.handle);
        let merged = (left, range.applier.level);
        range_state::apply_merge(self.engine.as_ref(), &mut self.batch, merged, right)?;
        self.effects.entry(left).or_default().bounds_changed = true;
        self.answers.push((merge.replies, Ok(())));
        let replica = self.shared.registry.read().get(right_range.range_id).cloned();
        let right_bytes = replica.and_then(|replica| replica.size_bytes());
        let sizes = handle.size_bytes().zip(right_bytes);
        if let Some((left, right)) = sizes {
            handle.set_size(left.saturating_add(right));
        }
        self.write_new_bounds(&handle)?;
        if sizes.is_none() {
            // The size is measured again, with the new bounds.
            handle.reset_size();
        }
        let (range_id, replica_id) = (right_range.range_id, right.replica_id);
        tracing::info!(range_id = %left, right = %range_id, "the ranges were merged");
        self.shared.send(range_id, RaftTask::Destroyed { range_id, replica_id });
        self.apply(left, entries.into())
    }
}
