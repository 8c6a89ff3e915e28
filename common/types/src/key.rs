//! Spans of keys. Keys are byte strings in bytewise order.

use serde::{Deserialize, Serialize};

/// Prefix of keys that are reserved for the system. Applications cannot access them.
pub const SYSTEM_PREFIX: &[u8] = b"_/";

/// The byte between the prefix of an etcd store and a key of its clients. Other records of a store have other bytes.
pub const ETCD_KEY_KIND: u8 = b'k';

/// True if the key is reserved for the system. Inside ranges, only gets return such keys, and no deletion of a span
/// removes them.
#[inline]
pub fn is_system_key(key: &[u8]) -> bool {
    key.starts_with(SYSTEM_PREFIX)
}

/// All keys from `start` (inclusive) to `end` (exclusive). An empty `end` is unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Span {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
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
        if !end.is_empty() && start >= end {
            return Err(KeyError::StartNotBeforeEnd);
        }
        Ok(Self { start, end })
    }

    /// The span that contains only this key.
    pub fn of_key(key: &[u8]) -> Self {
        Self { start: key.to_vec(), end: next_key(key) }
    }

    /// The span of all keys with this prefix.
    pub fn of_prefix(prefix: &[u8]) -> Self {
        Self { start: prefix.to_vec(), end: prefix_end(prefix) }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start.as_slice() && (self.end.is_empty() || key < self.end.as_slice())
    }

    /// True if this span contains every key of `other`.
    pub fn covers(&self, other: &Self) -> bool {
        other.start >= self.start
            && (self.end.is_empty() || (!other.end.is_empty() && other.end <= self.end))
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        (self.end.is_empty() || other.start < self.end)
            && (other.end.is_empty() || self.start < other.end)
    }

    /// The intersection of both spans; `None` if it is empty.
    pub fn intersect(&self, other: &Self) -> Option<Self> {
        if !self.overlaps(other) {
            return None;
        }
        let start = self.start.clone().max(other.start.clone());
        let end = match (self.end.is_empty(), other.end.is_empty()) {
            (true, _) => other.end.clone(),
            (_, true) => self.end.clone(),
            _ => self.end.clone().min(other.end.clone()),
        };
        Some(Self { start, end })
    }

    /// The smallest span that contains both.
    pub fn hull(self, other: Self) -> Self {
        let is_unbounded = self.end.is_empty() || other.end.is_empty();
        let end = if is_unbounded { Vec::new() } else { self.end.max(other.end) };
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

/// The smallest key greater than `key`.
pub fn next_key(key: &[u8]) -> Vec<u8> {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next
}

/// The smallest key greater than every key with this prefix; empty (unbounded) if there is none.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span { start: start.into(), end: end.into() }
    }

    #[test]
    fn other_spans_are_cut_out() {
        let span = |start: &str, end: &str| Span { start: start.into(), end: end.into() };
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
    fn prefixes_end_where_the_next_begins() {
        assert_eq!(prefix_end(b"ab"), b"ac");
        assert_eq!(prefix_end(&[b'a', 0xff]), b"b");
        assert_eq!(prefix_end(&[0xff, 0xff]), b"");
        assert_eq!(next_key(b"a"), b"a\0");
    }
}
