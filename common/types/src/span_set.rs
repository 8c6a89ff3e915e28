//! Unions of spans: [`merge_spans`] for a list that is merged once, and [`SpanSet`] for one that grows or is searched.

use crate::span::{Span, end_bound, is_before_end, reaches};
use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::ops::{Bound, Deref};

/// What becomes of two spans of which one starts exactly at the end of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Touching {
    Join,
    KeepApart,
}

/// The same keys as disjoint spans in key order. Allocates nothing. An empty span that lies apart from the others is
/// kept, so that a later check of its bounds can refuse it.
pub fn merge_spans<K>(mut spans: Vec<Span<K>>, touching: Touching) -> Vec<Span<K>>
where
    K: Deref<Target = [u8]> + Ord,
{
    spans.sort_unstable();
    spans.dedup_by(|next, last| {
        let touches = touching == Touching::Join && next.start == last.end;
        let joins = touches || is_before_end(&next.start, &last.end);
        if joins && !reaches(&last.end, &next.end) {
            std::mem::swap(&mut last.end, &mut next.end);
        }
        joins
    });
    spans
}

/// A set of keys, stored as the ends of spans by their starts. Searches and insertions take logarithmic time.
///
/// Invariant: the spans are not empty, and neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpanSet<K = Vec<u8>>(BTreeMap<K, K>);

impl<K: Deref<Target = [u8]> + Borrow<[u8]> + Ord + Clone> SpanSet<K> {
    pub fn insert(&mut self, span: &Span<K>) {
        if span.is_empty() || self.covers(span) {
            return;
        }
        let Span { mut start, mut end } = span.clone();
        // Absorb the span that starts at the end, and then from right to left those that reach the start.
        let upper = if end.is_empty() { Bound::Unbounded } else { Bound::Included(&span.end[..]) };
        while let Some((first, last)) = self.last_within(upper)
            && (*last == start || is_before_end(&start, last))
        {
            let (first, last) = (first.clone(), last.clone());
            self.0.remove::<K>(&first);
            (start, end) = (start.min(first), if reaches(&end, &last) { end } else { last });
        }
        self.0.insert(start, end);
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.last_within(Bound::Included(key)).is_some_and(|(_, end)| is_before_end(key, end))
    }

    pub fn covers(&self, span: &Span<K>) -> bool {
        self.first_missing(&span.start, &span.end).is_none()
    }

    /// The first key from `start` to before `end` that is not in the set. Equal or inverted bounds may give `start`.
    pub fn first_missing<'a>(&'a self, start: &'a [u8], end: &[u8]) -> Option<&'a [u8]> {
        let Some((_, last)) = self.last_within(Bound::Included(start)) else { return Some(start) };
        (!reaches(last, end)).then_some(start.max(&last[..]))
    }

    pub fn overlaps(&self, span: &Span<impl Deref<Target = [u8]>>) -> bool {
        let last = self.last_within(end_bound(&span.end));
        !span.is_empty() && last.is_some_and(|(_, end)| is_before_end(&span.start, end))
    }

    /// Copies of the spans, in key order.
    pub fn iter(&self) -> impl Iterator<Item = Span<K>> {
        self.0.iter().map(|(start, end)| Span { start: start.clone(), end: end.clone() })
    }

    /// The bounds of the last span whose start is within `upper`.
    fn last_within(&self, upper: Bound<&[u8]>) -> Option<(&K, &K)> {
        self.0.range::<[u8], _>((Bound::Unbounded, upper)).next_back()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::{Random as _, SeededRandom};

    /// The number of keys in the model.
    const KEYS: usize = 24;

    /// Key 0 is the empty key, and the bound after the last key is the unbounded end.
    fn bound(number: usize) -> Vec<u8> {
        if number == 0 || number == KEYS { Vec::new() } else { vec![number as u8] }
    }

    fn span(start: usize, end: usize) -> Span {
        Span { start: bound(start), end: bound(end) }
    }

    /// One span for each run of keys that the model contains.
    fn runs(model: &[bool; KEYS]) -> Vec<Span> {
        let keys: Vec<usize> = (0..KEYS).filter(|key| model[*key]).collect();
        keys.chunk_by(|a, b| a + 1 == *b).map(|run| span(run[0], run[0] + run.len())).collect()
    }

    #[test]
    fn unions_agree_with_a_flag_for_each_key() {
        for seed in 0..500 {
            let (mut random, mut set) = (SeededRandom::new(seed), SpanSet::<Vec<u8>>::default());
            let (mut model, mut added) = ([false; KEYS], Vec::new());
            for _ in 0..10 {
                let start = random.below(KEYS as u64) as usize;
                let end = KEYS.min(start + 1 + random.below(7) as usize);
                let new = span(start, end);
                let missing = (start..end).find(|key| !model[*key]).map(bound);
                assert_eq!(
                    set.first_missing(&new.start, &new.end),
                    missing.as_deref(),
                    "seed {seed}"
                );
                assert_eq!(set.covers(&new), missing.is_none(), "seed {seed}");
                assert_eq!(set.overlaps(&new), model[start..end].contains(&true), "seed {seed}");

                set.insert(&new);
                added.push(new);
                model[start..end].fill(true);
                assert!((0..KEYS).map(|key| set.contains(&bound(key))).eq(model), "seed {seed}");
                assert_eq!(set.iter().collect::<Vec<_>>(), runs(&model), "seed {seed}");
                assert_eq!(merge_spans(added.clone(), Touching::Join), runs(&model), "seed {seed}");
                let apart = merge_spans(added.clone(), Touching::KeepApart);
                assert!(apart.is_sorted_by(|a, b| a < b && !a.overlaps(b)), "seed {seed}");
                assert_eq!(merge_spans(apart, Touching::Join), runs(&model), "seed {seed}");
            }
        }
    }

    #[test]
    fn touching_spans_are_joined_only_on_request() {
        let spans = vec![span(4, KEYS), span(2, 4), span(1, 3), span(4, 5)];
        assert_eq!(merge_spans(spans.clone(), Touching::KeepApart), [span(1, 4), span(4, KEYS)]);
        assert_eq!(merge_spans(spans, Touching::Join), [span(1, KEYS)]);
    }

    #[test]
    fn empty_spans_stay_in_a_list_and_out_of_a_set() {
        let spans = vec![span(1, 4), span(5, 5), span(7, 2)];
        assert_eq!(merge_spans(spans.clone(), Touching::Join), spans);
        let mut set = SpanSet::<Vec<u8>>::default();
        spans.iter().for_each(|span| set.insert(span));
        assert_eq!(set.iter().collect::<Vec<_>>(), [span(1, 4)]);
        assert!(!set.overlaps(&span(2, 2)) && !set.overlaps(&span(3, 2)));
    }
}
