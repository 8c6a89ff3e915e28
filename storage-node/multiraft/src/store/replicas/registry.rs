//! The initialised replicas of this node, by range id and by key. There may be very many, and every message for a range
//! without a replica here looks up whether its keys are free.

use super::handle::ReplicaHandle;
use crate::store::{IdMap, metrics};
use rangedb_types::{RangeId, Span, is_before_end};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// Maximum number of ranges that start before a key and may still contain it: the one that does, and ranges that were
/// just merged into it. A replica that catches up may apply many merges before the first merged replica is removed from
/// the registry.
const BEFORE_MAX: usize = 256;

/// The handles of this node's initialised replicas.
///
/// They are indexed by first key, which a range keeps for its whole life; the end key is read from the handle. Ranges
/// do not overlap, except that a replica that is being removed may still be registered beside the one that replaced it.
#[derive(Default)]
pub struct Registry {
    by_id: IdMap<RangeId, Arc<ReplicaHandle>>,
    /// The handles of `by_id`, for iteration in order. Requests use the hash map, because a lookup in a tree costs a
    /// cache miss for each level.
    in_order: BTreeMap<RangeId, Arc<ReplicaHandle>>,
    by_start: BTreeSet<(Vec<u8>, RangeId)>,
}

impl Registry {
    pub fn insert(&mut self, handle: Arc<ReplicaHandle>) {
        let (range_id, start) = (handle.range_id(), handle.descriptor().span.start.clone());
        self.remove(range_id);
        self.by_start.insert((start, range_id));
        self.in_order.insert(range_id, Arc::clone(&handle));
        self.by_id.insert(range_id, handle);
    }

    pub fn remove(&mut self, range_id: RangeId) {
        if let Some(handle) = self.by_id.remove(&range_id) {
            self.in_order.remove(&range_id);
            self.by_start.remove(&(handle.descriptor().span.start.clone(), range_id));
        }
    }

    pub fn get(&self, range_id: RangeId) -> Option<&Arc<ReplicaHandle>> {
        self.by_id.get(&range_id)
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// All replicas, by range id.
    pub fn handles(&self) -> impl Iterator<Item = &Arc<ReplicaHandle>> {
        metrics::VISITS.inc_by(self.by_id.len() as u64);
        self.in_order.values()
    }

    pub fn range_ids_from(&self, first: RangeId) -> impl Iterator<Item = RangeId> {
        self.in_order.range(first..).map(|(range_id, _)| *range_id)
    }

    /// The replicas whose ranges overlap a span, in key order.
    pub fn overlapping(&self, span: &Span) -> impl Iterator<Item = &Arc<ReplicaHandle>> {
        let first = (span.start.clone(), RangeId(0));
        let before = self.by_start.range((Bound::Unbounded, Bound::Excluded(&first)));
        let from = before.rev().take(BEFORE_MAX).last().cloned().unwrap_or(first);
        self.by_start
            .range((Bound::Included(from), Bound::Unbounded))
            .take_while(move |(start, _)| is_before_end(start, &span.end))
            .filter_map(|(_, range_id)| self.by_id.get(range_id))
            .filter(|handle| handle.descriptor().span.overlaps(span))
    }
}

#[cfg(test)]
mod tests {
    use super::super::changed_ranges::ChangeMarker;
    use super::*;
    use crate::store::raft_task::RaftTaskSender;
    use rangedb_replica::support::SupportTable;
    use rangedb_types::{Epoch, ManualClock, RangeDescriptor, ReplicaId};

    fn handle(range_id: u64, start: &str, end: &str) -> Arc<ReplicaHandle> {
        let descriptor = RangeDescriptor {
            range_id: RangeId(range_id),
            span: Span { start: start.into(), end: end.into() },
            epoch: Epoch::default(),
            replicas: Vec::new(),
        };
        let (sender, _inbox) = crate::store::task_queue::task_queue();
        let change_marker = ChangeMarker::new(Arc::default(), RangeId(range_id));
        let clock = Arc::new(ManualClock::new(0));
        let raft_thread = RaftTaskSender::new(sender, 1 << 20);
        let id = ReplicaId(range_id);
        let descriptor = Arc::new(descriptor);
        let support = SupportTable::new(1, Default::default(), Default::default());
        let rounds = crate::store::replicas::read_rounds::ReadRounds::new(Arc::new(support));
        Arc::new(ReplicaHandle::new(
            id,
            descriptor,
            raft_thread,
            clock,
            rounds,
            change_marker,
            None,
        ))
    }

    #[test]
    fn ranges_are_found_by_their_keys() {
        let mut registry = Registry::default();
        for (range_id, start, end) in [(7, "", "f"), (3, "f", "m"), (9, "t", "")] {
            registry.insert(handle(range_id, start, end));
        }
        let found = |registry: &Registry, start: &str, end: &str| {
            let span = Span { start: start.into(), end: end.into() };
            registry.overlapping(&span).map(|handle| handle.range_id().0).collect::<Vec<_>>()
        };
        assert_eq!(found(&registry, "", ""), [7, 3, 9]);
        assert_eq!(found(&registry, "a", "b"), [7]);
        assert_eq!(found(&registry, "e", "g"), [7, 3]);
        assert_eq!(found(&registry, "f", "g"), [3]);
        assert!(found(&registry, "m", "t").is_empty(), "a gap");
        assert_eq!(found(&registry, "z", ""), [9]);
        registry.insert(handle(4, "f", "h"));
        assert_eq!(found(&registry, "g", "i"), [3, 4], "range 3 is being removed");
        registry.remove(RangeId(3));
        assert_eq!((found(&registry, "g", "i"), registry.len()), (vec![4], 3));
    }

    #[test]
    fn a_range_is_found_behind_many_that_were_merged_into_it() {
        let mut registry = Registry::default();
        registry.insert(handle(1, "a", "b"));
        for number in 0..100_u64 {
            let (start, end) = (format!("a{number:03}"), format!("a{:03}", number + 1));
            registry.insert(handle(number + 2, &start, &end));
        }
        let span = Span { start: "ax".into(), end: "ay".into() };
        let found: Vec<_> = registry.overlapping(&span).map(|it| it.range_id()).collect();
        assert_eq!(found, [RangeId(1)]);
    }
}
