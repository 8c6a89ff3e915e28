//! The routes of all ranges, ordered by key. Beyond a limit, those that are used least are dropped.
//!
//! Invariants: no two cached ranges overlap; a descriptor never replaces a newer one. (Bounds change only with
//! `epoch.version`. Splits and merges raise it above that of every range involved, so of two different ranges that
//! overlap, the one with the larger version is newer.)

use super::KeyPosition;
use super::route::Route;
use foldhash::HashMap;
use rangedb_types::{NodeId, RangeDescriptor, RangeId, Span, end_bound, reaches};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// Routes that one eviction examines before it removes one that is in use.
const EVICTION_STEPS_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct RouteCache {
    routes: BTreeMap<Vec<u8>, Arc<Route>>,
    /// An index of `routes` by range id, without the provisional routes from [`remainder_of_split`].
    by_id: HashMap<RangeId, Arc<Route>>,
    routes_max: usize,
    /// Start key after which the next eviction begins.
    clock_hand: Vec<u8>,
}

impl RouteCache {
    pub fn new(routes_max: usize) -> Self {
        Self { routes_max: routes_max.max(1), ..Self::default() }
    }

    pub fn len(&self) -> usize {
        self.routes.len()
    }

    pub fn is_full(&self) -> bool {
        self.routes.len() >= self.routes_max
    }

    /// The route for a position.
    pub fn find(&self, position: &KeyPosition) -> Option<&Arc<Route>> {
        let route = match position {
            KeyPosition::At(key) => self.at(key)?,
            KeyPosition::Below(end) => self.below(end)?,
        };
        route.mark_used();
        Some(route)
    }

    /// The route of the range that contains a key.
    pub fn at(&self, key: &[u8]) -> Option<&Arc<Route>> {
        let route = self.backwards(Bound::Included(key)).next()?;
        route.descriptor.span.contains(key).then_some(route)
    }

    /// The routes whose start keys are within the bound `upper`, in descending key order.
    fn backwards(&self, upper: Bound<&[u8]>) -> impl Iterator<Item = &Arc<Route>> + use<'_> {
        self.routes.range::<[u8], _>((Bound::Unbounded, upper)).rev().map(|(_, route)| route)
    }

    fn below(&self, end: &[u8]) -> Option<&Arc<Route>> {
        self.backwards(end_bound(end))
            .next()
            .filter(|route| reaches(&route.descriptor.span.end, end))
    }

    /// The route of a range.
    pub fn by_id(&self, range: RangeId) -> Option<&Arc<Route>> {
        self.by_id.get(&range)
    }

    /// For a position without a cached route, the key at which the uncached span around it begins: the end of the
    /// preceding cached range, or the empty key if there is none.
    pub fn gap_start(&self, position: &KeyPosition) -> Vec<u8> {
        let upper = match position {
            KeyPosition::At(key) => Bound::Included(key.as_ref()),
            KeyPosition::Below(end) => end_bound(end),
        };
        self.backwards(upper).next().map(|it| it.descriptor.span.end.clone()).unwrap_or_default()
    }

    /// Inserts a descriptor with its leader, if known. Returns false if a newer one is cached.
    pub fn insert(&mut self, descriptor: RangeDescriptor, leader: Option<NodeId>) -> bool {
        let overlapping: Vec<_> = self.overlapping(&descriptor.span).cloned().collect();
        let mut inherited = None;
        for route in &overlapping {
            let known = &route.descriptor;
            let same_range = known.range_id == descriptor.range_id;
            let stale = if same_range {
                !descriptor.epoch.at_least(known.epoch)
            } else {
                known.epoch.version > descriptor.epoch.version
            };
            if stale {
                return false;
            }
            if same_range && known.epoch == descriptor.epoch && known.span == descriptor.span {
                if let Some(node) = leader {
                    route.set_leader(node);
                }
                return true;
            }
            if same_range {
                inherited = route.leader().filter(|node| descriptor.replica_on(*node).is_some());
            }
        }
        let rest = overlapping.iter().find_map(|route| remainder_of_split(route, &descriptor));
        for route in overlapping {
            self.remove(&route);
        }
        if self.routes.len() + usize::from(rest.is_some()) >= self.routes_max {
            self.evict();
        }
        if let Some(rest) = rest {
            self.routes.insert(rest.descriptor.span.start.clone(), Arc::new(rest));
        }
        let route = Arc::new(Route::new(descriptor, leader.or(inherited)));
        self.by_id.insert(route.descriptor.range_id, Arc::clone(&route));
        self.routes.insert(route.descriptor.span.start.clone(), route);
        true
    }

    fn remove(&mut self, route: &Arc<Route>) {
        self.routes.remove(&route.descriptor.span.start);
        let range_id = route.descriptor.range_id;
        if self.by_id.get(&range_id).is_some_and(|known| Arc::ptr_eq(known, route)) {
            self.by_id.remove(&range_id);
        }
    }

    /// True if a cached route is older than this descriptor.
    pub fn is_outdated_by(&self, descriptor: &RangeDescriptor) -> bool {
        self.overlapping(&descriptor.span).any(|route| {
            let known = &route.descriptor;
            if known.range_id == descriptor.range_id {
                descriptor.epoch.newer_than(known.epoch)
            } else {
                descriptor.epoch.version > known.epoch.version
            }
        })
    }

    /// The routes that overlap a span, the last one first.
    pub fn overlapping<'a>(&'a self, span: &'a Span) -> impl Iterator<Item = &'a Arc<Route>> {
        self.backwards(end_bound(&span.end))
            .take_while(|route| route.descriptor.span.overlaps(span))
    }

    /// Removes a route by the CLOCK algorithm (second chance): the first one that was not used since the last pass.
    fn evict(&mut self) {
        let from_clock_hand =
            self.routes.range::<Vec<u8>, _>((Bound::Excluded(&self.clock_hand), Bound::Unbounded));
        let candidates: Vec<_> = from_clock_hand
            .chain(self.routes.iter())
            .take(EVICTION_STEPS_MAX)
            .map(|(_, r)| r.clone())
            .collect();
        let unused = candidates.iter().find(|route| !route.take_used());
        if let Some(victim) = unused.or(candidates.first()) {
            self.clock_hand.clone_from(&victim.descriptor.span.start);
            self.remove(victim);
        }
    }
}

