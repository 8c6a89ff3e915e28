//! The range tombstone family: deletions of whole spans. The start of the span is in the record's key, its end in
//! the record.

use crate::codec::{Reader, put_bytes};
use crate::{MvccError, Result};
use rangedb_engine::Family;
use rangedb_types::RequestId;

const FORMAT: u8 = 1;
const HAS_REQUEST_ID: u8 = 1;
const HAS_INTENT: u8 = 1 << 1;
const HAS_WRITES: u8 = 1 << 2;
const KNOWN_FLAGS: u8 = HAS_REQUEST_ID | HAS_INTENT | HAS_WRITES;

/// A deletion of a span. The key of the record holds the start of the span and the timestamp: the commit timestamp, or
/// for an intent the start timestamp of its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TombstoneRecord<'a> {
    /// The logical write that made it.
    pub request_id: RequestId,
    /// The deletion belongs to a transaction that may still be pending. This is its encoded
    /// [`LockRecord`](super::LockRecord).
    pub intent: Option<&'a [u8]>,
    /// Its transaction may also write keys of the span. Those have the version of the tombstone, which does not hide them.
    pub has_writes: bool,
    /// The first key behind the span; empty if the span is unbounded.
    pub end: &'a [u8],
}

impl<'a> TombstoneRecord<'a> {
    pub fn encode(&self) -> Vec<u8> {
        let intent_len = self.intent.map_or(0, <[u8]>::len);
        let mut record = Vec::with_capacity(2 + 16 + 4 + intent_len + self.end.len());
        let has_request_id = if self.request_id.is_none() { 0 } else { HAS_REQUEST_ID };
        let has_intent = if self.intent.is_none() { 0 } else { HAS_INTENT };
        let has_writes = if self.has_writes { HAS_WRITES } else { 0 };
        record.extend_from_slice(&[FORMAT, has_request_id | has_intent | has_writes]);
        if !self.request_id.is_none() {
            record.extend_from_slice(&self.request_id.to_bytes());
        }
        if let Some(intent) = self.intent {
            put_bytes(&mut record, intent);
        }
        record.extend_from_slice(self.end);
        record
    }

    pub fn decode(record: &'a [u8]) -> Result<Self, MvccError> {
        let mut reader = Reader::with_format(Family::RangeTombstone, record, FORMAT)?;
        let flags = reader.u8()?;
        if flags & !KNOWN_FLAGS != 0 {
            return Err(reader.damaged("it has unknown flags"));
        }
        let has = |flag: u8| flags & flag != 0;
        let request_id = RequestId(if has(HAS_REQUEST_ID) { reader.u128()? } else { 0 });
        let intent = if has(HAS_INTENT) { Some(reader.bytes()?) } else { None };
        Ok(Self { request_id, intent, has_writes: has(HAS_WRITES), end: reader.rest() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip() {
        for request_id in [RequestId(0), RequestId(7)] {
            for (end, has_writes) in [(&b""[..], false), (b"m", false), (b"m\0", true)] {
                for intent in [None, Some(&b"lock"[..])] {
                    let record = TombstoneRecord { request_id, intent, has_writes, end };
                    assert_eq!(TombstoneRecord::decode(&record.encode()), Ok(record));
                }
            }
        }
        for broken in [&b""[..], &[1], &[1, 8], &[1, 1, 0], &[1, 2, 0, 0, 0, 9, 1], &[0, 0]] {
            assert!(matches!(
                TombstoneRecord::decode(broken).expect_err("broken"),
                MvccError::Damaged { .. }
            ));
        }
    }
}
