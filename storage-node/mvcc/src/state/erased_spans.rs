//! The spans of a range in which a reclaim has left no version at all.
//!
//! A read below a safe point is refused because it could miss a version, and find an older one instead. In an erased
//! span it finds nothing, at every version, so it may be served: the keys appear as deleted.
//!
//! Invariant: an erased span has no version at or below its own. Dropping one is always safe, because its safe point
//! stays.

use super::span_versions::{SPANS_BYTES_MAX, SpanVersions, span_bytes};
use crate::Result;
use crate::codec::Reader;
use rangedb_types::{Span, Timestamp};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ErasedSpans {
    /// Each with the safe point that it had when it was erased. They may overlap, and reach beyond the range.
    pub spans: Vec<(Span, Timestamp)>,
}

impl ErasedSpans {
    /// Adds a span. The oldest ones make room.
    pub fn add(&mut self, span: Span, version: Timestamp) {
        if self.spans.iter().any(|(known, at)| *at >= version && known.covers(&span)) {
            return;
        }
        self.spans.retain(|(known, at)| *at > version || !span.covers(known));
        let place = self.spans.partition_point(|(_, at)| *at <= version);
        self.spans.insert(place, (span, version));
        while self.spans.iter().map(|(span, _)| span_bytes(span)).sum::<usize>() > SPANS_BYTES_MAX {
            self.spans.remove(0);
        }
    }

    /// Adds what `other` has within `part`, unless all keys have a safe point above it: at least `floor`.
    pub fn add_all(&mut self, other: &Self, part: &Span, floor: Timestamp) {
        self.spans.retain(|(_, at)| *at >= floor);
        for (span, version) in other.spans.iter().filter(|(_, at)| *at >= floor) {
            if let Some(span) = span.intersect(part) {
                self.add(span, *version);
            }
        }
    }

    /// The highest of the `versions` of some keys, without the keys that were erased at their version or later.
    pub fn highest_outside(&self, versions: &SpanVersions, keys: &[Span]) -> Timestamp {
        let all = (Span::all(), versions.base);
        let mut highest = Timestamp::ZERO;
        for (span, version) in std::iter::once(&all).chain(&versions.spans) {
            let mut parts = keys.iter().filter_map(|keys| keys.intersect(span));
            if *version > highest && parts.any(|part| !self.covers(part, *version)) {
                highest = *version;
            }
        }
        highest
    }

    /// Where the erased spans overlap those of `versions`, each with the lower of the two versions.
    pub fn parts(&self, versions: &SpanVersions) -> Vec<(Span, Timestamp)> {
        let (all, mut parts) = ((Span::all(), versions.base), Vec::new());
        for (span, version) in std::iter::once(&all).chain(&versions.spans) {
            for (erased, at) in self.spans.iter().filter(|(erased, _)| erased.overlaps(span)) {
                parts.extend(erased.intersect(span).map(|part| (part, Ord::min(*version, *at))));
            }
        }
        parts
    }

    /// True if all keys of the span were erased at this version or later.
    fn covers(&self, span: Span, version: Timestamp) -> bool {
        let mut rest = vec![span];
        for (erased, at) in &self.spans {
            if *at >= version && rest.iter().any(|it| it.overlaps(erased)) {
                let erased = std::slice::from_ref(erased);
                rest = rest.into_iter().flat_map(|it| it.without(erased)).collect();
            }
        }
        rest.is_empty()
    }

    /// In the form of safe points.
    pub fn encode(&self) -> Vec<u8> {
        SpanVersions { base: Timestamp::ZERO, spans: self.spans.clone() }.encode()
    }

    /// Reads all remaining bytes.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self> {
        Ok(Self { spans: SpanVersions::decode(reader)?.spans })
    }
}