/// A provisional route for the keys that a split has cut off the end of a range. Until their new range is known,
/// requests for these keys go to the old replicas, which took part in the split and can name the new range.
fn remainder_of_split(old: &Route, new: &RangeDescriptor) -> Option<Route> {
    let (known, end) = (&old.descriptor, &new.span.end);
    let was_cut = known.range_id == new.range_id && !end.is_empty() && known.span.contains(end);
    was_cut.then(|| {
        let span = Span { start: end.clone(), end: known.span.end.clone() };
        Route::new(RangeDescriptor { span, ..known.clone() }, old.leader())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use rangedb_types::{Epoch, Replica, ReplicaId, ReplicaRole};

    fn range(id: u64, start: &str, end: &str, version: u64, conf_version: u64) -> RangeDescriptor {
        let replicas = (1..=3)
            .map(|node| Replica {
                replica_id: ReplicaId(id * 10 + node),
                node_id: NodeId(node),
                role: ReplicaRole::Voter,
            })
            .collect();
        RangeDescriptor {
            range_id: RangeId(id),
            span: Span { start: start.into(), end: end.into() },
            epoch: Epoch { version, conf_version },
            replicas,
        }
    }

    fn at(cache: &RouteCache, key: &'static str) -> Option<u64> {
        let position = KeyPosition::At(Bytes::from_static(key.as_bytes()));
        cache.find(&position).map(|route| route.descriptor.range_id.get())
    }

    fn below(cache: &RouteCache, end: &'static str) -> Option<u64> {
        let position = KeyPosition::Below(Bytes::from_static(end.as_bytes()));
        cache.find(&position).map(|route| route.descriptor.range_id.get())
    }

    #[test]
    fn lookups_by_key_and_below_a_bound() {
        let mut cache = RouteCache::new(10);
        assert!(cache.insert(range(1, "", "g", 1, 1), None));
        assert!(cache.insert(range(3, "m", "", 1, 1), None));
        assert_eq!((at(&cache, "a"), at(&cache, "g"), at(&cache, "z")), (Some(1), None, Some(3)));
        assert_eq!(
            (below(&cache, "g"), below(&cache, "m"), below(&cache, "")),
            (Some(1), None, Some(3))
        );
        assert_eq!(below(&cache, "h"), None, "the gap lies just below");
        assert_eq!(cache.gap_start(&KeyPosition::At(Bytes::from_static(b"h"))), b"g");
        assert_eq!(cache.gap_start(&KeyPosition::Below(Bytes::from_static(b"m"))), b"g");
    }

    #[test]
    fn a_split_replaces_the_parent_and_a_late_parent_is_refused() {
        let mut cache = RouteCache::new(10);
        cache.insert(range(1, "", "", 1, 1), Some(NodeId(2)));
        assert!(cache.insert(range(1, "", "m", 2, 1), None));
        let rest = cache.at(b"z").unwrap();
        let epoch = rest.descriptor.epoch;
        assert_eq!(
            (rest.leader(), epoch.version),
            (Some(NodeId(2)), 1),
            "the old replicas answer for the rest"
        );
        assert!(cache.insert(range(2, "m", "", 2, 1), Some(NodeId(3))));
        assert_eq!((at(&cache, "a"), at(&cache, "z"), cache.len()), (Some(1), Some(2), 2));
        let left = cache.at(b"a").unwrap();
        assert_eq!(left.leader(), Some(NodeId(2)), "the leader of the same range is kept");
        assert!(!cache.insert(range(1, "", "", 1, 1), None), "the parent is older");
        assert!(!cache.insert(range(1, "", "m", 1, 9), None));
        assert_eq!(at(&cache, "z"), Some(2));
        let end_of =
            |cache: &RouteCache, id| Some(cache.by_id(RangeId(id))?.descriptor.span.end.clone());
        assert_eq!((end_of(&cache, 1), end_of(&cache, 2)), (Some("m".into()), Some(Vec::new())));
        assert!(cache.insert(range(1, "", "", 3, 1), None), "a merge");
        assert_eq!((end_of(&cache, 1), end_of(&cache, 2)), (Some(Vec::new()), None));
    }

    #[test]
    fn a_route_is_outdated_only_by_a_newer_one_with_some_of_its_keys() {
        let mut cache = RouteCache::new(10);
        cache.insert(range(1, "g", "m", 3, 1), None);
        assert!(!cache.is_outdated_by(&range(2, "m", "", 9, 1)), "the range is not cached");
        assert!(!cache.is_outdated_by(&range(1, "g", "m", 3, 1)));
        assert!(!cache.is_outdated_by(&range(3, "a", "h", 2, 9)));
        assert!(cache.is_outdated_by(&range(1, "g", "m", 3, 2)));
        assert!(cache.is_outdated_by(&range(3, "a", "h", 4, 1)));
    }

    #[test]
    fn a_descriptor_of_the_same_epoch_only_updates_the_leader() {
        let mut cache = RouteCache::new(10);
        cache.insert(range(1, "", "", 1, 1), Some(NodeId(1)));
        let before = Arc::clone(cache.at(b"k").unwrap());
        assert!(cache.insert(range(1, "", "", 1, 1), Some(NodeId(3))));
        assert!(Arc::ptr_eq(&before, cache.at(b"k").unwrap()));
        assert_eq!(before.target(), Some(NodeId(3)));
    }

    #[test]
    fn voters_are_tried_in_turn_while_the_leader_is_unknown() {
        let mut cache = RouteCache::new(10);
        cache.insert(range(1, "", "", 1, 1), Some(NodeId(1)));
        let route = cache.at(b"k").unwrap();
        let mut asked = Vec::new();
        for _ in 0..3 {
            let node = route.target().unwrap();
            asked.push(node.get());
            route.leader_failed(node);
        }
        asked.sort_unstable();
        assert_eq!(asked, [1, 2, 3]);
        route.set_leader(NodeId(2));
        route.leader_failed(NodeId(1));
        assert_eq!(
            route.leader(),
            Some(NodeId(2)),
            "a late failure of another node changes nothing"
        );
    }

    #[test]
    fn the_cache_is_bounded_and_keeps_what_is_used() {
        let mut cache = RouteCache::new(4);
        for number in 0..4_u64 {
            let (start, end) = (format!("{number}"), format!("{}", number + 1));
            cache.insert(range(number + 1, &start, &end, 1, 1), None);
        }
        for route in cache.routes.values() {
            route.take_used();
        }
        assert_eq!(at(&cache, "0"), Some(1));
        cache.insert(range(9, "8", "9", 1, 1), None);
        assert_eq!(cache.len(), 4);
        assert_eq!((at(&cache, "0"), at(&cache, "8")), (Some(1), Some(9)));
    }
}
