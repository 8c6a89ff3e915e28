//! Finds committed range tombstones by key, by timestamp and by request. Memory is linear in their number.
//!
//! The search by key is a centred interval tree (Edelsbrunner, 1980), flattened into one [`Tree`]. Every span gets a
//! *centre*: the point of it that has the fewest bits. The tree is ordered by centre, then by timestamp.
//!
//! | span | centre |
//! |---|---|
//! | `q/` to `q/17`, `q/` to `q/18`, … | `q/` |
//! | `q/12` to `q/17`, `q/13` to `q/16` | `q/14` |
//! | `q/17` to no end | none, which is ordered like one more point |
//!
//! Spans with one centre all reach it, so a key lies in one of them exactly if it lies between their smallest start and
//! their greatest end. A search therefore descends only into subtrees that have a result, on one path for each centre
//! that begins with the same bits as the key. Results do not depend on the centres; only the work does.

use crate::tree::{Tree, TreeOrder};
use rangedb_types::{RequestId, Span, Timestamp};
use std::cmp::Ordering;
use std::sync::Arc;

/// A committed range tombstone. Start and timestamp identify it.
#[derive(Debug)]
pub(crate) struct CommittedTombstone {
    pub(crate) span: Span,
    pub(crate) timestamp: Timestamp,
    request_id: RequestId,
    centre: Option<Box<[u8]>>,
}

impl CommittedTombstone {
    pub(super) fn new(span: Span, timestamp: Timestamp, request_id: RequestId) -> Arc<Self> {
        Arc::new(Self { centre: centre(&span), span, timestamp, request_id })
    }

    fn identity(&self) -> (Timestamp, &[u8]) {
        (self.timestamp, &self.span.start)
    }

    fn extent(&self) -> Extent<'_> {
        let (oldest, newest) = (self.timestamp, self.timestamp);
        Extent { start: &self.span.start, end: ordered_end(&self.span), oldest, newest }
    }
}

/// A short key from the start of a span to its end, both included.
fn centre(span: &Span) -> Option<Box<[u8]>> {
    let common = span.start.iter().zip(&span.end).take_while(|(a, b)| a == b).count();
    let high = *span.end.get(common)?;
    let mut centre = span.end[..common].to_vec();
    if let Some(low) = span.start.get(common) {
        let first_differing_bit = (low ^ high).ilog2();
        centre.push(high >> first_differing_bit << first_differing_bit);
    }
    Some(centre.into())
}

/// The end of a span in a form that is ordered like the keys, with no end as the greatest.
pub(super) fn ordered_end(span: &Span) -> (bool, &[u8]) {
    (span.end.is_empty(), &span.end)
}

/// The bounds of the spans and timestamps of one or more tombstones.
#[derive(Clone, Copy)]
pub(super) struct Extent<'a> {
    pub(super) start: &'a [u8],
    /// See [`ordered_end`].
    pub(super) end: (bool, &'a [u8]),
    pub(super) oldest: Timestamp,
    pub(super) newest: Timestamp,
}

impl Extent<'_> {
    /// False if none of the tombstones deletes `key` for a read at `read_ts`.
    pub(super) fn may_cover(self, key: &[u8], read_ts: Timestamp) -> bool {
        self.oldest <= read_ts && self.start <= key && (false, key) < self.end
    }
}

/// The owned form of the [`Extent`] of a subtree.
struct SubtreeExtent {
    smallest_start: Arc<CommittedTombstone>,
    greatest_end: Arc<CommittedTombstone>,
    oldest: Timestamp,
    newest: Timestamp,
}

impl SubtreeExtent {
    fn extent(&self) -> Extent<'_> {
        let (start, end) = (&self.smallest_start.span.start, ordered_end(&self.greatest_end.span));
        Extent { start, end, oldest: self.oldest, newest: self.newest }
    }
}

struct ByCentre;

impl TreeOrder for ByCentre {
    type Item = Arc<CommittedTombstone>;
    type Summary = SubtreeExtent;

    fn compare(a: &Self::Item, b: &Self::Item) -> Ordering {
        (a.centre.is_none(), &a.centre, a.identity()).cmp(&(
            b.centre.is_none(),
            &b.centre,
            b.identity(),
        ))
    }

