//! Fences: requests for which CommitStatus returned "not committed", so they must never be committed later.
//!
//! A fence belongs to the range that contains the request's key; a split copies the fences of the range to both
//! halves. A fence is needed only as long as an attempt of its request could still be accepted
//! ([`REQUEST_ID_LIFETIME_MS`]). Expired fences are removed through the Raft log, so that all replicas have the same
//! set.

use crate::codec::Reader;
use crate::tree::{Tree, TreeOrder};
use crate::{Mutation, MvccError, Result, state};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::limits::REQUEST_ID_LIFETIME_MS;
use rangedb_types::{RangeId, RequestId, Timestamp};
use std::cmp::Ordering;
use std::time::Duration;

const FORMAT: u8 = 1;

/// The mutation that fences a request.
pub fn fence(range_id: RangeId, request_id: RequestId, now: Timestamp) -> Mutation {
    let mut record = Vec::with_capacity(9);
    record.push(FORMAT);
    record.extend_from_slice(&now.0.to_be_bytes());
    Mutation::put(Family::Meta, state::fence_key(range_id, request_id), record)
}

/// The mutation that removes a fence.
pub fn remove_fence(range_id: RangeId, request_id: RequestId) -> Mutation {
    Mutation::remove(Family::Meta, state::fence_key(range_id, request_id))
}

/// The mutations that copy every fence of the range `from` to the range `to`. They belong in the batch that applies
/// the split.
pub fn fences_for_split(
    snapshot: &dyn Snapshot,
    from: RangeId,
    to: RangeId,
) -> Result<Vec<Mutation>> {
    let fences = FenceSet::load(snapshot, from)?.by_request;
    Ok(fences.items_from(|_| false).map(|&(id, at)| fence(to, id, at)).collect())
}

/// The range and the request of a fence's key; `None` if `key` (of the meta family) belongs to another record.
pub fn decode_key(key: &[u8]) -> Option<(RangeId, RequestId)> {
    state::split_fence_key(key)
}

/// Decodes the record of a fence: the timestamp at which it was written.
pub fn decode(record: &[u8]) -> Result<Timestamp, MvccError> {
    let mut reader = Reader::with_format(Family::Meta, record, FORMAT)?;
    let at = Timestamp(reader.u64()?);
    reader.end()?;
    Ok(at)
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
}

impl FenceSet {
    pub fn load(snapshot: &dyn Snapshot, range_id: RangeId) -> Result<Self> {
        let bounds = state::fence_bounds(range_id);
        let mut iter = snapshot.iterator(Family::Meta, &bounds.lower, &bounds.upper)?;
        let mut fences = Vec::new();
        let mut valid = iter.seek_to_first()?;
        while valid {
            let (_, request_id) = decode_key(iter.key()).ok_or(MvccError::Damaged {
                family: Family::Meta,
                detail: "a key among the fences is not a fence",
            })?;
            fences.push((request_id, decode(iter.value())?));
            valid = iter.next()?;
        }
        Ok(Self { by_request: Tree::of(fences.clone()), by_age: Tree::of(fences) })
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
                self.insert(request_id, decode(record)?);
            }
            (Some((of, request_id)), None) if of == range_id => self.remove(request_id),
            _ => {}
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
}
