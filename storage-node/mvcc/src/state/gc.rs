//! The safe points of a range: the versions below which its keys may have lost their history.
//!
//! A range has one safe point for all its keys, and higher ones for some spans. After `reclaim logs/` at version 90 in a
//! range that was collected at 20, the record is `20, [logs/, logs0) = 90`: a read at 50 is refused for `logs/1` and
//! served for `orders/1`. The span is dropped when the safe point of the range reaches 90.
//!
//! Each key also has a newest discarded version, above which all its changes are still stored. That is its safe point,
//! except in spans for which garbage collection has tracked what it removed. If a pass at 90 removes only the version 30
//! from such a span, the changes after 50 are served, although a read at 50 is refused.
//!
//! Some reads ignore both versions in [erased spans](super::erased_spans).
//!
//! Invariant: neither version of a key ever decreases.

use super::erased_spans::ErasedSpans;
use super::span_versions::SpanVersions;
use super::{FORMAT, GC_STATE, RangeRecord, range_key};
use crate::Result;
use crate::codec::{Reader, put_bytes, seal, unseal};
use bytes::Bytes;
use rangedb_engine::Family;
use rangedb_types::{RangeId, Span, Timestamp};

/// The format of a record with spans. It belongs to feature level 2.
const FORMAT_WITH_SPANS: u8 = 2;
/// The format of a record whose newest discarded versions are not its safe points. It belongs to feature level 3.
const FORMAT_WITH_DISCARDED: u8 = 3;
/// The format of a record with erased spans. It belongs to feature level 6.
const FORMAT_WITH_ERASED: u8 = 4;

/// The safe points of garbage collection, below which reads are refused, and the newest discarded versions, below which
/// histories are refused. Both are written before the versions are removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcState {
    safe_points: SpanVersions,
    /// Equal to `safe_points` unless a span was tracked, because every other operation does the same to both.
    discarded: SpanVersions,
    erased: ErasedSpans,
}

impl GcState {
    /// One safe point for all keys.
    pub const fn new(safe_point: Timestamp) -> Self {
        Self {
            safe_points: SpanVersions::new(safe_point),
            discarded: SpanVersions::new(safe_point),
            erased: ErasedSpans { spans: Vec::new() },
        }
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
        self.safe_points.highest(has_key)
    }

    /// A version above which no change of the keys in some spans was removed.
    pub fn newest_discarded(&self, keys: &[Span]) -> Timestamp {
        let discarded = self.discarded.highest(|span| keys.iter().any(|keys| span.overlaps(keys)));
        discarded.min(self.of_spans(keys))
    }

    /// As [`Self::of_spans`], for a read to which erased spans appear as deleted.
    pub fn of_unerased(&self, keys: &[Span]) -> Timestamp {
        self.erased.highest_outside(&self.safe_points, keys)
    }

    /// As [`Self::newest_discarded`], for a history that reports erased spans as deleted.
    pub fn newest_discarded_unerased(&self, keys: &[Span]) -> Timestamp {
        self.erased.highest_outside(&self.discarded, keys).min(self.of_unerased(keys))
    }

    /// Parts of the erased spans, each with a version at or below which it has none. They may overlap. Every key is in
    /// one whose version is its newest discarded one, unless it has lost versions since its erasure.
    pub fn erased_parts(&self) -> Vec<(Span, Timestamp)> {
        [self.erased.parts(&self.discarded), self.erased.parts(&self.safe_points)].concat()
    }

    /// Records that a span has no version at or below `version`, and can get none.
    pub fn erase(&mut self, span: &Span, version: Timestamp) {
        self.erased.add(span.clone(), version);
    }

    /// The safe points of the spans that have one of their own.
    pub fn span_safe_points(&self) -> impl Iterator<Item = Timestamp> {
        self.safe_points.spans.iter().map(|(_, version)| *version)
    }

    /// True if the safe point of `span` can be raised without that of any other key.
    pub fn has_room_for(&self, span: &Span) -> bool {
        self.safe_points.has_room_for(span)
    }

    /// True if a merge with the range of `other` raises the safe point of no key.
    pub fn has_room_for_merge(&self, other: &Self) -> bool {
        self.safe_points.has_room_for_merge(&other.safe_points)
    }

    /// The same with a single safe point, as feature level 1 stores it.
    pub fn without_spans(&self) -> Self {
        Self::new(self.highest(|_| true))
    }

