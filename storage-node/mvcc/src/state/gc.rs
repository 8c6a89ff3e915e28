//! The safe points of a range: the versions below which its keys may have lost their history.
//!
//! A range has one safe point for all its keys, and higher ones for some spans. After `reclaim logs/` at version 90 in a
//! range that was collected at 20, the record is `20, [logs/, logs0) = 90`: a read at 50 is refused for `logs/1` and
//! served for `orders/1`. The span is dropped when the safe point of the range reaches 90.
//!
//! Invariant: the safe point of a key never decreases.

use super::{FORMAT, GC_STATE, RangeRecord, range_key};
use crate::Result;
use crate::codec::{Reader, put_bytes, seal, unseal};
use bytes::Bytes;
use rangedb_engine::Family;
use rangedb_types::{RangeId, Span, Timestamp, invariant};

/// The format of a record with spans. It belongs to feature level 2.
const FORMAT_WITH_SPANS: u8 = 2;
/// The maximum size of the spans in a record. Beyond it the oldest safe point of a span becomes that of the range.
const SPANS_BYTES_MAX: usize = 64 << 10;
/// The size of a span besides its keys.
const SPAN_OVERHEAD_BYTES: usize = 16;

/// The safe points of garbage collection: reads below them are refused. They are written before any version below them
/// is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcState {
    /// Of all keys.
    safe_point: Timestamp,
    /// Above `safe_point`. They may overlap, and reach beyond the range.
    spans: Vec<(Span, Timestamp)>,
}

impl GcState {
    /// One safe point for all keys.
    pub const fn new(safe_point: Timestamp) -> Self {
        Self { safe_point, spans: Vec::new() }
    }

    /// The highest safe point of some keys.
    pub fn of_keys(&self, keys: &[Bytes]) -> Timestamp {
        self.highest(|span| keys.iter().any(|key| span.contains(key)))
    }

    /// The highest safe point of the keys in a span.
    pub fn of_span(&self, keys: &Span) -> Timestamp {
        self.highest(|span| span.overlaps(keys))
    }

    /// The highest safe point of the keys in some spans.
    pub fn of_spans(&self, keys: &[Span]) -> Timestamp {
        self.highest(|span| keys.iter().any(|keys| span.overlaps(keys)))
    }

    /// The highest safe point of some keys; `has_key` tells whether a span contains one of them.
    pub fn highest(&self, has_key: impl Fn(&Span) -> bool) -> Timestamp {
        let spans = self.spans.iter().filter(|(span, _)| has_key(span));
        spans.map(|(_, version)| *version).fold(self.safe_point, Timestamp::max)
    }

    /// The safe points of the spans that have one of their own.
    pub fn span_safe_points(&self) -> impl Iterator<Item = Timestamp> {
        self.spans.iter().map(|(_, version)| *version)
    }

    /// The same with a single safe point, as feature level 1 stores it.
    pub fn without_spans(&self) -> Self {
        Self::new(self.highest(|_| true))
    }

    /// Raises the safe point of the keys in `span`, in a range with these bounds.
    pub fn raise(&mut self, range: &Span, span: &Span, version: Timestamp) {
        let Some(span) = range.intersect(span) else { return };
        if span == *range || version <= self.safe_point {
            return self.raise_all(version);
        }
        if self.has_reached(&span, version) {
            return;
        }
        self.spans.retain(|(known, at)| *at > version || !span.covers(known));
        self.spans.push((span.clone(), version));
        while self.spans_bytes() > SPANS_BYTES_MAX {
            let oldest = self.span_safe_points().min().expect("the spans have a size");
            self.raise_all(oldest);
        }
        invariant!(self.has_reached(&span, version), "making room lowers no safe point");
    }

    /// True if one safe point of at least `version` covers the whole span.
    fn has_reached(&self, span: &Span, version: Timestamp) -> bool {
        version <= self.safe_point
            || self.spans.iter().any(|(known, at)| *at >= version && known.covers(span))
    }

    /// Raises the safe points of the keys in `part` to those of another record, in a range with these bounds.
    pub fn raise_to(&mut self, range: &Span, part: &Span, other: &Self) {
        self.raise(range, part, other.safe_point);
        for (span, version) in &other.spans {
            if let Some(span) = span.intersect(part) {
                self.raise(range, &span, *version);
            }
        }
    }

    /// The safe points of a merged range, whose right part begins at `middle`. Every key keeps its own.
    pub fn merged(left: &Self, middle: &[u8], right: &Self) -> Self {
        let mut merged = Self::new(left.safe_point.min(right.safe_point));
        merged.raise_to(&Span::all(), &Span { start: Vec::new(), end: middle.to_vec() }, left);
        merged.raise_to(&Span::all(), &Span { start: middle.to_vec(), end: Vec::new() }, right);
        merged
    }

