//! The applied state of ranges, as it is stored in the data engine.

use crate::store::{Result, StoreError};
use rangedb_engine::{Durability, Engine, EngineError, Family, Snapshot, WriteBatch};
use rangedb_mvcc::fence::{fences_for_merge, fences_for_parts};
use rangedb_mvcc::state::{
    AppliedState, DamageMark, FreezeState, GcState, HistoryFloor, LevelState, RangeRecord,
    RangeState, ReplicaTombstone, range_bounds,
};
use rangedb_mvcc::tombstones_for_split;
use rangedb_raft_log::LogPosition;
use rangedb_replica::INITIAL_POSITION;
use rangedb_replica::apply::{Applier, CreatedRange, Freeze, SplitOff};
use rangedb_replica::command::MergeId;
use rangedb_types::{FeatureLevel, RangeDescriptor, RangeId, ReplicaId, Span, Timestamp, planted};
use std::sync::Arc;

/// Adds the applied position to a batch, and the descriptor if it changed.
pub fn put(batch: &mut WriteBatch, applier: &Applier, descriptor_changed: bool) {
    let range_id = applier.descriptor.range_id;
    if descriptor_changed {
        let descriptor = (*applier.descriptor).clone();
        RangeState { replica_id: applier.replica_id, descriptor }.put(batch, range_id);
        match applier.frozen {
            Some(Freeze { merge_id, position }) => FreezeState {
                left_range_id: merge_id.left_range_id,
                left_version: merge_id.left_version,
                index: position.index,
                term: position.term,
            }
            .put(batch, range_id),
            None => FreezeState::remove(batch, range_id),
        }
    }
    let LogPosition { index, term } = applier.applied;
    AppliedState { index, term, max_version: applier.largest_commit }.put(batch, range_id);
}

/// Writes the state of a new range, durably.
pub fn create(engine: &dyn Engine, applier: &Applier) -> Result<()> {
    let mut batch = WriteBatch::new();
    put(&mut batch, applier, true);
    Ok(engine.write(&batch, Durability::Synced)?)
}

/// The applied state of one range; `None` if there is none.
pub fn load(snapshot: &dyn Snapshot, range_id: RangeId) -> Result<Option<Applier>> {
    let state = RangeState::load(snapshot, range_id)?;
    let applied = AppliedState::load(snapshot, range_id)?;
    let (state, applied) = match (state, applied) {
        (Some(state), Some(applied)) => (state, applied),
        (None, None) => return Ok(None),
        _ => return Err(StoreError::IncompleteState(range_id)),
    };
    let frozen = FreezeState::load(snapshot, range_id)?.map(|it| Freeze {
        merge_id: MergeId { left_range_id: it.left_range_id, left_version: it.left_version },
        position: LogPosition { index: it.index, term: it.term },
    });
    Ok(Some(Applier {
        frozen,
        level: LevelState::load(snapshot, range_id)?.unwrap_or_default().level,
        applied: LogPosition { index: applied.index, term: applied.term },
        largest_commit: applied.max_version,
        ..empty(state.replica_id, state.descriptor)
    }))
}

pub fn put_level(batch: &mut WriteBatch, level: FeatureLevel, range_id: RangeId) {
    if level > FeatureLevel::FIRST {
        LevelState { level }.put(batch, range_id);
    }
}

/// The applied state of every range on this node.
pub fn load_all(snapshot: &dyn Snapshot) -> Result<Vec<Applier>> {
    let states = RangeState::load_all(snapshot)?;
    let load = |(range_id, _)| load(snapshot, range_id)?.ok_or(StoreError::LostState(range_id));
    states.into_iter().map(load).collect()
}

/// The replica in the range's tombstone: the newest one that was removed from this node.
pub fn tombstone(engine: &dyn Engine, range_id: RangeId) -> Result<Option<ReplicaId>> {
    let record = engine.get(Family::Meta, &ReplicaTombstone::key(range_id))?;
    let tombstone = record.map(|record| ReplicaTombstone::decode(&record)).transpose()?;
    Ok(tombstone.map(|tombstone| tombstone.replica_id))
}

/// Adds the deletion of a range's replicated records to a batch.
pub fn delete_data(batch: &mut WriteBatch, range: &RangeDescriptor) {
    for span in rangedb_mvcc::replicated_spans(range) {
        batch.delete_span(span.family, &span.lower, &span.upper);
    }
}

/// Removes a replica's data and writes a tombstone, in one durable batch.
pub fn destroy(
    engine: &dyn Engine,
    range: &RangeDescriptor,
    replica_id: ReplicaId,
) -> Result<(), EngineError> {
    let mut batch = WriteBatch::new();
    remove(&mut batch, range, replica_id, &[]);
    engine.write(&batch, Durability::Synced)
}

