//! The digest with which nodes report the parts of a key space that they have measured (`KeyspaceUse.coverage`).

use rangedb_types::Span;

/// The digest of a span. The wrapping sum of the digests of adjacent spans is the digest of their union, because the
/// inner bounds cancel out. A gap or an overlap gives another sum.
pub fn coverage(span: &Span) -> u64 {
    hash(&span.end).wrapping_sub(hash(&span.start))
}

/// Part of the wire format. It must not be linear: a gap and an overlap of similar keys would cancel out.
fn hash(key: &[u8]) -> u64 {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    let mix = |state: u64| (state ^ (state >> 29)).wrapping_mul(ODD).rotate_left(31);
    key.iter().fold(ODD, |state, byte| mix(mix(state ^ u64::from(*byte))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_spans_without_gap_and_overlap_add_up_to_the_whole() {
        let sum = |spans: &[(&str, &str)]| {
            let of = |&(start, end): &(&str, &str)| {
                coverage(&Span { start: start.into(), end: end.into() })
            };
            spans.iter().map(of).fold(0, u64::wrapping_add)
        };
        let whole = sum(&[("a", "d")]);
        assert_eq!(sum(&[("b", "d"), ("a", "b")]), whole);
        assert_ne!(sum(&[("a", "b"), ("c", "d")]), whole);
        assert_ne!(sum(&[("a", "c"), ("b", "d")]), whole);
        assert_ne!(sum(&[("a", "b"), ("a", "b"), ("c", "d")]), whole);
    }
}