    fn summarise(item: &Self::Item, children: [Option<&SubtreeExtent>; 2]) -> SubtreeExtent {
        let (mut first, mut last) = (item, item);
        let (mut oldest, mut newest) = (item.timestamp, item.timestamp);
        for child in children.into_iter().flatten() {
            if child.smallest_start.span.start < first.span.start {
                first = &child.smallest_start;
            }
            if ordered_end(&child.greatest_end.span) > ordered_end(&last.span) {
                last = &child.greatest_end;
            }
            (oldest, newest) = (oldest.min(child.oldest), newest.max(child.newest));
        }
        let (smallest_start, greatest_end) = (Arc::clone(first), Arc::clone(last));
        SubtreeExtent { smallest_start, greatest_end, oldest, newest }
    }
}

struct ByTimestamp;

impl TreeOrder for ByTimestamp {
    type Item = Arc<CommittedTombstone>;
    type Summary = ();

    fn compare(a: &Self::Item, b: &Self::Item) -> Ordering {
        a.identity().cmp(&b.identity())
    }

    fn summarise(_: &Self::Item, _: [Option<&()>; 2]) {}
}

struct ByRequest;

impl TreeOrder for ByRequest {
    type Item = Arc<CommittedTombstone>;
    type Summary = ();

    fn compare(a: &Self::Item, b: &Self::Item) -> Ordering {
        (a.request_id, a.identity()).cmp(&(b.request_id, b.identity()))
    }

    fn summarise(_: &Self::Item, _: [Option<&()>; 2]) {}
}

/// The same tombstones in three orders.
#[derive(Clone, Debug, Default)]
pub(super) struct TombstoneIndex {
    by_centre: Tree<ByCentre>,
    by_timestamp: Tree<ByTimestamp>,
    by_request: Tree<ByRequest>,
}

impl TombstoneIndex {
    pub(super) const fn new() -> Self {
        Self { by_centre: Tree::new(), by_timestamp: Tree::new(), by_request: Tree::new() }
    }

    pub(super) fn of(tombstones: Vec<Arc<CommittedTombstone>>) -> Self {
        Self {
            by_centre: Tree::of(tombstones.clone()),
            by_timestamp: Tree::of(tombstones.clone()),
            by_request: Tree::of(tombstones),
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.by_centre.is_empty()
    }

    pub(super) fn newest_timestamp(&self) -> Option<Timestamp> {
        self.by_centre.summary().map(|all| all.newest)
    }

    /// The index must have no tombstone with the same start and timestamp.
    pub(super) fn insert(&mut self, tombstone: Arc<CommittedTombstone>) {
        self.by_centre.insert(Arc::clone(&tombstone));
        self.by_timestamp.insert(Arc::clone(&tombstone));
        self.by_request.insert(tombstone);
    }

    /// Does nothing if there is no such tombstone.
    pub(super) fn remove(&mut self, start: &[u8], timestamp: Timestamp) {
        if self.newest_timestamp() < Some(timestamp) {
            return;
        }
        let identity = (timestamp, start);
        let next = self.by_timestamp.items_from(|it| it.identity() < identity).next();
        let Some(tombstone) = next.filter(|it| it.identity() == identity).cloned() else {
            return;
        };
        self.by_centre.remove(&tombstone);
        self.by_timestamp.remove(&tombstone);
        self.by_request.remove(&tombstone);
    }

    /// A tombstone with the greatest rank. The rank of an extent must be at least that of every tombstone in it.
    pub(super) fn greatest<'a, R: Ord>(
        &'a self,
        rank: impl Fn(Extent<'a>) -> Option<R>,
    ) -> Option<&'a CommittedTombstone> {
        let found = self.by_centre.greatest(|it| rank(it.extent()), |it| rank(it.extent()));
        found.map(Arc::as_ref)
    }

    /// The tombstones at or above a timestamp, by timestamp and start.
    pub(super) fn since(&self, timestamp: Timestamp) -> impl Iterator<Item = &CommittedTombstone> {
        self.by_timestamp.items_from(|it| it.timestamp < timestamp).map(Arc::as_ref)
    }

    /// The tombstones of a request above a timestamp.
    pub(super) fn of_request(
        &self,
        request_id: RequestId,
        above: Timestamp,
    ) -> impl Iterator<Item = &CommittedTombstone> {
        let following =
            self.by_request.items_from(|it| (it.request_id, it.timestamp) <= (request_id, above));
        following.take_while(move |it| it.request_id == request_id).map(Arc::as_ref)
    }
}
