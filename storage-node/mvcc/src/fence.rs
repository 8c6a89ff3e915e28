//! Fences: requests for which CommitStatus returned "not committed", so they must never be committed later.
//!
//! A fence belongs to the range that contains the request's key. From feature level 6 on its record names that key, and a
//! split moves it there; a fence without a key is copied to all parts. A fence is needed only as long as an attempt of its
//! request could still be accepted ([`REQUEST_ID_LIFETIME_MS`]). Expired fences are removed through the Raft log, so that
//! all replicas have the same set.
//!
//! Invariant: only a leader checks the limits, before it proposes a fence. Replicas apply every fence, whatever their
//! memory or release.

use crate::codec::Reader;
use crate::tree::{Tree, TreeOrder};
use crate::{BudgetShare, Mutation, MvccError, Result, state};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::limits::REQUEST_ID_LIFETIME_MS;
use rangedb_types::{RangeId, RequestId, Span, Timestamp, is_before_end};
use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

const FORMAT: u8 = 1;
const FORMAT_WITH_KEY: u8 = 2;
/// A record holds only this many bytes of a key. It then belongs to every range with keys that begin with them.
const KEY_BYTES_MAX: usize = 128;
/// The memory of a fence in a [`FenceSet`].
const FENCE_BYTES: usize = 160;

/// The record of a fence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fence {
    /// When it was written.
    pub at: Timestamp,
    /// The beginning of the request's key; empty if the record names none.
    key: Vec<u8>,
}

impl Fence {
    pub fn load(
        snapshot: &dyn Snapshot,
        range_id: RangeId,
        request_id: RequestId,
    ) -> Result<Option<Self>> {
        let record = snapshot.get(Family::Meta, &state::fence_key(range_id, request_id))?;
        record.map(|record| Self::decode(&record)).transpose()
    }

    /// True if every split leaves the fence in the range of this key.
    pub fn follows(&self, key: &[u8]) -> bool {
        self.span().contains(key)
    }

    pub fn decode(record: &[u8]) -> Result<Self> {
        let mut reader = Reader::with_format(Family::Meta, record, FORMAT_WITH_KEY)?;
        let (at, key) = (Timestamp(reader.u64()?), reader.rest().to_vec());
        if key.is_empty() != (record[0] == FORMAT) {
            return Err(reader.damaged("its length does not match its format"));
        }
        Ok(Self { at, key })
    }

    pub fn encode(&self) -> Vec<u8> {
        let format = if self.key.is_empty() { FORMAT } else { FORMAT_WITH_KEY };
        [&[format][..], &self.at.0.to_be_bytes()[..], &self.key[..]].concat()
    }

    pub(crate) fn put(&self, range_id: RangeId, request_id: RequestId) -> Mutation {
        Mutation::put(Family::Meta, state::fence_key(range_id, request_id), self.encode())
    }

    /// A span with the key of the request.
    pub(crate) fn span(&self) -> Span {
        match self.key.len() {
            0 => Span::all(),
            1..KEY_BYTES_MAX => Span::of_key(&self.key),
            _ => Span::of_prefix(&self.key),
        }
    }
}

/// The mutation that fences a request in all keys of the range.
pub fn fence(range_id: RangeId, request_id: RequestId, now: Timestamp) -> Mutation {
    fence_at_key(range_id, request_id, now, &[])
}

/// The mutation that fences a request in the range that has its key. Needs feature level 6.
pub fn fence_at_key(
    range_id: RangeId,
    request_id: RequestId,
    now: Timestamp,
    key: &[u8],
) -> Mutation {
    Fence { at: now, key: key[..key.len().min(KEY_BYTES_MAX)].to_vec() }.put(range_id, request_id)
}

/// The mutation that removes a fence.
pub fn remove_fence(range_id: RangeId, request_id: RequestId) -> Mutation {
    Mutation::remove(Family::Meta, state::fence_key(range_id, request_id))
}

/// The mutations that give the fences of the range `from` to the disjoint `parts` that take over its keys. If `from` is
/// one of the parts, it loses the fences of other keys. They belong in the batch that changes the bounds.
pub fn fences_for_parts(
    snapshot: &dyn Snapshot,
    from: RangeId,
    mut parts: Vec<(RangeId, &Span)>,
) -> Result<Vec<Mutation>> {
    let kept = parts.extract_if(.., |(range_id, _)| *range_id == from).last();
    parts.sort_by(|(_, a), (_, b)| a.start.cmp(&b.start));
    let mut mutations = Vec::new();
    for_each_stored(snapshot, from, |request_id, fence| {
        let span = fence.span();
        let first = parts.partition_point(|(_, part)| !is_before_end(&span.start, &part.end));
        let owners = parts[first..].iter().take_while(|(_, part)| part.overlaps(&span));
        mutations.extend(owners.map(|(range_id, _)| fence.put(*range_id, request_id)));
        if kept.is_some_and(|(_, part)| !part.overlaps(&span)) {
            mutations.push(remove_fence(from, request_id));
        }
    })?;
    Ok(mutations)
}