    /// Raises the safe point of the keys in `span`, and their newest discarded version unless they are `tracked`.
    /// Those spans are disjoint and in key order.
    pub fn raise(&mut self, span: &Span, version: Timestamp, tracked: &[Span]) {
        self.safe_points.raise(&Span::all(), span, version);
        for untracked in span.clone().without(tracked) {
            self.raise_discarded(&untracked, version);
        }
    }

    /// Raises the newest discarded version of the keys in `span`.
    pub fn raise_discarded(&mut self, span: &Span, version: Timestamp) {
        self.discarded.raise(&Span::all(), span, version);
    }

    /// Raises the versions of all keys to those of another record, in a range with these bounds.
    pub fn raise_to(&mut self, range: &Span, other: &Self) {
        self.safe_points.raise_to(range, range, &other.safe_points);
        self.discarded.raise_to(range, range, &other.discarded);
        self.erased.add_all(&other.erased, range, self.safe_points.base);
    }

    /// The record of a merged range, whose right part begins at `middle`. Every key keeps its own versions.
    pub fn merged(left: &Self, middle: &[u8], right: &Self) -> Self {
        let mut erased = ErasedSpans::default();
        for (state, start, end) in [(left, &[][..], middle), (right, middle, &[][..])] {
            let part = Span { start: start.to_vec(), end: end.to_vec() };
            erased.add_all(&state.erased, &part, Timestamp::ZERO);
        }
        Self {
            erased,
            safe_points: SpanVersions::merged(&left.safe_points, middle, &right.safe_points),
            discarded: SpanVersions::merged(&left.discarded, middle, &right.discarded),
        }
    }
}

impl RangeRecord for GcState {
    fn key(range_id: RangeId) -> Vec<u8> {
        range_key(range_id, GC_STATE)
    }

    fn encode(&self) -> Vec<u8> {
        let mut record = Vec::new();
        if !self.erased.spans.is_empty() {
            record.push(FORMAT_WITH_ERASED);
            put_bytes(&mut record, &self.erased.encode());
            put_bytes(&mut record, &self.discarded.encode());
        } else if self.discarded == self.safe_points {
            record.push(if self.safe_points.spans.is_empty() { FORMAT } else { FORMAT_WITH_SPANS });
        } else {
            record.push(FORMAT_WITH_DISCARDED);
            put_bytes(&mut record, &self.discarded.encode());
        }
        record.extend(self.safe_points.encode());
        seal(record)
    }

