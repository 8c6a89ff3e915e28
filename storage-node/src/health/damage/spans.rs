//! The spans that placement is asked to make ranges of their own. Pure.
//!
//! Invariant: bounds are only rounded outwards, so a range that lies outside of a span has none of its damaged records.

use rangedb_engine::{DamagedFile, Family};
use rangedb_mvcc::key::decode_key;
use rangedb_types::Span;
use rangedb_types::key::{SYSTEM_PREFIX, is_system_key, next_key, prefix_end};
use rangedb_types::limits::KEY_BYTES_MAX;

/// Maximum number of reported spans of each kind: of files, of outvoted slices, and of marked replicas.
pub(super) const SPANS_MAX: usize = 16;

/// The bytes that end an encoded key, and occur nowhere else in it.
const KEY_TERMINATOR: [u8; 2] = [0, 1];

/// The keys that are split off before a file is removed. `None` if its replicas are replaced whole: a split would have
/// to read range tombstones, and the other two families are not ordered by keys.
pub(super) fn of_file(file: &DamagedFile) -> Option<Span> {
    if !matches!(file.family, Family::Data | Family::Lock | Family::Write) {
        return None;
    }
    // The bounds of a deletion in the file need not be keys, and then count as unbounded.
    let user_key = |stored: &[u8]| {
        let length = stored.windows(2).position(|pair| pair == KEY_TERMINATOR)? + 2;
        decode_key(file.family, &stored[..length]).ok()
    };
    let start = user_key(&file.start).unwrap_or_default();
    let end = user_key(&file.end).map(|last| next_key(&last)).unwrap_or_default();
    Some(with_split_keys(Span { start, end }))
}

/// Widens a span until ranges may begin at its bounds. Clients see those, so they are neither too long nor system keys.
pub(super) fn with_split_keys(Span { mut start, mut end }: Span) -> Span {
    start.truncate(KEY_BYTES_MAX);
    if is_system_key(&start) {
        start.truncate(SYSTEM_PREFIX.len());
        start[SYSTEM_PREFIX.len() - 1] -= 1;
    }
    if end.len() > KEY_BYTES_MAX {
        end = prefix_end(&end[..KEY_BYTES_MAX]);
    }
    if is_system_key(&end) {
        end = prefix_end(SYSTEM_PREFIX);
    }
    Span { start, end }
}

/// At most [`SPANS_MAX`] spans that cover these ranges. Placement merges nothing inside a span, so neighbours need only
/// one.
pub(super) fn covering(mut ranges: Vec<Span>) -> Vec<Span> {
    ranges.sort();
    let mut spans: Vec<Span> = Vec::new();
    for range in ranges {
        let is_full = spans.len() == SPANS_MAX;
        let joined = spans.pop_if(|last| is_full || last.end == range.start);
        spans.push(joined.into_iter().fold(range, Span::hull));
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_mvcc::key::{KEY_SPACE_END, bounds, encode_key, versioned_key};
    use rangedb_types::Timestamp;

    fn span(start: &str, end: &str) -> Span {
        Span { start: start.into(), end: end.into() }
    }

    fn file(first: &[u8], last: &[u8]) -> DamagedFile {
        // The bytes of this version contain a terminator.
        let stored = |key| versioned_key(key, Timestamp(!1));
        let end = [stored(last), vec![0]].concat();
        DamagedFile { number: 1, family: Family::Write, start: stored(first), end }
    }

    #[test]
    fn the_span_of_a_file_has_all_versions_of_its_first_and_last_key() {
        assert_eq!(of_file(&file(b"c\0\x01", b"g")), Some(span("c\0\x01", "g\0")));
        let deletion =
            DamagedFile { start: encode_key(b""), end: vec![KEY_SPACE_END, 0], ..file(b"", b"") };
        assert_eq!(of_file(&deletion), Some(Span::all()));
        for family in [Family::RangeTombstone, Family::Meta, Family::Expiry] {
            assert_eq!(of_file(&DamagedFile { family, ..file(b"c", b"g") }), None);
        }
    }

    #[test]
    fn bounds_are_rounded_outwards_to_keys_that_a_client_may_name() {
        let longest = |prefix: &[u8], fill| {
            [prefix.to_vec(), vec![fill; KEY_BYTES_MAX - prefix.len()]].concat()
        };
        let keys = [
            longest(b"", 0),
            longest(b"_.", 0xff),
            b"_/".to_vec(),
            longest(b"_/", 7),
            b"_/users".to_vec(),
            b"m".to_vec(),
            [longest(b"m", 7), vec![7]].concat(),
            longest(b"", 0xff),
        ];
        for (at, first) in keys.iter().enumerate() {
            for last in &keys[at..] {
                let file = file(first, last);
                let span = of_file(&file).unwrap();
                assert!(bounds(&span).lower <= file.start && file.end <= bounds(&span).upper);
                for bound in [span.start, span.end] {
                    assert!(bound.len() <= KEY_BYTES_MAX && !is_system_key(&bound));
                }
            }
        }
        assert_eq!(with_split_keys(span("_/a", "_/b")), span("_.", "_0"));
    }

    #[test]
    fn any_number_of_marked_ranges_is_covered_by_few_spans() {
        let ranges = vec![span("x", ""), span("c", "e"), span("", "c")];
        assert_eq!(covering(ranges), [span("", "e"), span("x", "")]);
        let apart: Vec<_> = (1..100).map(|first| Span::of_key(&[first])).collect();
        let spans = covering(apart.clone());
        assert_eq!(spans.len(), SPANS_MAX);
        assert!(apart.iter().all(|range| spans.iter().any(|span| span.covers(range))));
    }
}