    fn raise_all(&mut self, version: Timestamp) {
        self.safe_point = self.safe_point.max(version);
        self.spans.retain(|(_, at)| *at > version);
    }

    fn spans_bytes(&self) -> usize {
        let size = |span: &Span| span.start.len() + span.end.len() + SPAN_OVERHEAD_BYTES;
        self.spans.iter().map(|(span, _)| size(span)).sum()
    }
}

impl RangeRecord for GcState {
    fn key(range_id: RangeId) -> Vec<u8> {
        range_key(range_id, GC_STATE)
    }

    fn encode(&self) -> Vec<u8> {
        let mut record = vec![if self.spans.is_empty() { FORMAT } else { FORMAT_WITH_SPANS }];
        record.extend_from_slice(&self.safe_point.0.to_be_bytes());
        for (span, version) in &self.spans {
            put_bytes(&mut record, &span.start);
            put_bytes(&mut record, &span.end);
            record.extend_from_slice(&version.0.to_be_bytes());
        }
        seal(record)
    }

    fn decode(record: &[u8]) -> Result<Self> {
        Reader::with_format(Family::Meta, record, FORMAT_WITH_SPANS)?;
        let mut reader = Reader::new(Family::Meta, unseal(Family::Meta, record)?);
        let has_spans = reader.u8()? == FORMAT_WITH_SPANS;
        let mut state = Self::new(Timestamp(reader.u64()?));
        while has_spans && reader.remaining() > 0 {
            let span = Span { start: reader.bytes()?.to_vec(), end: reader.bytes()?.to_vec() };
            state.spans.push((span, Timestamp(reader.u64()?)));
        }
        reader.end()?;
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reclaimed(safe_point: u64, prefixes: &[(&str, u64)]) -> GcState {
        let mut state = GcState::new(Timestamp(safe_point));
        for (prefix, version) in prefixes {
            state.raise(&Span::all(), &Span::of_prefix(prefix.as_bytes()), Timestamp(*version));
        }
        state
    }

    fn of<const N: usize>(state: &GcState, keys: [&'static str; N]) -> [u64; N] {
        keys.map(|key| state.of_keys(&[key.into()]).0)
    }

    #[test]
    fn a_span_has_its_own_safe_point_until_the_range_reaches_it() {
        let state = reclaimed(20, &[("b/", 50), ("b/x", 90), ("b/", 70), ("b/y", 60), ("c", 10)]);
        assert_eq!(of(&state, ["a", "b/", "b/x", "b/y", "b0", "c"]), [20, 70, 90, 70, 20, 20]);
        assert_eq!((state.spans.len(), state.of_span(&Span::all())), (2, Timestamp(90)));
        assert_eq!(state.without_spans(), reclaimed(90, &[]));
        assert_eq!(reclaimed(20, &[("b/", 50), ("", 50)]), reclaimed(50, &[]));
    }

    #[test]
    fn keys_keep_their_safe_points_in_a_merge() {
        // A split has copied the spans of the other side, too.
        let (left, right) = (reclaimed(20, &[("b", 50), ("x", 30)]), reclaimed(40, &[("y", 60)]));
        let merged = GcState::merged(&left, b"m", &right);
        assert_eq!(of(&merged, ["a", "b", "l", "m", "x", "y"]), [20, 50, 20, 40, 40, 60]);
    }

    #[test]
    fn the_oldest_spans_make_room_and_no_safe_point_decreases() {
        let prefix = |number: u64| format!("{number:0>1000}");
        let mut state = GcState::default();
        for number in 1..=100 {
            let span = Span::of_prefix(prefix(number).as_bytes());
            state.raise(&Span::all(), &span, Timestamp(number));
        }
        assert_eq!((state.safe_point, state.spans.len()), (Timestamp(68), 32));
        assert!((1..=100).all(|number| state.of_keys(&[prefix(number).into()]).0 >= number));
    }

    #[test]
    fn only_a_record_with_spans_has_the_second_format() {
        assert_eq!(reclaimed(20, &[]).encode(), crate::state::encode_number(20));
        let state = reclaimed(20, &[("b/", 50), ("c", 60)]);
        let record = state.encode();
        assert_eq!((record[0], GcState::decode(&record)), (2, Ok(state)));
        assert!((0..record.len()).all(|length| GcState::decode(&record[..length]).is_err()));
    }
}