    fn decode(record: &[u8]) -> Result<Self> {
        Reader::with_format(Family::Meta, record, FORMAT_WITH_ERASED)?;
        let mut reader = Reader::new(Family::Meta, unseal(Family::Meta, record)?);
        let state = match reader.u8()? {
            FORMAT => Self::new(Timestamp(reader.u64()?)),
            FORMAT_WITH_SPANS => {
                let safe_points = SpanVersions::decode(&mut reader)?;
                Self { discarded: safe_points.clone(), safe_points, erased: ErasedSpans::default() }
            }
            format => {
                let erased = if format == FORMAT_WITH_ERASED {
                    ErasedSpans::decode(&mut Reader::new(Family::Meta, reader.bytes()?))?
                } else {
                    ErasedSpans::default()
                };
                let mut first = Reader::new(Family::Meta, reader.bytes()?);
                let discarded = SpanVersions::decode(&mut first)?;
                Self { discarded, erased, safe_points: SpanVersions::decode(&mut reader)? }
            }
        };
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
            state.raise(&Span::of_prefix(prefix.as_bytes()), Timestamp(*version), &[]);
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
        assert_eq!(
            (state.safe_points.spans.len(), state.of_span(&Span::all())),
            (2, Timestamp(90))
        );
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
            state.raise(&span, Timestamp(number), &[]);
        }
        assert_eq!((state.safe_points.base, state.safe_points.spans.len()), (Timestamp(68), 32));
        assert!((1..=100).all(|number| state.of_keys(&[prefix(number).into()]).0 >= number));
    }

    #[test]
    fn spans_for_which_there_is_room_leave_other_keys_their_history_also_in_a_merge() {
        let span =
            |side: &str, number: u64| Span::of_prefix(format!("{side}{number:0>999}").as_bytes());
        let [left, right] = ["a", "z"].map(|side| {
            let mut state = GcState::default();
            for number in 1..=100 {
                if state.has_room_for(&span(side, number)) {
                    state.raise(&span(side, number), Timestamp(number), &[]);
                }
            }
            assert_eq!(state.safe_points.spans.len(), 16);
            assert!(state.has_room_for(&span(side, 1)), "a reclaim can be repeated");
            state
        });
        assert_eq!(of(&GcState::merged(&left, b"m", &right), ["b", "y"]), [0, 0]);
        assert!(!left.has_room_for_merge(&right), "a third range would not fit");
        assert!(left.has_room_for_merge(&GcState::default()));
    }

    #[test]
    fn an_erased_span_hides_its_safe_point_from_reads_until_it_loses_newer_versions() {
        let (tenants, acme) = ([Span::of_prefix(b"t/")], Span::of_prefix(b"t/a/"));
        let oldest = |state: &GcState| {
            [state.of_unerased(&tenants), state.newest_discarded_unerased(&tenants)].map(|it| it.0)
        };
        let mut state = reclaimed(20, &[("t/a/x", 40), ("t/a/", 90)]);
        assert_eq!(oldest(&state), [90, 90]);
        state.erase(&acme, Timestamp(90));
        assert_eq!((oldest(&state), of(&state, ["t/a/1"])), ([20, 20], [90]));
        let record = state.encode();
        assert_eq!((record[0], GcState::decode(&record)), (4, Ok(state.clone())));
        assert_eq!(oldest(&GcState::merged(&state, b"t/a/m", &state)), [20, 20]);
        let other_half = reclaimed(20, &[("t/a/", 90)]);
        assert_eq!(oldest(&GcState::merged(&state, b"t/a/m", &other_half)), [90, 90]);

        state.raise(&Span::of_prefix(b"t/a/x"), Timestamp(95), &[]);
        assert_eq!(oldest(&state), [95, 95]);
        state.raise_to(&Span::all(), &GcState::new(Timestamp(99)));
        assert_eq!(state, GcState::new(Timestamp(99)));
    }

    /// A record of an older format at 20, after a pass at 90 that has tracked the prefix `k`.
    fn tracked(newest: u64) -> GcState {
        let (mut pass, spans) = (GcState::default(), [Span::of_prefix(b"k")]);
        pass.raise(&Span::all(), Timestamp(90), &spans);
        pass.raise_discarded(&spans[0], Timestamp(newest));
        let mut state = GcState::decode(&crate::state::encode_numbers(&[20])).unwrap();
        state.raise_to(&Span::all(), &pass);
        state
    }

    fn discarded(state: &GcState) -> [u64; 4] {
        ["a", "k1", "k9", "l"].map(|key| state.newest_discarded(&[Span::of_key(key.as_bytes())]).0)
    }

    #[test]
    fn only_tracked_keys_have_a_history_below_the_safe_point() {
        assert_eq!(discarded(&tracked(0)), [90, 20, 20, 90]);
        let mut state = tracked(30);
        state.raise_to(&Span::all(), &tracked(25));
        assert_eq!((discarded(&state), of(&state, ["k1"])), ([90, 30, 30, 90], [90]));
        let record = state.encode();
        assert_eq!((record[0], GcState::decode(&record)), (3, Ok(state.clone())));

        state.raise(&Span::of_prefix(b"k9"), Timestamp(70), &[]);
        assert_eq!(discarded(&state), [90, 30, 70, 90]);
        state.raise(&Span::all(), Timestamp(95), &[]);
        assert_eq!(state.encode(), crate::state::encode_numbers(&[95]));
    }

    #[test]
    fn keys_keep_their_newest_discarded_versions_in_a_merge() {
        let merged = |left, right| discarded(&GcState::merged(&left, b"k5", &right));
        assert_eq!(merged(tracked(30), tracked(50)), [90, 30, 50, 90]);
        assert_eq!(merged(tracked(50), tracked(30)), [90, 50, 30, 90]);
        assert_eq!(merged(tracked(30), reclaimed(60, &[])), [90, 30, 60, 60]);
    }

    #[test]
    fn only_a_record_with_spans_has_the_second_format() {
        assert_eq!(reclaimed(20, &[]).encode(), crate::state::encode_numbers(&[20]));
        let state = reclaimed(20, &[("b/", 50), ("c", 60)]);
        let record = state.encode();
        assert_eq!((record[0], GcState::decode(&record)), (2, Ok(state)));
        assert!((0..record.len()).all(|length| GcState::decode(&record[..length]).is_err()));
    }
}
