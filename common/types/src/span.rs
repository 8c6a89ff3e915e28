//! Spans of keys.
//!
//! An empty end is unbounded, in memory as on the wire and on disk. As bytes it would be the smallest end instead of
//! the greatest, so ends are compared by [`is_before_end`] and [`reaches`], not by `<`.

use crate::key::{next_key, prefix_end};
use serde::{Deserialize, Serialize};
use std::ops::{Bound, Deref};

/// All keys from `start` (inclusive) to `end` (exclusive). An empty `end` is unbounded.
///
/// `Span<Bytes>` shares its bounds with a request instead of copying them. Spans sort by the bytes of `start` and then
/// of `end`, so an unbounded end comes first; the digest of a transaction's reads depends on that order.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Span<K = Vec<u8>> {
    pub start: K,
    pub end: K,
}

/// Why two bounds do not form a span.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("the start of the range must be smaller than its end (an empty end is unbounded)")]
    StartNotBeforeEnd,
}

impl Span {
    /// The span of all keys.
    pub const fn all() -> Self {
        Self { start: Vec::new(), end: Vec::new() }
    }

    /// Fails if the span would hold no key.
    pub fn new(start: Vec<u8>, end: Vec<u8>) -> Result<Self, KeyError> {
        let span = Self { start, end };
        if span.is_empty() { Err(KeyError::StartNotBeforeEnd) } else { Ok(span) }
    }

    /// The span that contains only this key.
    pub fn of_key(key: &[u8]) -> Self {
        Self { start: key.to_vec(), end: next_key(key) }
    }

    /// The span of all keys with this prefix.
    pub fn of_prefix(prefix: &[u8]) -> Self {
        Self { start: prefix.to_vec(), end: prefix_end(prefix) }
    }

    /// The intersection of both spans; `None` if it is empty.
    pub fn intersect(&self, other: &Self) -> Option<Self> {
        let start = std::cmp::max(&self.start, &other.start);
        let end = if reaches(&self.end, &other.end) { &other.end } else { &self.end };
        self.overlaps(other).then(|| Self { start: start.clone(), end: end.clone() })
    }

    /// The part that a scan reads after `key`, which may lie outside; `None` if nothing is left. An empty key precedes
    /// all others in both directions.
    pub fn after(&self, key: &[u8], reverse: bool) -> Option<Self> {
        if key.is_empty() {
            return Some(self.clone());
        }
        let (start, end) =
            if reverse { (Vec::new(), key.to_vec()) } else { (next_key(key), Vec::new()) };
        self.intersect(&Self { start, end })
    }

    /// The smallest span that contains both.
    pub fn hull(self, other: Self) -> Self {
        let end = if reaches(&self.end, &other.end) { self.end } else { other.end };
        Self { start: self.start.min(other.start), end }
    }

    /// The parts of this span outside of `others`, which are disjoint and in key order.
    pub fn without(mut self, others: &[Self]) -> Vec<Self> {
        let mut parts = Vec::new();
        for other in others {
            let Some(common) = self.intersect(other) else { continue };
            if self.start < common.start {
                parts.push(Self { start: self.start, end: common.start });
            }
            if common.end == self.end {
                return parts;
            }
            self.start = common.end;
        }
        parts.push(self);
        parts
    }
}

impl<K: Deref<Target = [u8]>> Span<K> {
    /// True if the span contains no key, because its bounds are equal or inverted.
    pub fn is_empty(&self) -> bool {
        !is_before_end(&self.start, &self.end)
    }

    /// True if the span contains `start` and no other key.
    pub fn is_one_key(&self) -> bool {
        self.end.split_last() == Some((&0, &self.start[..]))
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.start && is_before_end(key, &self.end)
    }

    /// True if this span contains every key of `other`.
    pub fn covers(&self, other: &Self) -> bool {
        *other.start >= *self.start && reaches(&self.end, &other.end)
    }

    /// True if each span starts before the end of the other. Unless one is empty, they then share a key.
    pub fn overlaps(&self, other: &Self) -> bool {
        is_before_end(&other.start, &self.end) && is_before_end(&self.start, &other.end)
    }
}

impl From<Span> for Span<bytes::Bytes> {
    fn from(span: Span) -> Self {
        Self { start: span.start.into(), end: span.end.into() }
    }
}

/// True if `key` lies before the exclusive `end` of a span.
#[inline]
pub fn is_before_end(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// True if a span with this `end` extends at least as far as one with `other_end`.
pub fn reaches(end: &[u8], other_end: &[u8]) -> bool {
    end.is_empty() || (!other_end.is_empty() && other_end <= end)
}

/// The end of a span as the upper bound of a search in an ordered map.
pub const fn end_bound(end: &[u8]) -> Bound<&[u8]> {
    if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span { start: start.into(), end: end.into() }
    }

    #[test]
    fn other_spans_are_cut_out() {
        let others = [span("b", "c"), span("c", "d"), span("x", "")];
        assert_eq!(span("", "").without(&others), [span("", "b"), span("d", "x")]);
        assert_eq!(span("c", "f").without(&others), [span("d", "f")]);
        assert_eq!(span("b1", "b2").without(&others), []);
    }

    #[test]
    fn an_empty_end_is_unbounded() {
        assert!(Span::all().contains(b"") && Span::all().contains(&[0xff; 9]));
        assert!(Span::all().covers(&span("a", "b")) && !span("a", "b").covers(&Span::all()));
        assert_eq!(Span::new(b"b".into(), b"b".into()), Err(KeyError::StartNotBeforeEnd));
        assert!(Span::new(b"b".into(), vec![]).is_ok());
    }

    #[test]
    fn intersections() {
        assert_eq!(span("a", "m").intersect(&span("g", "")), Some(span("g", "m")));
        assert_eq!(span("a", "g").intersect(&span("g", "m")), None);
        assert_eq!(Span::all().intersect(&span("a", "")), Some(span("a", "")));
    }

    #[test]
    fn an_unbounded_end_is_the_greatest() {
        assert!(reaches(b"", b"") && reaches(b"", b"z") && reaches(b"m", b"m"));
        assert!(!reaches(b"m", b"") && !reaches(b"m", b"n"));
        assert!(is_before_end(b"z", b"") && is_before_end(b"", b"") && !is_before_end(b"m", b"m"));
        assert_eq!(span("g", "").hull(span("a", "m")), span("a", ""));
    }

    #[test]
    fn spans_with_no_key_and_with_one() {
        assert!(span("b", "b").is_empty() && span("b", "a").is_empty() && !Span::all().is_empty());
        assert!(Span::of_key(b"a").is_one_key() && !span("a", "b").is_one_key());
    }

    #[test]
    fn spans_sort_by_the_bytes_of_their_bounds() {
        assert!([span("a", ""), span("a", "b"), span("a", "z"), span("b", "c")].is_sorted());
    }
}
