//! A union of spans. Pure.

use crate::keys::KeySpan;
use bytes::Bytes;
use std::collections::BTreeMap;

/// The ends of spans by their starts. Invariant: they are not empty, and neither overlap nor touch.
#[derive(Debug, Default)]
pub(super) struct SpanSet(BTreeMap<Bytes, Bytes>);

impl SpanSet {
    pub fn insert(&mut self, span: &KeySpan) {
        if span.is_empty() || self.covers(span) {
            return;
        }
        let KeySpan { mut start, mut end } = span.clone();
        while let Some((first, last)) = self.last_from(&end).filter(|(_, last)| **last >= start) {
            let (first, last) = (first.clone(), last.clone());
            self.0.remove(&first);
            (start, end) = (start.min(first), end.max(last));
        }
        self.0.insert(start, end);
    }

    pub fn contains(&self, key: &Bytes) -> bool {
        self.last_from(key).is_some_and(|(_, end)| key < end)
    }

    pub fn covers(&self, span: &KeySpan) -> bool {
        self.last_from(&span.start).is_some_and(|(_, end)| span.end <= *end)
    }

    pub fn overlaps(&self, span: &KeySpan) -> bool {
        let last = self.0.range::<Bytes, _>(..&span.end).next_back();
        !span.is_empty() && last.is_some_and(|(_, end)| span.start < *end)
    }

    /// In the order of keys.
    pub fn iter(&self) -> impl Iterator<Item = KeySpan> {
        self.0.iter().map(|(start, end)| KeySpan { start: start.clone(), end: end.clone() })
    }

    /// The last span that starts at or before the key.
    fn last_from(&self, key: &Bytes) -> Option<(&Bytes, &Bytes)> {
        self.0.range::<Bytes, _>(..=key).next_back()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::{Random as _, SeededRandom};

    #[test]
    fn a_set_has_the_keys_of_its_spans_and_no_others() {
        let key = |number: usize| Bytes::from(format!("{number:02}"));
        for seed in 0..200 {
            let (mut random, mut set) = (SeededRandom::new(seed), SpanSet::default());
            let mut expected = [false; 40];
            for _ in 0..12 {
                let start = random.below(30) as usize;
                let end = start + random.below(8) as usize;
                let span = KeySpan { start: key(start), end: key(end) };
                assert_eq!(
                    set.overlaps(&span),
                    expected[start..end].contains(&true),
                    "seed {seed}"
                );
                let is_covered = !expected[start..end].contains(&false);
                assert!(start == end || set.covers(&span) == is_covered, "seed {seed}");
                set.insert(&span);
                expected[start..end].fill(true);
                assert!((0..40).map(|it| set.contains(&key(it))).eq(expected), "seed {seed}");
            }
        }
    }
}
