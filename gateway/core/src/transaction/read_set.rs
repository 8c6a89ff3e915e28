//! The reads of a serializable transaction, and the check that they are still valid at its commit timestamp.

use super::range_batches::{for_each_key_batch, for_each_range};
use super::write::Write;
use crate::dispatch::{Dispatcher, KeyBound};
use crate::errors::Failure;
use bytes::Bytes;
use rangedb_proto::internal::v1::transaction_step::{self, CheckReads, Kind};
use rangedb_service::Budget;
use rangedb_types::{Span, Touching, merge_spans};

/// Maximum number and size of reads that are checked by a one-phase commit, if they lie in the range of its writes.
const ONE_REQUEST_READS_MAX: usize = 1_000;
const ONE_REQUEST_BYTES_MAX: usize = 256 << 10;

/// The keys and spans that a transaction has read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadSet {
    /// Sorted, without duplicates.
    pub keys: Vec<Bytes>,
    pub spans: Vec<Span<Bytes>>,
}

impl ReadSet {
    pub const fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.spans.is_empty()
    }

    /// Sorts the keys and the spans, and removes duplicates.
    pub fn sorted(mut self) -> Self {
        self.keys.sort_unstable();
        self.keys.dedup();
        self.spans.sort_unstable();
        self.spans.dedup();
        self
    }

    /// Joins the spans that overlap, so that the check visits each of their keys once.
    pub fn with_merged_spans(self) -> Self {
        Self { keys: self.keys, spans: merge_spans(self.spans, Touching::KeepApart) }
    }

    /// Removes the keys that are also written, because the conflict check of a write covers the read of its key.
    /// `writes` must be sorted by key.
    pub(super) fn without_written(mut self, writes: &mut [Write]) -> Self {
        self.keys.retain(|key| {
            let written = writes.binary_search_by(|write| write.key.cmp(key));
            written.inspect(|at| writes[*at].cover_read()).is_err()
        });
        self
    }

    pub(super) fn fit_in_one_request(&self) -> bool {
        let spans = self.spans.iter().map(|span| span.start.len() + span.end.len());
        let bytes: usize = self.keys.iter().map(Bytes::len).chain(spans).sum();
        self.keys.len() + self.spans.len() <= ONE_REQUEST_READS_MAX
            && bytes <= ONE_REQUEST_BYTES_MAX
    }

    pub(super) fn to_wire(&self) -> transaction_step::Reads {
        let spans = self.spans.iter().cloned().map(transaction_step::Span::from).collect();
        transaction_step::Reads { keys: self.keys.clone(), spans }
    }

    /// Extends the bounds of a step so that they include all reads.
    pub(super) fn extend_bounds(&self, first: Bytes, upper: KeyBound) -> (Bytes, KeyBound) {
        let starts = self.spans.iter().map(|span| &span.start);
        let first = self.keys.iter().chain(starts).fold(&first, std::cmp::min).clone();
        let upper = self.keys.iter().cloned().map(KeyBound::Included).fold(upper, higher);
        let ends = self.spans.iter().map(|span| KeyBound::Excluded(span.end.clone()));
        (first, ends.fold(upper, higher))
    }

    /// Fails with `WriteConflict` or `KeyLocked` if a read has changed, or may change before the commit. `template` is the
    /// step without keys and spans.
    pub(super) async fn check(
        &self,
        dispatcher: &Dispatcher,
        template: &CheckReads,
        budget: Budget,
    ) -> Result<(), Failure> {
        let step = |keys| Kind::CheckReads(CheckReads { keys, ..template.clone() });
        let keys = for_each_key_batch(dispatcher, &self.keys, budget, &step);
        let step = |start: &Bytes, end: &Bytes| {
            let span = transaction_step::Span { start: start.clone(), end: end.clone() };
            Kind::CheckReads(CheckReads { spans: vec![span], ..template.clone() })
        };
        let spans = for_each_range(dispatcher, &self.spans, budget, &step);
        futures::future::try_join(keys, spans).await.map(drop)
    }
}

/// The higher of two bounds.
fn higher(a: KeyBound, b: KeyBound) -> KeyBound {
    let is_further = match (&a, &b) {
        (KeyBound::Excluded(end), _) if end.is_empty() => true,
        (_, KeyBound::Excluded(end)) if end.is_empty() => false,
        (KeyBound::Included(a) | KeyBound::Excluded(a), KeyBound::Excluded(b)) => a >= b,
        (KeyBound::Included(a), KeyBound::Included(b)) => a >= b,
        (KeyBound::Excluded(a), KeyBound::Included(b)) => a > b,
    };
    if is_further { a } else { b }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::WriteOp;

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    fn span(start: &'static str, end: &'static str) -> Span<Bytes> {
        Span { start: bytes(start), end: bytes(end) }
    }

    #[test]
    fn the_bounds_of_a_step_include_its_reads() {
        let around = |keys: &[&'static str], spans: &[(&'static str, &'static str)]| {
            let keys = keys.iter().map(|key| bytes(key)).collect();
            let spans = spans.iter().map(|(start, end)| span(start, end)).collect();
            ReadSet { keys, spans }.extend_bounds(bytes("m"), KeyBound::Included(bytes("n")))
        };
        assert_eq!(around(&["a", "m"], &[]), (bytes("a"), KeyBound::Included(bytes("n"))));
        assert_eq!(around(&["z"], &[("b", "c")]), (bytes("b"), KeyBound::Included(bytes("z"))));
        assert_eq!(around(&["x"], &[("p", "x")]), (bytes("m"), KeyBound::Included(bytes("x"))));
        assert_eq!(around(&["x"], &[("p", "xa")]), (bytes("m"), KeyBound::Excluded(bytes("xa"))));
        assert_eq!(
            around(&["x"], &[("p", ""), ("q", "r")]),
            (bytes("m"), KeyBound::Excluded(bytes("")))
        );
    }

    #[test]
    fn written_keys_need_no_read_check() {
        let write = |key| Write { key: bytes(key), write_op: WriteOp::Delete, ttl_ms: 0 };
        let reads = ReadSet { keys: vec![bytes("a"), bytes("b"), bytes("c")], spans: Vec::new() };
        let left = reads.without_written(&mut [write("a"), write("c"), write("d")]);
        assert_eq!(left.keys, [bytes("b")]);
    }
}
