//! The encoding of keys in the engine: the engine's order is the order of the user keys and, within one key,
//! the newest version comes first.
//!
//! An encoded key is `k`, the key with every 0x00 written as 0x00 0xFF, and the terminator
//! 0x00 0x01. No encoded key is a prefix of another, so versions may follow it.

use crate::{MvccError, Result};
use rangedb_engine::{Family, VERSION_BYTES};
use rangedb_types::{Span, Timestamp};

/// The first byte of every encoded key.
pub const KEY_SPACE: u8 = b'k';
/// The exclusive upper bound of all encoded keys.
pub const KEY_SPACE_END: u8 = KEY_SPACE + 1;

const ESCAPED_ZERO: u8 = 0xff;
const TERMINATOR: u8 = 0x01;

/// The encoded keys `[lower, upper)`, in any family. `upper` is never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpanBounds {
    pub lower: Vec<u8>,
    pub upper: Vec<u8>,
}

/// A contiguous part of one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FamilySpan {
    pub family: Family,
    pub lower: Vec<u8>,
    pub upper: Vec<u8>,
}

/// The bounds of all records that belong to keys of `span`. They are the same in the families data, lock,
/// write and range tombstone.
pub fn bounds(span: &Span) -> SpanBounds {
    let upper = if span.end.is_empty() { vec![KEY_SPACE_END] } else { encode_key(&span.end) };
    SpanBounds { lower: encode_key(&span.start), upper }
}

/// The encoded key, with room for a version.
pub fn encode_key(key: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(key.len() + 3 + VERSION_BYTES);
    encode_key_into(key, &mut encoded);
    encoded
}

/// Appends the encoded key.
pub fn encode_key_into(key: &[u8], encoded: &mut Vec<u8>) {
    encoded.push(KEY_SPACE);
    let mut parts = key.split(|&byte| byte == 0);
    if let Some(first) = parts.next() {
        encoded.extend_from_slice(first);
    }
    for part in parts {
        encoded.extend_from_slice(&[0, ESCAPED_ZERO]);
        encoded.extend_from_slice(part);
    }
    encoded.extend_from_slice(&[0, TERMINATOR]);
}

/// The encoding of the smallest key above an encoded one, which is that key with a zero byte appended.
pub(crate) fn next_encoded(encoded: &[u8]) -> Vec<u8> {
    let unterminated = encoded.strip_suffix(&[TERMINATOR]).unwrap_or(encoded);
    [unterminated, &[ESCAPED_ZERO, 0, TERMINATOR]].concat()
}

/// Decodes a key without a version.
pub fn decode_key(family: Family, encoded: &[u8]) -> Result<Vec<u8>> {
    let mut key = Vec::with_capacity(encoded.len().saturating_sub(1));
    decode_key_into(family, encoded, &mut key)?;
    Ok(key)
}

/// Appends the decoded key.
pub(crate) fn decode_key_into(family: Family, encoded: &[u8], key: &mut Vec<u8>) -> Result<()> {
    let damaged = |detail| MvccError::Damaged { family, detail };
    let mut rest = match encoded.split_first() {
        Some((&KEY_SPACE, rest)) => rest,
        _ => return Err(damaged("the key has the wrong first byte")),
    };
    loop {
        let zero = rest
            .iter()
            .position(|&byte| byte == 0)
            .ok_or_else(|| damaged("the key has no terminator"))?;
        key.extend_from_slice(&rest[..zero]);
        match rest.get(zero + 1) {
            Some(&ESCAPED_ZERO) => key.push(0),
            Some(&TERMINATOR) if rest.len() == zero + 2 => return Ok(()),
            _ => return Err(damaged("the key has an invalid escape sequence")),
        }
        rest = &rest[zero + 2..];
    }
}

/// Encodes a version as the suffix of a key: complemented, so that newer versions sort first.
pub const fn encode_version(version: Timestamp) -> [u8; VERSION_BYTES] {
    (!version.0).to_be_bytes()
}

/// Decodes the version suffix of a key.
pub const fn decode_version(bytes: [u8; VERSION_BYTES]) -> Timestamp {
    Timestamp(!u64::from_be_bytes(bytes))
}

/// An encoded key with a version. The version is the start timestamp in the data family, the commit timestamp
/// in the write family, and the timestamp of the deletion in the range tombstone family (whose key is the start
/// of the span).
pub fn versioned_key(key: &[u8], version: Timestamp) -> Vec<u8> {
    let mut encoded = encode_key(key);
    encoded.extend_from_slice(&encode_version(version));
    encoded
}

/// Splits a key of a versioned family into the encoded key and the version.
pub fn split_version(family: Family, key: &[u8]) -> Result<(&[u8], Timestamp)> {
    key.split_last_chunk::<VERSION_BYTES>()
        .map(|(encoded, version)| (encoded, decode_version(*version)))
        .ok_or(MvccError::Damaged { family, detail: "the key is too short to hold a version" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn few_bytes() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0u8, 1, 2, b'k', 0xfe, 0xff]), 0..6)
    }

    proptest! {
        #[test]
        fn encoded_keys_round_trip_and_keep_their_order(a in few_bytes(), b in few_bytes()) {
            let (ea, eb) = (encode_key(&a), encode_key(&b));
            prop_assert_eq!(decode_key(Family::Lock, &ea).expect("own encoding"), a.clone());
            prop_assert_eq!(ea.cmp(&eb), a.cmp(&b));
            prop_assert!(a == b || !ea.starts_with(&eb));
        }

        #[test]
        fn versions_of_a_key_are_adjacent_newest_first(
            a in few_bytes(), b in few_bytes(), x: u64, y: u64,
        ) {
            let (va, vb) = (versioned_key(&a, Timestamp(x)), versioned_key(&b, Timestamp(y)));
            prop_assert_eq!(va.cmp(&vb), a.cmp(&b).then(y.cmp(&x)));
        }

        #[test]
        fn bounds_contain_exactly_the_keys_of_the_span(
            start in few_bytes(), end in few_bytes(), key in few_bytes(), version: u64,
        ) {
            prop_assume!(end.is_empty() || start < end);
            let span = Span { start, end };
            let encoded_span = bounds(&span);
            let encoded = versioned_key(&key, Timestamp(version));
            prop_assert_eq!(
                encoded_span.lower <= encoded && encoded < encoded_span.upper,
                span.contains(&key)
            );
        }
    }

    #[test]
    fn invalid_keys_are_reported_as_damage() {
        for broken in [&b""[..], b"k", b"ka", b"ka\0", b"ka\0\x02", b"xa\0\x01", b"ka\0\x01b"] {
            let error = decode_key(Family::Write, broken).expect_err("not a key");
            assert!(matches!(error, MvccError::Damaged { .. }), "{broken:?}");
        }
        assert!(split_version(Family::Write, b"short").is_err());
    }
}
