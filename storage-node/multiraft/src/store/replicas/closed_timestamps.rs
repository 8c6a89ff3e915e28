//! Up to which timestamp a replica may serve reads without asking its leader: see
//! `docs/internals/closed-timestamps.md`.

use parking_lot::Mutex;
use rangedb_types::{Timestamp, planted};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum number of closed timestamps that are kept until their index is applied. One arrives each second.
const KNOWN_MAX: usize = 8;

/// Every write at or below `timestamp` is in the log at or below `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClosedTimestamp {
    pub timestamp: Timestamp,
    pub index: u64,
}

/// A timestamp that is closed in all ranges of one node's list. It only grows.
#[derive(Debug, Default)]
pub struct ClosedFloor(AtomicU64);

impl ClosedFloor {
    pub fn get(&self) -> Timestamp {
        Timestamp(self.0.load(Ordering::SeqCst))
    }

    pub(crate) fn raise(&self, timestamp: Timestamp) {
        self.0.fetch_max(timestamp.0, Ordering::SeqCst);
    }
}

/// A node closes one timestamp, `floor`, for a whole list of ranges that it leads. This is the entry of a range that it
/// leads in `term`. While the range is listed, a replica that has applied `index` may read at the current `floor`.
pub(crate) struct Listing {
    pub floor: Arc<ClosedFloor>,
    pub term: u64,
    pub index: u64,
}

/// The closed timestamps that one replica knows.
#[derive(Default)]
pub struct ClosedTimestampTracker {
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// The closed timestamps of this range alone, in ascending order.
    points: VecDeque<ClosedTimestamp>,
    listing: Option<Listing>,
}

impl Known {
    fn add(&mut self, closed: ClosedTimestamp, applied: u64) {
        let points = &mut self.points;
        if points.back().map_or(Timestamp::ZERO, |last| last.timestamp) >= closed.timestamp {
            return;
        }
        if points.back().is_some_and(|last| last.index >= closed.index) {
            points.pop_back();
        }
        points.push_back(closed);
        while points.len() > 1 && points[1].index <= applied {
            points.pop_front();
        }
        // Too many closed timestamps wait for their index to be applied. The second one is dropped, because reads may
        // be using the first, and the last is the newest.
        if points.len() > KNOWN_MAX {
            points.remove(1);
        }
    }

    /// Takes the range out of its leader's closed-timestamp list if `is_over` returns true. The timestamp that the list
    /// has closed so far stays closed for the range.
    fn unlist(&mut self, applied: u64, is_over: impl FnOnce(&mut Listing) -> bool) {
        if let Some(Listing { floor, index, .. }) = self.listing.take_if(is_over) {
            self.add(ClosedTimestamp { timestamp: floor.get(), index }, applied);
        }
    }
}

impl ClosedTimestampTracker {
    /// Adds a closed timestamp. `applied` is the replica's applied index: entries that it makes obsolete are dropped.
    pub fn add(&self, closed: ClosedTimestamp, applied: u64) {
        self.known.lock().add(closed, applied);
    }

    /// The largest timestamp that is closed for a state with this applied index; zero if there is none.
    pub fn at(&self, applied: u64) -> Timestamp {
        let known = self.known.lock();
        let point = known.points.iter().rev().find(|closed| closed.index <= applied);
        // The floor must be read under the lock: once the range has left the list, the floor rises to timestamps that
        // are not closed in this range.
        let is_applied =
            |it: &&Listing| it.index <= applied || planted!("closed-list-ignores-index");
        let floor = known.listing.as_ref().filter(is_applied).map(|it| it.floor.get());
        floor.max(point.map(|closed| closed.timestamp)).unwrap_or(Timestamp::ZERO)
    }

    /// The closed timestamp that the range shares with the other ranges in its leader's list, and the index that a
    /// replica must have applied to read there. `None` if the range is in no list.
    pub fn floor(&self) -> Option<(Arc<ClosedFloor>, u64)> {
        self.known.lock().listing.as_ref().map(|it| (Arc::clone(&it.floor), it.index))
    }

    /// Replaces the range's listing, unless the existing one comes from the leader of a later term.
    pub(crate) fn list(&self, listing: Listing, applied: u64) {
        let mut known = self.known.lock();
        known.unlist(applied, |old| old.term <= listing.term);
        known.listing.get_or_insert(listing);
    }

    pub(crate) fn unlist(&self, applied: u64, is_over: impl FnOnce(&mut Listing) -> bool) {
        self.known.lock().unlist(applied, is_over);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracker(list: &[(u64, u64)], applied: u64) -> ClosedTimestampTracker {
        let tracker = ClosedTimestampTracker::default();
        for (timestamp, index) in list {
            tracker
                .add(ClosedTimestamp { timestamp: Timestamp(*timestamp), index: *index }, applied);
        }
        tracker
    }

    #[test]
    fn a_timestamp_is_closed_once_its_index_is_applied() {
        let tracker = tracker(&[(10, 5), (20, 5), (30, 9)], 4);
        assert_eq!(tracker.at(4), Timestamp::ZERO);
        assert_eq!(tracker.at(5), Timestamp(20));
        assert_eq!(tracker.at(8), Timestamp(20));
        assert_eq!(tracker.at(9), Timestamp(30));
    }

    #[test]
    fn a_floor_counts_while_the_range_is_listed_and_its_index_is_applied() {
        let (tracker, floor) = (ClosedTimestampTracker::default(), Arc::<ClosedFloor>::default());
        tracker.list(Listing { floor: Arc::clone(&floor), term: 3, index: 5 }, 4);
        floor.raise(Timestamp(10));
        assert_eq!((tracker.at(4), tracker.at(5)), (Timestamp::ZERO, Timestamp(10)));
        tracker.list(Listing { floor: Arc::default(), term: 2, index: 4 }, 5);
        floor.raise(Timestamp(20));
        assert_eq!(tracker.at(5), Timestamp(20), "the listing of an earlier leader is ignored");
        tracker.list(Listing { floor: Arc::clone(&floor), term: 3, index: 7 }, 5);
        floor.raise(Timestamp(30));
        assert_eq!((tracker.at(6), tracker.at(7)), (Timestamp(20), Timestamp(30)));
        tracker.unlist(7, |_| true);
        floor.raise(Timestamp(40));
        assert_eq!(tracker.at(7), Timestamp(30));
    }

    #[test]
    fn an_older_timestamp_changes_nothing() {
        let tracker = tracker(&[(10, 5), (9, 1), (10, 7)], 5);
        assert_eq!(tracker.at(5), Timestamp(10));
        assert_eq!(tracker.at(4), Timestamp::ZERO);
    }

    #[test]
    fn a_replica_that_lags_keeps_the_first_and_the_last() {
        let list: Vec<_> = (1..=40).map(|number| (number * 10, number)).collect();
        let tracker = tracker(&list, 1);
        assert_eq!(tracker.known.lock().points.len(), KNOWN_MAX);
        assert_eq!((tracker.at(1), tracker.at(40)), (Timestamp(10), Timestamp(400)));
        let tracker = self::tracker(&list, 39);
        assert_eq!(tracker.known.lock().points.len(), 2, "obsolete timestamps are dropped");
    }
}
