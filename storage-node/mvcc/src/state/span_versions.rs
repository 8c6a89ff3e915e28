//! A version for every key of a range: one for all keys, and higher ones for some spans.
//!
//! Invariant: the version of a key never decreases. To limit the size, it may become higher than was asked for.

use crate::Result;
use crate::codec::{Reader, put_bytes};
use rangedb_types::{Span, Timestamp, invariant};

/// The maximum size of the spans. Beyond it the oldest version of a span becomes that of all keys.
pub(super) const SPANS_BYTES_MAX: usize = 64 << 10;
/// The size of a span besides its keys.
const SPAN_OVERHEAD_BYTES: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SpanVersions {
    /// Of all keys.
    pub base: Timestamp,
    /// Above `base`. They may overlap, and reach beyond the range.
    pub spans: Vec<(Span, Timestamp)>,
}

impl SpanVersions {
    pub const fn new(base: Timestamp) -> Self {
        Self { base, spans: Vec::new() }
    }

    /// The highest version of some keys; `has_key` tells whether a span contains one of them.
    pub fn highest(&self, has_key: impl Fn(&Span) -> bool) -> Timestamp {
        let spans = self.spans.iter().filter(|(span, _)| has_key(span));
        spans.map(|(_, version)| *version).fold(self.base, Timestamp::max)
    }

    /// Raises the version of the keys in `span`, in a range with these bounds.
    pub fn raise(&mut self, range: &Span, span: &Span, version: Timestamp) {
        let Some(span) = range.intersect(span) else { return };
        if span == *range || version <= self.base {
            return self.raise_all(version);
        }
        if self.has_reached(&span, version) {
            return;
        }
        self.spans.retain(|(known, at)| *at > version || !span.covers(known));
        self.spans.push((span.clone(), version));
        while self.spans_bytes() > SPANS_BYTES_MAX {
            let oldest = self.spans.iter().map(|(_, at)| *at).min();
            self.raise_all(oldest.expect("the spans have a size"));
        }
        invariant!(self.has_reached(&span, version), "making room lowers no safe point");
    }

    /// True if a version of `span` replaces another one, or leaves half of the room free, which a merge needs.
    pub fn has_room_for(&self, span: &Span) -> bool {
        self.spans.iter().any(|(known, _)| span.covers(known))
            || self.spans_bytes() + span_bytes(span) <= SPANS_BYTES_MAX / 2
    }

    /// True if the spans of both leave half of the room free, for those that are added until the merge is applied.
    pub fn has_room_for_merge(&self, other: &Self) -> bool {
        self.spans_bytes() + other.spans_bytes() <= SPANS_BYTES_MAX / 2
    }

    /// Raises the versions of the keys in `part` to those of `other`, in a range with these bounds.
    pub fn raise_to(&mut self, range: &Span, part: &Span, other: &Self) {
        self.raise(range, part, other.base);
        for (span, version) in &other.spans {
            if let Some(span) = span.intersect(part) {
                self.raise(range, &span, *version);
            }
        }
    }

    /// Keys below `middle` keep their versions of `left`, and the others those of `right`.
    pub fn merged(left: &Self, middle: &[u8], right: &Self) -> Self {
        let mut merged = Self::new(left.base.min(right.base));
        merged.raise_to(&Span::all(), &Span { start: Vec::new(), end: middle.to_vec() }, left);
        merged.raise_to(&Span::all(), &Span { start: middle.to_vec(), end: Vec::new() }, right);
        merged
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut fields = self.base.0.to_be_bytes().to_vec();
        for (span, version) in &self.spans {
            put_bytes(&mut fields, &span.start);
            put_bytes(&mut fields, &span.end);
            fields.extend_from_slice(&version.0.to_be_bytes());
        }
        fields
    }

    /// Reads all remaining bytes.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self> {
        let mut versions = Self::new(Timestamp(reader.u64()?));
        while reader.remaining() > 0 {
            let span = Span { start: reader.bytes()?.to_vec(), end: reader.bytes()?.to_vec() };
            versions.spans.push((span, Timestamp(reader.u64()?)));
        }
        Ok(versions)
    }

    /// True if one version of at least `version` covers the whole span.
    fn has_reached(&self, span: &Span, version: Timestamp) -> bool {
        version <= self.base
            || self.spans.iter().any(|(known, at)| *at >= version && known.covers(span))
    }

    fn raise_all(&mut self, version: Timestamp) {
        self.base = self.base.max(version);
        self.spans.retain(|(_, at)| *at > version);
    }

    fn spans_bytes(&self) -> usize {
        self.spans.iter().map(|(span, _)| span_bytes(span)).sum()
    }
}

pub(super) const fn span_bytes(span: &Span) -> usize {
    span.start.len() + span.end.len() + SPAN_OVERHEAD_BYTES
}
