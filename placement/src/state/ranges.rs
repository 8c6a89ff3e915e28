//! The range map: the newest descriptor that leaders reported of each range.
//!
//! Invariant: no two ranges overlap. There may be gaps for a moment, while only one side of a split or merge has been
//! reported.

use rangedb_types::{RangeDescriptor, RangeId, Span, is_before_end};
use std::collections::BTreeMap;
use std::ops::Bound;

#[derive(Clone, Debug, Default)]
pub(super) struct RangeMap {
    by_id: BTreeMap<RangeId, RangeDescriptor>,
    by_start: BTreeMap<Vec<u8>, RangeId>,
}

impl RangeMap {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn get(&self, range_id: RangeId) -> Option<&RangeDescriptor> {
        self.by_id.get(&range_id)
    }

    pub(super) fn first(&self) -> Option<&RangeDescriptor> {
        self.by_start.values().next().and_then(|range_id| self.by_id.get(range_id))
    }

    /// The range that holds a key.
    pub(super) fn at(&self, key: &[u8]) -> Option<&RangeDescriptor> {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let (_, range_id) = self.by_start.range::<[u8], _>(upto).next_back()?;
        self.by_id.get(range_id).filter(|range| range.span.contains(key))
    }

    /// The last range that begins before a key.
    pub(super) fn before(&self, key: &[u8]) -> Option<&RangeDescriptor> {
        let below = (Bound::Unbounded, Bound::Excluded(key));
        self.by_id.get(self.by_start.range::<[u8], _>(below).next_back()?.1)
    }

    /// Ranges that overlap a span, in key order.
    pub(super) fn overlapping<'a>(
        &'a self,
        span: &'a Span,
    ) -> impl Iterator<Item = &'a RangeDescriptor> + 'a {
        let first = self.before(&span.start).map_or(&span.start, |range| &range.span.start);
        let mut starts =
            self.by_start.range::<[u8], _>((Bound::Included(first.as_slice()), Bound::Unbounded));
        // One closure, because each caller would compile a chain of adapters again.
        std::iter::from_fn(move || {
            loop {
                let (_, range_id) =
                    starts.next().filter(|(start, _)| is_before_end(start, &span.end))?;
                if let Some(range) = self.get(*range_id)
                    && range.span.overlaps(span)
                {
                    return Some(range);
                }
            }
        })
    }

    /// The ranges that a reported descriptor replaces, besides its own older one; `None` if the descriptor is not
    /// newer.
    ///
    /// Of two ranges that contain the same key, the one whose bounds changed later (`epoch.version`) is right: a split
    /// or merge gives the resulting ranges a higher version than the ranges had before.
    pub(super) fn replaced_by(&self, reported: &RangeDescriptor) -> Option<Vec<RangeId>> {
        if self.get(reported.range_id).is_some_and(|known| !reported.epoch.newer_than(known.epoch))
        {
            return None;
        }
        let mut replaced = Vec::new();
        for other in self.overlapping(&reported.span) {
            if other.range_id == reported.range_id {
                continue;
            }
            if other.epoch.version >= reported.epoch.version {
                return None;
            }
            replaced.push(other.range_id);
        }
        Some(replaced)
    }

    pub(super) fn insert(&mut self, range: RangeDescriptor) {
        self.remove(range.range_id);
        self.by_start.insert(range.span.start.clone(), range.range_id);
        self.by_id.insert(range.range_id, range);
    }

    pub(super) fn remove(&mut self, range_id: RangeId) {
        if let Some(range) = self.by_id.remove(&range_id)
            && self.by_start.get(&range.span.start) == Some(&range_id)
        {
            self.by_start.remove(&range.span.start);
        }
    }
}

/// True if some key is in none of the ranges, which are in key order and do not overlap.
pub fn have_gap<'a>(ranges: impl IntoIterator<Item = &'a RangeDescriptor>) -> bool {
    let mut next_start: &[u8] = &[];
    for range in ranges {
        if range.span.start != next_start {
            return true;
        }
        if range.span.end.is_empty() {
            return false;
        }
        next_start = &range.span.end;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::Epoch;

    fn range(id: u64, start: &str, end: &str, version: u64) -> RangeDescriptor {
        RangeDescriptor {
            range_id: RangeId(id),
            span: Span { start: start.into(), end: end.into() },
            epoch: Epoch { version, conf_version: 1 },
            replicas: Vec::new(),
        }
    }

    fn map(ranges: &[RangeDescriptor]) -> RangeMap {
        let mut map = RangeMap::default();
        for range in ranges {
            map.insert(range.clone());
        }
        map
    }

    fn ids<'a>(ranges: impl Iterator<Item = &'a RangeDescriptor>) -> Vec<u64> {
        ranges.map(|range| range.range_id.get()).collect()
    }

    #[test]
    fn lookups_return_key_order_and_skip_gaps() {
        let map = map(&[range(1, "", "g", 1), range(2, "m", "", 1)]);
        assert_eq!(ids(map.overlapping(&Span::all())), [1, 2]);
        assert_eq!(ids(map.overlapping(&Span::of_key(b"h"))), Vec::<u64>::new());
        assert_eq!(ids(map.overlapping(&Span::of_key(b"g"))), Vec::<u64>::new());
        assert_eq!(ids(map.overlapping(&Span::of_key(b"f"))), [1]);
        assert_eq!(ids(map.overlapping(&Span::of_key(b"m"))), [2]);
    }

    #[test]
    fn a_gap_is_found_at_both_ends_and_between_ranges() {
        let [a, b, c] = [range(1, "", "g", 1), range(2, "g", "m", 1), range(3, "m", "", 1)];
        assert!(!have_gap([&a, &b, &c]));
        assert!(have_gap([&b, &c]) && have_gap([&a, &c]) && have_gap([&a, &b]) && have_gap([]));
    }

    #[test]
    fn the_later_change_of_bounds_wins() {
        let old = map(&[range(1, "", "", 1)]);
        // The right half of a split is reported before the left half.
        assert_eq!(old.replaced_by(&range(2, "m", "", 2)), Some(vec![RangeId(1)]));
        let split = map(&[range(2, "m", "", 2)]);
        // A late report of the range before the split.
        assert_eq!(split.replaced_by(&range(1, "", "", 1)), None);
        assert_eq!(split.replaced_by(&range(1, "", "m", 2)), Some(vec![]));
        // An unchanged descriptor.
        assert_eq!(split.replaced_by(&range(2, "m", "", 2)), None);
    }
}
