//! Decides whether an attempt of a transaction reserves, and which spans. Pure.

use crate::transaction::condensed_spans::{closeness, with_short_bounds};
use bytes::Bytes;
use rangedb_types::limits::QUEUED_KEYS_MAX;
use rangedb_types::{Span, Touching, merge_spans};

/// A transaction reserves its spans after it has lost this many attempts.
const LOSSES_MIN: u32 = 3;
/// A transaction of a few single keys reserves only after this many lost attempts. Unless it is slow, it soon wins a
/// turn in the wait queue, which costs other writers less than a reservation.
pub const SMALL_LOSSES_MIN: u32 = 6;
/// Limits of the spans of a reservation, and of the size of their bounds.
const SPANS_MAX: usize = 128;
const BYTES_MAX: usize = 64 << 10;
/// The tags and lengths of a span in a message.
const SPAN_FRAMING_BYTES: usize = 7;

/// Whether the caller may write all keys from a start to an exclusive end; an empty end is unbounded.
pub type MayWrite<'a> = &'a (dyn Fn(&[u8], &[u8]) -> bool + Sync);

/// The spans from which other writers are excluded during the next attempt of a transaction.
#[derive(Debug)]
pub struct ReservationPlan {
    /// The spans to reserve: disjoint, in key order, and at least one.
    pub(super) spans: Vec<Span<Bytes>>,
}

impl ReservationPlan {
    /// The plan after `losses` lost attempts; `None` if the next attempt should not reserve. `spans` returns what the
    /// transaction reads and writes, in any order.
    pub fn after(
        losses: u32,
        spans: impl FnOnce() -> Vec<Span<Bytes>>,
        may_write: MayWrite<'_>,
    ) -> Option<Self> {
        if losses < LOSSES_MIN {
            return None;
        }
        let mut spans = spans();
        spans.retain(|span| !span.is_empty() && may_write(&span.start, &span.end));
        let spans = merge_spans(spans, Touching::KeepApart);
        let is_small = spans.len() < QUEUED_KEYS_MAX && spans.iter().all(Span::is_one_key);
        if is_small && losses < SMALL_LOSSES_MIN {
            return None;
        }
        let spans = joined_within(spans, BYTES_MAX, may_write);
        (!spans.is_empty()).then_some(Self { spans })
    }

    /// Wider and fewer spans, which take at most `bytes_max` in a message.
    pub(in crate::transaction) fn condensed(
        self,
        bytes_max: usize,
        may_write: MayWrite<'_>,
    ) -> Vec<Span<Bytes>> {
        let shorten = |span: Span<Bytes>| {
            Some(with_short_bounds(&span))
                .filter(|it| may_write(&it.start, &it.end))
                .unwrap_or(span)
        };
        let spans = self.spans.into_iter().map(shorten).collect();
        joined_within(merge_spans(spans, Touching::KeepApart), bytes_max, may_write)
    }
}

fn joined_within(
    spans: Vec<Span<Bytes>>,
    bytes_max: usize,
    may_write: MayWrite<'_>,
) -> Vec<Span<Bytes>> {
    let longest = spans.iter().map(|span| span.start.len().max(span.end.len())).max();
    let span_bytes = 2 * longest.unwrap_or(0) + SPAN_FRAMING_BYTES;
    joined(spans, (bytes_max / span_bytes).min(SPANS_MAX), may_write)
}

/// Joins neighbouring spans until at most `count` are left. The gaps whose bounds have the longest common prefix are
/// closed first, because they probably contain few keys. A gap that the caller may not write stays open; if too many
/// spans remain, the last ones are dropped.
fn joined(mut spans: Vec<Span<Bytes>>, count: usize, may_write: MayWrite<'_>) -> Vec<Span<Bytes>> {
    let mut gaps: Vec<(usize, usize)> = Vec::new();
    for (at, pair) in spans.windows(2).enumerate() {
        if may_write(&pair[0].start, &pair[1].end) {
            gaps.push((closeness(pair), at));
        }
    }
    gaps.sort_unstable();
    for (_, at) in gaps.into_iter().rev().take(spans.len().saturating_sub(count)) {
        spans[at].end = spans[at + 1].end.clone();
    }
    let mut spans = merge_spans(spans, Touching::KeepApart);
    spans.truncate(count);
    spans
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(prefix: &str, count: usize) -> Vec<Span<Bytes>> {
        let span = |at| Span::of_key(format!("{prefix}{at:04}").as_bytes());
        (0..count).map(span).map(Span::<Bytes>::from).collect()
    }

    #[test]
    fn large_transactions_reserve_sooner_than_small_ones() {
        let reserves = |losses, spans: Vec<Span<Bytes>>| {
            ReservationPlan::after(losses, || spans, &|_, _| true).is_some()
        };
        for spans in [keys("a", QUEUED_KEYS_MAX), vec![Span { start: "a".into(), end: "".into() }]]
        {
            assert_eq!([2, 3, 4].map(|it| reserves(it, spans.clone())), [false, true, true]);
        }
        assert_eq!([5, 6, 7].map(|it| reserves(it, keys("a", 2))), [false, true, true]);
        assert!(!reserves(3, vec![Span { start: "b".into(), end: "a".into() }]));
        assert!(!reserves(3, vec![Span { start: vec![1; BYTES_MAX].into(), end: "a".into() }]));
    }

    #[test]
    fn many_keys_are_joined_only_where_the_caller_may_write() {
        let denied = &b"a1999"[..];
        let may_write = |start: &[u8], end: &[u8]| end <= denied || start > denied;
        let all = [keys("z", 2), keys("a", 3000)].concat();
        let spans = ReservationPlan::after(3, || all.clone(), &may_write).unwrap().spans;
        let covers = |key: &[u8]| spans.iter().any(|span| span.contains(key));
        assert_eq!(spans.len(), SPANS_MAX);
        assert!(
            all.iter().all(|Span { start: key, .. }| covers(key) == (key != denied))
                && !covers(b"m")
        );
    }
}