/// The mutations that give the fences of the range `from` to the range `to`, which takes over all its keys. An id that
/// the two have fenced for different keys gets a fence without a key.
pub fn fences_for_merge(
    snapshot: &dyn Snapshot,
    from: RangeId,
    to: RangeId,
) -> Result<Vec<Mutation>> {
    let mut moved = Vec::new();
    for_each_stored(snapshot, from, |request_id, fence| moved.push((request_id, fence)))?;
    let mut mutations = Vec::with_capacity(moved.len());
    for (request_id, theirs) in moved {
        mutations.push(match Fence::load(snapshot, to, request_id)? {
            Some(ours) if ours.key != theirs.key => fence(to, request_id, ours.at.max(theirs.at)),
            _ => theirs.put(to, request_id),
        });
    }
    Ok(mutations)
}

pub(crate) fn for_each_stored(
    snapshot: &dyn Snapshot,
    range_id: RangeId,
    mut visit: impl FnMut(RequestId, Fence),
) -> Result<()> {
    let bounds = state::fence_bounds(range_id);
    let mut iter = snapshot.iterator(Family::Meta, &bounds.lower, &bounds.upper)?;
    let mut valid = iter.seek_to_first()?;
    while valid {
        let (_, request_id) = decode_key(iter.key()).ok_or(MvccError::Damaged {
            family: Family::Meta,
            detail: "a key among the fences is not a fence",
        })?;
        visit(request_id, Fence::decode(iter.value())?);
        valid = iter.next()?;
    }
    Ok(())
}

/// The range and the request of a fence's key; `None` if `key` (of the meta family) belongs to another record.
pub fn decode_key(key: &[u8]) -> Option<(RangeId, RequestId)> {
    state::split_fence_key(key)
}

/// Fences by request, summarised by their number.
struct FencesByRequest;

impl TreeOrder for FencesByRequest {
    type Item = (RequestId, Timestamp);
    type Summary = usize;

    fn compare(a: &Self::Item, b: &Self::Item) -> Ordering {
        a.0.cmp(&b.0)
    }

    fn summarise(_: &Self::Item, children: [Option<&usize>; 2]) -> usize {
        1 + children.into_iter().flatten().sum::<usize>()
    }
}

struct FencesByAge;

impl TreeOrder for FencesByAge {
    type Item = (RequestId, Timestamp);
    type Summary = ();

    fn compare(a: &Self::Item, b: &Self::Item) -> Ordering {
        (a.1, a.0).cmp(&(b.1, b.0))
    }

    fn summarise(_: &Self::Item, _: [Option<&()>; 2]) {}
}

/// The fences of one range. Clones share their memory.
#[derive(Clone, Debug, Default)]
pub struct FenceSet {
    by_request: Tree<FencesByRequest>,
    by_age: Tree<FencesByAge>,
    /// Counts the newest of all clones. `None` for a set that one request has loaded for itself.
    share: Option<Arc<BudgetShare>>,
}

impl FenceSet {
    pub fn load(snapshot: &dyn Snapshot, range_id: RangeId) -> Result<Self> {
        let mut fences = Vec::new();
        for_each_stored(snapshot, range_id, |request_id, fence| {
            fences.push((request_id, fence.at))
        })?;
        Ok(Self { by_request: Tree::of(fences.clone()), by_age: Tree::of(fences), share: None })
    }

    /// Counts the memory of this set in the node's budget, now and after each call of [`Self::apply`].
    pub fn track(&mut self, share: BudgetShare) {
        share.set(self.len() * FENCE_BYTES);
        self.share = Some(Arc::new(share));
    }

    /// True if the node has memory for another fence of this range.
    pub fn has_room(&self) -> bool {
        self.share.as_ref().is_none_or(|share| (self.len() + 1) * FENCE_BYTES <= share.allowance())
    }

    pub fn is_empty(&self) -> bool {
        self.by_request.is_empty()
    }

    pub fn len(&self) -> usize {
        self.by_request.summary().copied().unwrap_or(0)
    }

    /// The timestamp at which the request was fenced, if it was.
    pub fn get(&self, request_id: RequestId) -> Option<Timestamp> {
        let (found, at) = self.by_request.items_from(|(id, _)| *id < request_id).next()?;
        (*found == request_id).then_some(*at)
    }

    pub fn insert(&mut self, request_id: RequestId, at: Timestamp) {
        self.remove(request_id);
        self.by_request.insert((request_id, at));
        self.by_age.insert((request_id, at));
    }

    pub fn remove(&mut self, request_id: RequestId) {
        if let Some(at) = self.get(request_id) {
            self.by_request.remove(&(request_id, at));
            self.by_age.remove(&(request_id, at));
        }
    }

