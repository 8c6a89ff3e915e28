//! Remainders: keys that an outdated replica has left on this node, and that only a recovery reads. See
//! `docs/internals/ranges.md`.
//!
//! A follower with the keys `a` to `z` misses a split at `f` and `m`, and catches up by three snapshots:
//!
//! | snapshot | replicas | remainders |
//! |---|---|---|
//! | `a` to `f` | `a` to `f` | `f` to `z` |
//! | `m` to `z` | `a` to `f`, `m` to `z` | `f` to `m` |
//! | `f` to `m` | all three | none |
//!
//! Invariants:
//!
//! 1. A remainder overlaps no other one, and no range that has a [`RangeState`].
//! 2. Its data is that of its replica at `applied`, and no range tombstone crosses its bounds.

use crate::codec::{put_bytes, seal};
use crate::fence::{Fence, for_each_stored};
use crate::state::{
    AppliedState, DamageMark, FORMAT, GcState, REMAINDER, RangeRecord as _, RangeState, open,
    put_descriptor, read_descriptor, replicated_spans,
};
use crate::{Result, tombstones_for_split};
use rangedb_engine::{Family, Snapshot, WriteBatch};
use rangedb_types::{RangeDescriptor, RangeId, RequestId, Span, Timestamp};

/// The record of a remainder, under its first key. It belongs to feature level 6.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remainder {
    /// The id and the epoch of the replica's range, with the keys that are left, and without members.
    pub range: RangeDescriptor,
    pub applied: AppliedState,
    /// A timestamp that is closed at `applied`; zero if none is known.
    pub closed: Timestamp,
    pub gc: GcState,
    pub fences: Vec<(RequestId, Fence)>,
}

impl Remainder {
    /// Makes remainders of a replica's keys outside of `given_up`, and returns their spans. A damaged replica leaves
    /// none. The caller must remove the replica's state in the same batch, which stays unchanged after an error.
    pub fn set_aside(
        snapshot: &dyn Snapshot,
        batch: &mut WriteBatch,
        range_id: RangeId,
        given_up: &[Span],
        closed: Timestamp,
    ) -> Result<Vec<Span>> {
        let state = RangeState::load(snapshot, range_id)?;
        let Some((state, applied)) = state.zip(AppliedState::load(snapshot, range_id)?) else {
            return Ok(Vec::new());
        };
        let kept = state.descriptor.span.clone().without(given_up);
        if kept.is_empty() || DamageMark::is_set(snapshot, range_id, state.replica_id)? {
            return Ok(Vec::new());
        }
        let mut fences = Vec::new();
        for_each_stored(snapshot, range_id, |request_id, fence| fences.push((request_id, fence)))?;
        let whole = Self {
            range: RangeDescriptor { replicas: Vec::new(), ..state.descriptor },
            applied,
            closed,
            gc: GcState::load(snapshot, range_id)?.unwrap_or_default(),
            fences,
        };
        whole.release(snapshot, batch, given_up)?;
        Ok(kept)
    }

    /// All remainders, in key order.
    pub fn load_all(snapshot: &dyn Snapshot) -> Result<Vec<Self>> {
        let mut iter = snapshot.iterator(Family::Meta, &[REMAINDER], &[REMAINDER + 1])?;
        let (mut remainders, mut valid) = (Vec::new(), iter.seek_to_first()?);
        while valid {
            remainders.push(Self::decode(iter.value())?);
            valid = iter.next()?;
        }
        Ok(remainders)
    }

    /// The remainders that have keys of a span, in key order.
    pub fn overlapping(snapshot: &dyn Snapshot, span: &Span) -> Result<Vec<Self>> {
        let mut remainders = Self::load_all(snapshot)?;
        remainders.retain(|it| it.range.span.overlaps(span));
        Ok(remainders)
    }

