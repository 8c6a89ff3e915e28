//! The keys in which a replica of this node has differed from others, until a later comparison decides about them. Pure.
//!
//! They are kept by key, because slices change between comparisons, and ranges split and merge.

use super::spans::{SPANS_MAX, with_split_keys};
use rangedb_types::Span;
use serde::{Deserialize, Serialize};

/// At most [`SPANS_MAX`] disjoint spans, the oldest first. The next comparison finds those again that had no room.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Differences(Vec<Span>);

impl Differences {
    pub(super) fn spans(&self) -> &[Span] {
        &self.0
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn overlaps(&self, span: &Span) -> bool {
        self.0.iter().any(|known| known.overlaps(span))
    }

    /// True if a range has keys of one span, and no more others than a split at its bounds would leave.
    pub(super) fn is_split_off(&self, range: &Span) -> bool {
        self.0.iter().any(|it| it.overlaps(range) && with_split_keys(it.clone()).covers(range))
    }

    /// Known spans keep their bounds, or every comparison would make placement split at new ones.
    pub(super) fn add(&mut self, span: Span) {
        let mut known = self.0.clone();
        known.sort();
        self.0.extend(span.without(&known));
        self.0.truncate(SPANS_MAX);
    }

    pub(super) fn remove(&mut self, span: &Span) {
        for known in std::mem::take(&mut self.0) {
            self.0.extend(known.without(std::slice::from_ref(span)));
        }
        self.0.truncate(SPANS_MAX);
    }

    /// Forgets the spans in which the node has none of these replicas.
    pub(super) fn retain_within(&mut self, replicas: &[&Span]) {
        self.0.retain(|known| replicas.iter().any(|replica| replica.overlaps(known)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span { start: start.into(), end: end.into() }
    }

    #[test]
    fn a_difference_lasts_until_all_its_keys_are_decided_or_have_left_the_node() {
        let mut differences = Differences::default();
        for slice in [span("m", "t"), span("c", "f"), span("d", "n")] {
            differences.add(slice);
        }
        assert_eq!(differences.spans(), [span("m", "t"), span("c", "f"), span("f", "m")]);
        differences.remove(&span("", "g"));
        assert_eq!(differences.spans(), [span("m", "t"), span("g", "m")]);
        differences.retain_within(&[&span("", "c"), &span("s", "")]);
        assert_eq!(differences.spans(), [span("m", "t")]);
        differences.remove(&span("m", ""));
        assert!(differences.is_empty());
    }

    #[test]
    fn a_slice_that_ends_among_the_system_keys_is_split_off_with_all_of_them() {
        let differences = Differences(vec![span("A", "_/m")]);
        let ranges =
            [span("A", "_0"), span("B", "C"), span("A", "a"), span("", "C"), span("", "A")];
        assert_eq!(
            ranges.map(|it| differences.is_split_off(&it)),
            [true, true, false, false, false]
        );
    }

    #[test]
    fn the_oldest_differences_are_kept() {
        let mut differences = Differences::default();
        (1..100).rev().for_each(|first| differences.add(Span::of_key(&[first])));
        assert_eq!(differences.spans().len(), SPANS_MAX);
        assert!(differences.overlaps(&Span::of_key(&[99])));
    }
}