    /// Updates the set for an applied change of the meta family. Changes of other records and of other ranges are
    /// ignored.
    pub fn apply(&mut self, range_id: RangeId, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        match (decode_key(key), value) {
            (Some((of, request_id)), Some(record)) if of == range_id => {
                self.insert(request_id, Fence::decode(record)?.at);
            }
            (Some((of, request_id)), None) if of == range_id => self.remove(request_id),
            _ => {}
        }
        if let Some(share) = &self.share {
            share.set(self.len() * FENCE_BYTES);
        }
        Ok(())
    }

    /// The fences that have expired at `now` (oracle time), the oldest first.
    pub fn expired(&self, now: Timestamp) -> impl Iterator<Item = RequestId> + '_ {
        let lifetime = Duration::from_millis(REQUEST_ID_LIFETIME_MS);
        let oldest_first = self.by_age.items_from(|_| false);
        oldest_first.take_while(move |(_, at)| now.since(*at) > lifetime).map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeBudget;
    use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, WriteBatch};

    #[test]
    fn the_set_follows_applied_changes() {
        let (range, other) = (RangeId(1), RangeId(2));
        let mut set = FenceSet::default();
        let mut apply = |mutation: &Mutation| {
            set.apply(range, &mutation.key, mutation.value.as_deref()).expect("own record");
            set.clone()
        };
        let early = Timestamp::new(1_000, 0);
        assert_eq!(apply(&fence(range, RequestId(7), early)).get(RequestId(7)), Some(early));
        assert_eq!(apply(&fence(other, RequestId(8), early)).len(), 1);
        let set_now = apply(&fence(range, RequestId(9), Timestamp::new(600_000, 0)));
        let expired: Vec<_> = set_now.expired(Timestamp::new(601_001, 0)).collect();
        assert_eq!(expired, [RequestId(7)]);
        assert!(apply(&remove_fence(range, RequestId(7))).get(RequestId(7)).is_none());
    }

    #[test]
    fn a_set_has_room_within_its_share_and_applies_fences_beyond_it() {
        let (budget, mut set) = (NodeBudget::new(800 * FENCE_BYTES), FenceSet::default());
        set.track(budget.share());
        for id in 0..400 {
            assert_eq!(set.has_room(), id < 300);
            let added = fence(RangeId(1), RequestId(id), Timestamp(1));
            set.apply(RangeId(1), &added.key, added.value.as_deref()).unwrap();
        }
        assert_eq!((set.len(), budget.used_bytes()), (400, 400 * FENCE_BYTES));
        drop(set);
        assert_eq!(budget.used_bytes(), 0);
    }

    fn write(engine: &dyn Engine, mutations: Vec<Mutation>) {
        let mut batch = WriteBatch::new();
        mutations.iter().for_each(|mutation| mutation.add_to(&mut batch));
        engine.write(&batch, Durability::Buffered).unwrap();
    }

    #[test]
    fn a_split_moves_a_fence_to_every_part_that_may_have_its_key() {
        let (folder, settings) = (tempfile::tempdir().unwrap(), EngineSettings::default());
        let engine = rangedb_engine::open(EngineKind::Memory, folder.path(), &settings).unwrap();
        let long = |last: &str| "x".repeat(KEY_BYTES_MAX) + last;
        let keys = [String::new(), "a".into(), "m".into(), "mm".into(), long("b"), "z".into()];
        let fenced = |(id, key): (u128, &String)| {
            fence_at_key(RangeId(0), RequestId(id), Timestamp(5), key.as_bytes())
        };
        write(&*engine, (0..).zip(&keys).map(fenced).collect());
        let ids = |range_id| {
            let set = FenceSet::load(&*engine.snapshot(), RangeId(range_id)).unwrap();
            Vec::from_iter((0..6_u128).filter(|id| set.get(RequestId(*id)).is_some()))
        };

        let bounds = [String::new(), "m".into(), "mm".into(), long("a"), String::new()];
        let span =
            |pair: &[String]| Span { start: pair[0].clone().into(), end: pair[1].clone().into() };
        let spans: Vec<Span> = bounds.windows(2).map(span).collect();
        let parts = (0..).map(RangeId).zip(&spans).collect();
        write(&*engine, fences_for_parts(&*engine.snapshot(), RangeId(0), parts).unwrap());
        assert_eq!([0, 1, 2, 3].map(ids), [vec![0, 1], vec![0, 2], vec![0, 3, 4], vec![0, 4, 5]]);

        write(&*engine, vec![fence_at_key(RangeId(1), RequestId(1), Timestamp(4), b"m")]);
        write(&*engine, fences_for_merge(&*engine.snapshot(), RangeId(1), RangeId(0)).unwrap());
        assert_eq!(ids(0), [0, 1, 2]);
        let merged = |id| Fence::load(&*engine.snapshot(), RangeId(0), RequestId(id)).unwrap();
        assert_eq!(merged(1), Some(Fence { at: Timestamp(5), key: Vec::new() }), "for a and m");
        assert_eq!(merged(2), Some(Fence { at: Timestamp(5), key: b"m".to_vec() }));
    }
}