    /// Takes `parts`, which are disjoint and in key order, out of the remainder, and leaves their data to the caller.
    /// The batch stays unchanged after an error.
    pub fn release(
        &self,
        snapshot: &dyn Snapshot,
        batch: &mut WriteBatch,
        parts: &[Span],
    ) -> Result<()> {
        let span = &self.range.span;
        let bounds = parts.iter().flat_map(|part| [&part.start[..], &part.end[..]]);
        let mut cuts: Vec<&[u8]> =
            bounds.filter(|key| **key > *span.start && span.contains(key)).collect();
        cuts.dedup();
        for mutation in tombstones_for_split(snapshot, span, &cuts)? {
            mutation.add_to(batch);
        }
        batch.delete(Family::Meta, &key(span));
        for span in span.clone().without(parts) {
            let fences = self.fences_in(&span).cloned().collect();
            let range = RangeDescriptor { span, ..self.range.clone() };
            let rest = Self { range, fences, gc: self.gc.clone(), ..*self };
            batch.put(Family::Meta, &key(&rest.range.span), &rest.encode());
        }
        Ok(())
    }

    /// Gives the safe points and the fences to a range that takes over keys of the remainder.
    pub fn hand_over(&self, batch: &mut WriteBatch, range: &RangeDescriptor) {
        self.gc.put(batch, range.range_id);
        for (request_id, fence) in self.fences_in(&range.span) {
            fence.put(range.range_id, *request_id).add_to(batch);
        }
    }

    fn fences_in(&self, span: &Span) -> impl Iterator<Item = &(RequestId, Fence)> {
        self.fences.iter().filter(move |(_, fence)| fence.span().overlaps(span))
    }

    /// Deletes the keys that the remainder has in `span`.
    pub fn discard_part(&self, snapshot: &dyn Snapshot, batch: &mut WriteBatch, span: &Span) {
        let Some(part) = self.range.span.intersect(span) else { return };
        match self.release(snapshot, batch, std::slice::from_ref(&part)) {
            Ok(()) => delete_keys(batch, part),
            // Its range tombstones cannot be read. The rest is of no use without them, and must not stop a snapshot.
            Err(_) => self.discard(batch),
        }
    }

    /// Deletes the remainder with its keys.
    pub fn discard(&self, batch: &mut WriteBatch) {
        batch.delete(Family::Meta, &key(&self.range.span));
        delete_keys(batch, self.range.span.clone());
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut record = vec![FORMAT];
        let AppliedState { index, term, max_version } = self.applied;
        for number in [index, term, max_version.0, self.closed.0] {
            record.extend_from_slice(&number.to_be_bytes());
        }
        put_descriptor(&mut record, &self.range);
        put_bytes(&mut record, &self.gc.encode());
        for (request_id, fence) in &self.fences {
            record.extend_from_slice(&request_id.to_bytes());
            put_bytes(&mut record, &fence.encode());
        }
        seal(record)
    }

    pub fn decode(record: &[u8]) -> Result<Self> {
        let mut reader = open(record)?;
        let (index, term) = (reader.u64()?, reader.u64()?);
        let applied = AppliedState { index, term, max_version: Timestamp(reader.u64()?) };
        let closed = Timestamp(reader.u64()?);
        let range = read_descriptor(&mut reader)?;
        let gc = GcState::decode(reader.bytes()?)?;
        let mut fences = Vec::new();
        while reader.remaining() > 0 {
            fences.push((RequestId(reader.u128()?), Fence::decode(reader.bytes()?)?));
        }
        Ok(Self { range, applied, closed, gc, fences })
    }
}

fn key(span: &Span) -> Vec<u8> {
    [&[REMAINDER][..], &span.start[..]].concat()
}

