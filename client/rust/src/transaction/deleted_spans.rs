//! The spans that a transaction deletes at its commit.
//!
//! Invariant: a buffered write inside a deleted span was made after the deletion. So the commit may apply all deletions
//! before the other writes.

use super::scope::TransactionScope;
use crate::{Error, RangeQuery, limits};
use bytes::Bytes;
use rangedb_proto::v1::TransactionWrite;
use rangedb_proto::v1::transaction_write::{DeleteRange, WriteOp};
use rangedb_types::{Span, is_before_end};

impl TransactionScope {
    /// Deletes all keys from `start` (inclusive) to `end` (exclusive) at commit, without reading them. That includes
    /// the transaction's earlier writes, but not its later ones. For conflicts, it is a write of every key in the span.
    ///
    /// The commit fails with [`Error::Invalid`] if a bound is empty, if `start` is not before `end`, or if the
    /// transaction deletes more than 1,000 separate spans.
    pub fn delete_range(&self, start: impl Into<Bytes>, end: impl Into<Bytes>) {
        let (start, end): (Bytes, Bytes) = (start.into(), end.into());
        self.delete_span(between(&start, &end));
    }

    /// Like [`Self::delete_range`], for all keys with this prefix.
    pub fn delete_prefix(&self, prefix: impl Into<Bytes>) {
        let prefix: Bytes = prefix.into();
        self.delete_span(with_prefix(&prefix));
    }

    /// Like [`Self::delete_range`], for `start` and all keys after it.
    pub fn delete_from(&self, start: impl Into<Bytes>) {
        let start: Bytes = start.into();
        let start = start.to_vec();
        self.delete_span(if start.is_empty() {
            refused()
        } else {
            Span { start, end: Vec::new() }
        });
    }

    /// Like [`Self::delete_range`], for every key of the database.
    pub fn delete_all(&self) {
        self.delete_span(Span::all());
    }
}

fn between(start: &[u8], end: &[u8]) -> Span {
    if start.is_empty() || end.is_empty() {
        return refused();
    }
    Span { start: start.to_vec(), end: end.to_vec() }
}

fn with_prefix(prefix: &[u8]) -> Span {
    if prefix.is_empty() { refused() } else { Span::of_prefix(prefix) }
}

/// Stands for a deletion with an empty bound. Like every span without keys, it makes the commit fail.
fn refused() -> Span {
    Span { start: vec![0], end: vec![0] }
}

#[derive(Debug, Default)]
pub(super) struct DeletedSpans {
    /// Disjoint and in key order.
    spans: Vec<Span>,
    /// A span had no keys.
    has_refused: bool,
}

impl DeletedSpans {
    /// Spans that only touch stay apart, because they may need different permissions.
    pub(super) fn add(&mut self, span: Span) {
        if span.is_empty() {
            self.has_refused = true;
            return;
        }
        let first = self.first_ending_after(&span.start);
        let count = self.spans[first..].iter().take_while(|it| it.overlaps(&span)).count();
        let merged = self.spans.drain(first..first + count).fold(span, Span::hull);
        self.spans.insert(first, merged);
    }

    fn first_ending_after(&self, key: &[u8]) -> usize {
        self.spans.partition_point(|span| !is_before_end(key, &span.end))
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.spans.get(self.first_ending_after(key)).is_some_and(|span| span.contains(key))
    }

    pub(super) fn overlaps(&self, other: &Span<Bytes>) -> bool {
        let next = self.spans.get(self.first_ending_after(&other.start));
        next.is_some_and(|span| is_before_end(&span.start, &other.end))
    }

    /// The parts of a read that the servers have to answer, in its order.
    pub(super) fn remaining_parts(&self, query: RangeQuery, reverse: bool) -> Vec<RangeQuery> {
        let (start, end) = query.bounds();
        let all = Span { start, end };
        if all.is_empty() || !self.overlaps(&all) {
            return vec![query];
        }
        let mut parts =
            Span { start: all.start.to_vec(), end: all.end.to_vec() }.without(&self.spans);
        if reverse {
            parts.reverse();
        }
        parts.into_iter().map(|part| query.with_bounds(part)).collect()
    }

    /// The smallest valid key that is deleted.
    pub(super) fn first_key(&self) -> Option<Bytes> {
        let start = &self.spans.first()?.start;
        Some(if start.is_empty() { Bytes::from_static(&[0]) } else { start.clone().into() })
    }

    /// # Errors
    /// `Invalid` if the transaction must not be committed.
    pub(super) fn check(&self) -> Result<(), Error> {
        if self.has_refused {
            let message = "a deleted span has an empty bound or prefix, or its start is not before its end; nothing was \
                           committed; for an open end, call `delete_from` or `delete_all`";
            return Err(Error::Invalid { field: "writes".to_owned(), message: message.to_owned() });
        }
        self.spans.iter().try_for_each(|span| limits::bounds(&span.start, &span.end))
    }

    /// Includes a refused span, so that a saved transaction keeps it.
    pub(super) fn writes(&self) -> impl Iterator<Item = TransactionWrite> {
        self.spans.iter().cloned().chain(self.has_refused.then(refused)).map(|span| {
            let (from_first_key, to_last_key) = (span.start.is_empty(), span.end.is_empty());
            let deletion = DeleteRange { end: span.end.into(), from_first_key, to_last_key };
            let write_op = Some(WriteOp::DeleteRange(deletion));
            TransactionWrite { key: span.start.into(), write_op, ttl_ms: 0 }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deleted(spans: &[(&str, &str)]) -> DeletedSpans {
        let mut deleted = DeletedSpans::default();
        for &(start, end) in spans {
            deleted.add(Span { start: start.into(), end: end.into() });
        }
        deleted
    }

    #[test]
    fn overlapping_spans_are_merged() {
        let all = deleted(&[("x", ""), ("b", "d"), ("e", "g"), ("c", "f"), ("g", "h"), ("y", "z")]);
        assert_eq!(all.spans, deleted(&[("b", "g"), ("g", "h"), ("x", "")]).spans);
        assert_eq!(all.spans.len(), 3);
        let inside = ["a", "b", "d", "g", "h", "zz"].map(|key| all.contains(key.as_bytes()));
        assert_eq!(inside, [false, true, true, true, false, true]);
        assert_eq!(all.first_key().unwrap(), "b");
    }

    #[test]
    fn a_read_asks_for_no_deleted_key() {
        let all = deleted(&[("b", "d"), ("f", "g")]);
        let query =
            |start: &'static str, end: &'static str| RangeQuery::between(start, end).limit(5);
        let parts = [query("g", ""), query("d", "f"), query("a", "b")];
        assert_eq!(all.remaining_parts(query("a", ""), true), parts);
        assert_eq!(all.remaining_parts(query("d", "f"), false), [query("d", "f")]);
        assert!(all.remaining_parts(query("b", "c"), false).is_empty());
    }

    #[test]
    fn an_empty_or_inverted_bound_deletes_nothing_and_fails_the_commit() {
        for span in [between(b"", b"b"), between(b"a", b""), between(b"b", b"a"), with_prefix(b"")]
        {
            let mut all = DeletedSpans::default();
            all.add(span);
            assert!(all.spans.is_empty() && all.check().is_err());
            assert_eq!(all.writes().count(), 1);
        }
    }
}