/// Adds the removal of a replica to a batch: its state, its data outside of the spans that are `kept`, and a tombstone.
pub fn remove(
    batch: &mut WriteBatch,
    range: &RangeDescriptor,
    replica_id: ReplicaId,
    kept: &[Span],
) {
    for span in range.span.clone().without(kept) {
        delete_data(batch, &RangeDescriptor { span, ..range.clone() });
    }
    let own = range_bounds(range.range_id);
    batch.delete_span(Family::Meta, &own.lower, &own.upper);
    DamageMark::remove(batch, range.range_id);
    ReplicaTombstone { replica_id }.put(batch, range.range_id);
}

/// Adds the new ranges of a split to `batch`: cuts range tombstones at the split keys, divides the fences, writes the
/// states. `left` has applied the split. Returns the state and the size of each new range, except of those whose replica
/// was already removed from this node: their data is deleted.
pub fn split_off(
    engine: &dyn Engine,
    batch: &mut WriteBatch,
    left: &Applier,
    split: SplitOff,
) -> Result<Vec<(Applier, u64)>> {
    let left_id = left.descriptor.range_id;
    let snapshot = engine.snapshot();
    let keys: Vec<&[u8]> = split.created.iter().map(|it| &it.descriptor.span.start[..]).collect();
    for mutation in tombstones_for_split(snapshot.as_ref(), &split.old_span, &keys)? {
        mutation.add_to(batch);
    }
    let gc = GcState::load(snapshot.as_ref(), left_id)?;
    let mut created = Vec::with_capacity(split.created.len());
    for CreatedRange { descriptor, replica_id, bytes } in split.created {
        let range_id = descriptor.range_id;
        if tombstone(engine, range_id)?.is_some_and(|removed| removed >= replica_id) {
            delete_data(batch, &descriptor);
            continue;
        }
        if let Some(gc) = &gc {
            gc.put(batch, range_id);
        }
        inherit_history_floor(snapshot.as_ref(), batch, left_id, range_id)?;
        put_level(batch, left.level, range_id);
        let applier = Applier {
            applied: INITIAL_POSITION,
            largest_commit: left.largest_commit,
            level: left.level,
            ..empty(replica_id, descriptor)
        };
        put(batch, &applier, true);
        created.push((applier, bytes));
    }
    if !planted!("split-drops-fences") {
        let parts = created.iter().map(|(applier, _)| applier).chain([left]);
        let parts = parts.map(|it| (it.descriptor.range_id, &it.descriptor.span)).collect();
        for mutation in fences_for_parts(snapshot.as_ref(), left_id, parts)? {
            mutation.add_to(batch);
        }
    }
    Ok(created)
}

/// Merges the right range in `batch`, which already extends the left range to the right one's end key: moves the right
/// range's fences to the left one, deletes its state and writes a tombstone. `level` is the feature level of the merged
/// range.
pub fn apply_merge(
    engine: &dyn Engine,
    batch: &mut WriteBatch,
    (left, level): (RangeId, FeatureLevel),
    right: &Applier,
) -> Result<()> {
    let right_id = right.descriptor.range_id;
    let snapshot = engine.snapshot();
    for mutation in fences_for_merge(snapshot.as_ref(), right_id, left)? {
        mutation.add_to(batch);
    }
    let gc = |range_id| GcState::load(snapshot.as_ref(), range_id);
    let (ours, theirs) = (gc(left)?.unwrap_or_default(), gc(right_id)?.unwrap_or_default());
    let mut merged = GcState::merged(&ours, &right.descriptor.span.start, &theirs);
    if level < FeatureLevel::SECOND {
        merged = merged.without_spans();
    }
    if merged != ours {
        merged.put(batch, left);
    }
    inherit_history_floor(snapshot.as_ref(), batch, right_id, left)?;
    put_level(batch, level, left);
    let own = range_bounds(right_id);
    batch.delete_span(Family::Meta, &own.lower, &own.upper);
    ReplicaTombstone { replica_id: right.replica_id }.put(batch, right_id);
    Ok(())
}

/// Raises the [`HistoryFloor`] of the range `to` to that of `from`, whose keys it takes over, so that the history of
/// those keys still cannot be read from before their last recovery.
fn inherit_history_floor(
    snapshot: &dyn Snapshot,
    batch: &mut WriteBatch,
    from: RangeId,
    to: RangeId,
) -> Result<()> {
    let load = |range_id| HistoryFloor::load(snapshot, range_id);
    if let Some(floor) = load(from)?.max(load(to)?) {
        floor.put(batch, to);
    }
    Ok(())
}

/// The state of an uninitialised replica.
pub fn empty(replica_id: ReplicaId, descriptor: RangeDescriptor) -> Applier {
    Applier {
        replica_id,
        descriptor: Arc::new(descriptor),
        applied: LogPosition::default(),
        largest_commit: Timestamp::ZERO,
        frozen: None,
        level: FeatureLevel::FIRST,
        freed_bytes: 0,
    }
}