fn delete_keys(batch: &mut WriteBatch, span: Span) {
    let spans = replicated_spans(&RangeDescriptor { span, ..RangeDescriptor::default() });
    for span in spans.iter().filter(|it| it.family != Family::Meta) {
        batch.delete_span(span.family, &span.lower, &span.upper);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fence::fence;
    use crate::{FenceSet, TombstoneSet, delete_range, put};
    use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings};
    use rangedb_types::ReplicaId;
    use std::sync::Arc;

    const RANGE: RangeId = RangeId(7);
    const KEYS: [&str; 4] = ["c", "g", "n", "u"];

    fn span(start: &str, end: &str) -> Span {
        Span { start: start.into(), end: end.into() }
    }

    fn write(engine: &dyn Engine, fill: impl FnOnce(&dyn Snapshot, &mut WriteBatch)) {
        let mut batch = WriteBatch::new();
        fill(&*engine.snapshot(), &mut batch);
        engine.write(&batch, Durability::Buffered).unwrap();
    }

    /// A replica of all keys, with a fence, and with a range tombstone above the versions of all `KEYS`.
    fn outdated_replica(folder: &std::path::Path) -> Arc<dyn Engine> {
        let engine =
            rangedb_engine::open(EngineKind::RocksDb, folder, &EngineSettings::default()).unwrap();
        write(&*engine, |_, batch| {
            let descriptor = RangeDescriptor { range_id: RANGE, ..RangeDescriptor::default() };
            RangeState { replica_id: ReplicaId(3), descriptor }.put(batch, RANGE);
            AppliedState { index: 11, term: 2, max_version: Timestamp(9) }.put(batch, RANGE);
            GcState::new(Timestamp(4)).put(batch, RANGE);
            fence(RANGE, RequestId(8), Timestamp(6)).add_to(batch);
            let puts = KEYS.map(|key| put(key.as_bytes(), b"v", 0, Timestamp(5), RequestId(1)));
            let deletion = delete_range(&span("b", "w"), Timestamp(9), RequestId(2));
            puts.iter().flatten().chain(&deletion).for_each(|mutation| mutation.add_to(batch));
        });
        engine
    }

    fn set_aside(engine: &dyn Engine) -> Vec<Remainder> {
        write(engine, |snapshot, batch| {
            Remainder::set_aside(snapshot, batch, RANGE, &[span("", "f")], Timestamp(7)).unwrap();
        });
        Remainder::load_all(&*engine.snapshot()).unwrap()
    }

    #[test]
    fn each_part_of_a_remainder_keeps_its_keys_and_tombstones_and_the_state_of_its_replica() {
        let folder = tempfile::tempdir().unwrap();
        let engine = outdated_replica(folder.path());
        let whole = set_aside(&*engine).remove(0);
        assert_eq!((whole.applied.index, whole.closed), (11, Timestamp(7)));
        let successor = RangeDescriptor { range_id: RangeId(9), ..whole.range.clone() };
        write(&*engine, |_, batch| whole.hand_over(batch, &successor));
        let gc = GcState::load(&*engine.snapshot(), RangeId(9)).unwrap();
        let fenced = FenceSet::load(&*engine.snapshot(), RangeId(9)).unwrap().get(RequestId(8));
        assert_eq!((gc, fenced), (Some(GcState::new(Timestamp(4))), Some(Timestamp(6))));

        write(&*engine, |snapshot, batch| whole.discard_part(snapshot, batch, &span("m", "t")));
        let snapshot = engine.snapshot();
        let part = |span| Remainder {
            range: RangeDescriptor { span, ..whole.range.clone() },
            ..whole.clone()
        };
        let parts = [span("f", "m"), span("t", "")].map(part);
        assert_eq!(Remainder::load_all(&*snapshot).unwrap(), parts);
        let hidden = |start, end| {
            let set = TombstoneSet::load(&*snapshot, &span(start, end)).unwrap();
            KEYS.map(|key| set.hides(key.as_bytes(), Timestamp(5), Timestamp::MAX))
        };
        assert_eq!(hidden("f", "m"), [false, true, false, false]);
        assert_eq!(hidden("m", "t"), [false; 4]);
        assert_eq!(hidden("t", ""), [false, false, false, true]);
        let is_stored = |key: &str| {
            let key = crate::key::versioned_key(key.as_bytes(), Timestamp(5));
            snapshot.get(Family::Write, &key).unwrap().is_some()
        };
        assert_eq!(KEYS.map(is_stored), [true, true, false, true]);
    }

    #[test]
    fn a_damaged_replica_leaves_no_remainder() {
        let folder = tempfile::tempdir().unwrap();
        let engine = outdated_replica(folder.path());
        write(&*engine, |_, batch| DamageMark { replica_id: ReplicaId(3) }.put(batch, RANGE));
        assert!(set_aside(&*engine).is_empty());
    }
}
