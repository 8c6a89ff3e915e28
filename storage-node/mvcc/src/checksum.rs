//! A checksum over the replicated state of a range, for the consistency check between replicas.

use crate::Result;
use crate::state::replicated_spans;
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{RangeDescriptor, Span};
use std::hash::Hasher as _;
use twox_hash::XxHash64;

/// The number of records after which a computation asks again whether its result is wanted.
const POLL_RECORDS: u64 = 1024;

/// The checksum and the size of the replicated state of one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeChecksum {
    pub checksum: u64,
    /// Records of all families. Every version of a key counts.
    pub entries: u64,
    /// Bytes of their keys and values.
    pub bytes: u64,
}

/// Reads the whole range. Two replicas that applied the same log up to the same index have the same checksum,
/// on every machine: it is the xxHash64 (seed 0) over every entry of [`replicated_spans`] in their order, each
/// as family number, key length, value length (32-bit big-endian), key, value.
pub fn checksum(snapshot: &dyn Snapshot, range: &RangeDescriptor) -> Result<RangeChecksum> {
    let sum = slice_checksum(snapshot, range, &range.span, || true)?;
    Ok(sum.expect("the result is always wanted"))
}

/// As [`checksum`], for the records of a part of the range's keys. A range tombstone belongs to its first key.
///
/// Every slice hashes the range's own state, so that no split or merge between two slices can hide it. Only the first
/// slice counts it, so that the sizes of all slices add up to that of the range.
///
/// Ends early with `None` once `is_wanted` returns false.
pub fn slice_checksum(
    snapshot: &dyn Snapshot,
    range: &RangeDescriptor,
    slice: &Span,
    is_wanted: impl Fn() -> bool,
) -> Result<Option<RangeChecksum>> {
    if !is_wanted() {
        return Ok(None);
    }
    let mut records = 0_u64;
    let mut hasher = XxHash64::with_seed(0);
    let mut sum = RangeChecksum::default();
    for span in replicated_spans(&RangeDescriptor { span: slice.clone(), ..range.clone() }) {
        let is_counted = span.family != Family::Meta || slice.start == range.span.start;
        let mut iter = snapshot.iterator(span.family, &span.lower, &span.upper)?;
        let mut valid = iter.seek_to_first()?;
        while valid {
            let (key, value) = (iter.key(), iter.value());
            let mut head = [0; 12];
            head[..4].copy_from_slice(&span.family.number().to_be_bytes());
            head[4..8].copy_from_slice(&length(key).to_be_bytes());
            head[8..].copy_from_slice(&length(value).to_be_bytes());
            hasher.write(&head);
            hasher.write(key);
            hasher.write(value);
            if is_counted {
                sum.entries += 1;
                sum.bytes += (key.len() + value.len()) as u64;
            }
            records += 1;
            if records.is_multiple_of(POLL_RECORDS) && !is_wanted() {
                return Ok(None);
            }
            valid = iter.next()?;
        }
    }
    sum.checksum = hasher.finish();
    Ok(Some(sum))
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("keys and values are limited far below 4 GiB")
}
