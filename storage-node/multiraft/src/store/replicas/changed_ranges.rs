//! Tracks which replicas have changed, so that background work need not visit the idle ones.
//!
//! A change sets the replica's flag with one atomic operation. If the flag was clear, the range is also added to a
//! shared list. The next reader that asks for changes clears the flags, and copies that list into the unread set of
//! every reader.

use crate::store::{IdSet, Store, metrics};
use parking_lot::Mutex;
use rangedb_types::RangeId;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

type UnreadRanges = Mutex<IdSet<RangeId>>;

/// The changes of all replicas of a node.
#[derive(Default)]
pub struct ChangedRanges {
    /// The changed ranges that are not distributed to the readers yet, each with the flag that keeps its replica from
    /// being listed twice. A removed replica has no flag.
    listed: Mutex<Vec<(RangeId, Option<Arc<AtomicBool>>)>>,
    readers: Mutex<Vec<Weak<UnreadRanges>>>,
}

impl ChangedRanges {
    /// Lists a range whose replica was removed.
    pub fn add_removed(&self, range_id: RangeId) {
        self.listed.lock().push((range_id, None));
    }

    fn add_reader(self: &Arc<Self>) -> ReplicaChanges {
        let unread = Arc::<UnreadRanges>::default();
        let mut readers = self.readers.lock();
        readers.retain(|reader| reader.strong_count() > 0);
        readers.push(Arc::downgrade(&unread));
        ReplicaChanges { all: Arc::clone(self), unread }
    }

    fn distribute(&self) {
        // This lock is held to the end. Otherwise a second reader could find the list empty, and miss the changes that
        // the first one has taken but not yet distributed.
        let readers = self.readers.lock();
        let listed = std::mem::take(&mut *self.listed.lock());
        for is_marked in listed.iter().filter_map(|(_, is_marked)| is_marked.as_ref()) {
            is_marked.swap(false, Ordering::SeqCst);
        }
        for unread in readers.iter().filter_map(Weak::upgrade) {
            unread.lock().extend(listed.iter().map(|(range_id, _)| *range_id));
        }
    }
}

/// The changes that one reader has not taken yet.
pub struct ReplicaChanges {
    all: Arc<ChangedRanges>,
    unread: Arc<UnreadRanges>,
}

impl ReplicaChanges {
    /// The ranges whose replicas may have changed, or were added or removed, since the last call, in any order.
    pub fn take(&self) -> Vec<RangeId> {
        self.all.distribute();
        let unread = std::mem::take(&mut *self.unread.lock());
        metrics::VISITS.inc_by(unread.len() as u64);
        unread.into_iter().collect()
    }
}

impl Store {
    /// A new reader of changes of status, size or applied index. At first all replicas count as changed.
    pub fn replica_changes(&self) -> ReplicaChanges {
        let changes = self.shared.changed_ranges.add_reader();
        let range_ids = self.range_ids();
        changes.unread.lock().extend(range_ids);
        changes
    }

    /// At most `count_max` ranges with a replica on this node, in the order of their ids from `first` on.
    pub fn range_ids_from(&self, first: RangeId, count_max: usize) -> Vec<RangeId> {
        self.shared.registry.read().range_ids_from(first).take(count_max).collect()
    }
}

/// Adds one replica's range to [`ChangedRanges`] when the replica changes.
pub(crate) struct ChangeMarker {
    changed_ranges: Arc<ChangedRanges>,
    range_id: RangeId,
    is_marked: Arc<AtomicBool>,
}

impl ChangeMarker {
    pub(crate) fn new(changed_ranges: Arc<ChangedRanges>, range_id: RangeId) -> Self {
        Self { changed_ranges, range_id, is_marked: Arc::default() }
    }

    /// Call after a change became visible. The swap is a full memory barrier: a reader that takes the range and then
    /// reads the status sees every change that does not list the range again.
    pub(crate) fn mark(&self) {
        if !self.is_marked.swap(true, Ordering::SeqCst) {
            let entry = (self.range_id, Some(Arc::clone(&self.is_marked)));
            self.changed_ranges.listed.lock().push(entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reader_gets_a_changed_range_once() {
        let changed_ranges = Arc::new(ChangedRanges::default());
        let (fast, slow) = (changed_ranges.add_reader(), changed_ranges.add_reader());
        let change_marker = ChangeMarker::new(Arc::clone(&changed_ranges), RangeId(7));
        for _ in 0..3 {
            change_marker.mark();
            change_marker.mark();
            assert_eq!((fast.take(), fast.take()), (vec![RangeId(7)], vec![]));
        }
        assert_eq!((slow.take(), slow.take()), (vec![RangeId(7)], vec![]));
        changed_ranges.add_removed(RangeId(8));
        assert_eq!((slow.take(), fast.take()), (vec![RangeId(8)], vec![RangeId(8)]));
    }
}
