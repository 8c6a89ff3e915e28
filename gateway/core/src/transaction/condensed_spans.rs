//! A compact set of spans that covers the intents of a transaction.
//!
//! Invariants: every added key lies in a span; spans are sorted, and neither overlap nor touch.

use super::range_batches::Keyed;
use bytes::Bytes;
use rangedb_proto::internal::v1::transaction_step;
use rangedb_types::key::{next_key, prefix_end};
use rangedb_types::{Span, Touching, merge_spans};

/// Maximum number of spans, and length of their bounds. A longer bound is cut, which widens the span.
const SPANS_MAX: usize = 16;
const BOUND_BYTES_MAX: usize = 64;
/// Sorted keys are first divided into at most this many groups with one span each, which bounds the cost of condensing.
const RUNS_MAX: usize = 64;

/// Spans that contain all added keys, and possibly others between them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CondensedSpans(Vec<Span<Bytes>>);

impl CondensedSpans {
    pub fn new(spans: Vec<Span<Bytes>>) -> Self {
        let mut condensed = Self(spans);
        condensed.condense();
        condensed
    }

    pub fn as_slice(&self) -> &[Span<Bytes>] {
        &self.0
    }

    pub fn add(&mut self, key: &[u8]) {
        if self.0.iter().any(|span| span.contains(key)) {
            return;
        }
        self.0.push(covering(key, key));
        self.condense();
    }

    /// The spans of items that are sorted by key.
    pub(super) fn of_sorted<T: Keyed>(items: &[T]) -> Self {
        let runs = items.chunks(items.len().div_ceil(RUNS_MAX).max(1));
        Self::new(runs.map(|run| covering(run[0].key(), run[run.len() - 1].key())).collect())
    }

    /// Adds the spans that a transaction deletes.
    pub(super) fn with_deleted(mut self, deleted: &[Span<Bytes>]) -> Self {
        deleted.iter().for_each(|Span { start, end }| self.add_span(start, end));
        self
    }

    /// Adds all keys of a span.
    pub(super) fn add_span(&mut self, start: &[u8], end: &[u8]) {
        let span = covering(start, end);
        self.0.push(if end.is_empty() { Span { end: Bytes::new(), ..span } } else { span });
        self.condense();
    }

    pub(super) fn to_wire(&self) -> Vec<transaction_step::Span> {
        self.0.iter().cloned().map(Into::into).collect()
    }

    fn condense(&mut self) {
        self.0 = merge_spans(std::mem::take(&mut self.0), Touching::Join);
        while self.0.len() > SPANS_MAX {
            let gaps = self.0.windows(2).enumerate();
            let at = gaps.max_by_key(|(_, pair)| closeness(pair)).map_or(0, |(at, _)| at);
            self.0[at].end = self.0.remove(at + 1).end;
        }
    }
}

/// A span that contains all keys from `first` to `last`. Long bounds are shortened, which widens the span.
fn covering(first: &[u8], last: &[u8]) -> Span<Bytes> {
    let start = Bytes::copy_from_slice(&first[..first.len().min(BOUND_BYTES_MAX)]);
    let end = last.get(..BOUND_BYTES_MAX).map_or_else(|| next_key(last), prefix_end);
    Span { start, end: end.into() }
}

/// The span itself if its bounds are short, and otherwise a wider one.
pub(super) fn with_short_bounds(span: &Span<Bytes>) -> Span<Bytes> {
    let wider = covering(&span.start, &span.end);
    if span.end.len() <= BOUND_BYTES_MAX { Span { end: span.end.clone(), ..wider } } else { wider }
}

/// The length of the common prefix of the bounds of the gap between two spans. The longer it is, the fewer keys the gap
/// probably contains.
pub(super) fn closeness(pair: &[Span<Bytes>]) -> usize {
    pair[0].end.iter().zip(&pair[1].start).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::{Random as _, SeededRandom};

    #[test]
    fn sorted_keys_and_spans_are_covered_by_few_short_spans() {
        for (count, length) in [(1, 4), (10, 4), (1_000, 4), (1_000, 100)] {
            let key = |number: usize| Bytes::from(format!("{:x<length$}", format!("{number:04}")));
            let keys: Vec<_> = (0..count).map(key).collect();
            let mut spans = CondensedSpans::of_sorted(&keys);
            spans.add_span(b"y", b"");
            let covers = |key: &[u8]| spans.0.iter().any(|span| span.contains(key));
            assert!(keys.iter().all(|key| covers(key)) && covers(b"y") && covers(b"zz"));
            assert!(!covers(b"a") && spans.0.len() <= SPANS_MAX);
            assert!(
                spans
                    .0
                    .iter()
                    .all(|Span { start, end }| start.len().max(end.len()) <= BOUND_BYTES_MAX)
            );
        }
    }

    #[test]
    fn near_keys_share_a_span() {
        let mut spans = CondensedSpans::default();
        for number in 0..100 {
            spans.add(format!("account/{number:04}").as_bytes());
            spans.add(format!("transfer/{number:04}").as_bytes());
        }
        let starts: Vec<_> = spans.as_slice().iter().map(|span| span.start.clone()).collect();
        assert_eq!(starts.len(), SPANS_MAX);
        assert!(
            starts
                .iter()
                .all(|start| start.starts_with(b"account") || start.starts_with(b"transfer"))
        );
        let across =
            |Span { start, end }: &Span<Bytes>| start.starts_with(b"a") && end.starts_with(b"t");
        assert!(!spans.as_slice().iter().any(across));
    }

    #[test]
    fn spans_contain_every_key_and_do_not_overlap() {
        for seed in 0..50 {
            println!("seed {seed}");
            let (mut random, mut spans, mut keys) =
                (SeededRandom::new(seed), CondensedSpans::default(), Vec::new());
            for _ in 0..200 {
                let length = random.below(120) as usize + 1;
                let key: Vec<u8> =
                    (0..length).map(|_| b'a' + u8::try_from(random.below(3)).unwrap()).collect();
                spans.add(&key);
                keys.push(key);
                let found = spans.as_slice();
                assert!(found.len() <= SPANS_MAX);
                assert!(
                    found
                        .windows(2)
                        .all(|pair| !pair[0].end.is_empty() && pair[0].end < pair[1].start)
                );
                for key in &keys {
                    assert!(found.iter().any(|span| span.contains(key)));
                }
                let bytes: usize =
                    found.iter().map(|Span { start, end }| start.len() + end.len()).sum();
                assert!(bytes <= 2 * SPANS_MAX * BOUND_BYTES_MAX);
            }
        }
    }
}
