//! Counters: keys whose values are decimal numbers, and the versions that increments write.
//!
//! Increments that are combined write one version. It is the put of the last of them, with a receipt for each of the
//! others. If `a`, `b` and `c` each add 1 to `7`, the record has the value `10`, the request id of `c`, and the receipts
//! `(a, 8)` and `(b, 9)`. So a receipt needs no key of its own, and is collected with its version.

use crate::condition::visit_records;
use crate::key::versioned_key;
use crate::read::get_committed;
use crate::record::{Receipt, WriteKind, WriteRecord, encode_receipts};
use crate::{Mutation, Result, TombstoneSet};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{RequestId, Timestamp};

/// The length of the longest number, `-9223372036854775808`.
pub const NUMBER_BYTES_MAX: usize = 20;

/// Why an increment was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IncrementRefusal {
    #[error(
        "the value of the key is not a 64-bit integer in decimal, such as `42` or `-7`, without spaces, line breaks or leading zeros; nothing was written"
    )]
    NotANumber,
    #[error("{value} + {delta} does not fit into a signed 64-bit integer; nothing was written")]
    Overflow { value: i64, delta: i64 },
}

/// The number in a value. Only the form that increments write is one: no spaces, no `+`, no leading zeros.
pub fn parse(value: &[u8]) -> Option<i64> {
    if value.len() > NUMBER_BYTES_MAX {
        return None;
    }
    let number: i64 = std::str::from_utf8(value).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == value).then_some(number)
}

/// Adds to the result of [`parse`].
pub fn add(number: Option<i64>, delta: i64) -> Result<i64, IncrementRefusal> {
    let value = number.ok_or(IncrementRefusal::NotANumber)?;
    value.checked_add(delta).ok_or(IncrementRefusal::Overflow { value, delta })
}

/// The version that these increments write, in their order. `None` if there are none.
pub fn put(
    key: &[u8],
    increments: &[Receipt],
    expiry: Option<Timestamp>,
    commit_ts: Timestamp,
) -> Option<Mutation> {
    let (last, earlier) = increments.split_last()?;
    let (value, receipts) = (last.value.to_string(), encode_receipts(earlier));
    let record = WriteRecord {
        request_id: last.request_id,
        expiry,
        receipts: &receipts,
        short_value: Some(value.as_bytes()),
        ..WriteRecord::new(WriteKind::Put, commit_ts)
    };
    Some(Mutation::put(Family::Write, versioned_key(key, commit_ts), record.encode()))
}

/// What an earlier attempt of a request has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EarlierAttempt {
    pub version: Timestamp,
    /// `None` if the write left no number, so it was no increment.
    pub value: Option<i64>,
    /// The sum of the preceding increment of the same version; `None` for the first.
    preceding: Option<i64>,
}

impl EarlierAttempt {
    /// The sum of the attempt, unless it was certainly no increment by `delta`. The number before a version at or below
    /// `safe_point` is not known.
    pub fn sum_of(
        &self,
        snapshot: &dyn Snapshot,
        tombstones: &TombstoneSet,
        (key, delta): (&[u8], i64),
        safe_point: Timestamp,
    ) -> Result<Option<i64>> {
        let before = match self.preceding {
            Some(sum) => Some(sum),
            None if self.version <= safe_point => return Ok(self.value),
            None => {
                let stored =
                    get_committed(snapshot, tombstones, key, Timestamp(self.version.0 - 1))?;
                let live = stored.filter(|it| it.expiry.is_none_or(|expiry| expiry > self.version));
                live.map_or(Some(0), |value| parse(&value.bytes))
            }
        };
        Ok(self.value.filter(|sum| add(before, delta) == Ok(*sum)))
    }
}

/// Searches the versions of `key` for several requests in one pass, each above its own timestamp. The results are in
/// the order of the requests.
pub fn find_requests(
    snapshot: &dyn Snapshot,
    key: &[u8],
    requests: &[(RequestId, Timestamp)],
) -> Result<Vec<Option<EarlierAttempt>>> {
    let mut found = vec![None; requests.len()];
    let Some(oldest) = requests.iter().map(|(_, above)| *above).min() else { return Ok(found) };
    let mut sorted: Vec<(u128, usize)> = requests.iter().map(|(id, _)| id.0).zip(0..).collect();
    sorted.sort_unstable();
    let mut missing = requests.len();
    visit_records(snapshot, key, oldest, |version, record| {
        let earlier = record.decode_receipts().map(|it| (it.request_id, Some(it.value)));
        let mut preceding = None;
        for (request_id, value) in earlier.chain([(record.request_id, None)]) {
            let first = sorted.partition_point(|(id, _)| *id < request_id.0);
            for &(_, at) in sorted[first..].iter().take_while(|(id, _)| *id == request_id.0) {
                if found[at].is_none() && version > requests[at].1 {
                    let value = value.or_else(|| parse(record.short_value?));
                    found[at] = Some(EarlierAttempt { version, value, preceding });
                    missing -= 1;
                }
            }
            preceding = value;
        }
        missing > 0
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_plain_decimal_form_is_a_number() {
        for number in [0, 7, -42, i64::MAX, i64::MIN] {
            assert_eq!(parse(number.to_string().as_bytes()), Some(number));
        }
        let too_large = "9223372036854775808";
        for text in ["", " 1", "1\n", "+1", "01", "-0", "1.0", "1e3", "\"1\"", "٣", too_large] {
            assert_eq!(parse(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn a_single_increment_writes_the_record_of_a_put() {
        let (request_id, at) = (RequestId(3), Timestamp(5));
        let written = put(b"k", &[Receipt { request_id, value: -1 }], None, at);
        assert_eq!(written, crate::put(b"k", b"-1", 0, at, request_id).pop());
        assert_eq!(put(b"k", &[], None, at), None);
    }
}
