//! The write family: one record for each version of a key, and the records of transactions that left no version.

use crate::codec::{Reader, put_bytes};
use crate::{MvccError, Result};
use rangedb_engine::Family;
use rangedb_types::{RequestId, Span, Timestamp, TransactionId};

const FORMAT: u8 = 1;
/// The format of a record with intent spans, from feature level 2 on.
const FORMAT_WITH_SPANS: u8 = 2;
/// The format of a record with receipts, from feature level 2 on.
const FORMAT_WITH_RECEIPTS: u8 = 3;
/// The format of a record with an origin, from feature level 2 on.
const FORMAT_WITH_ORIGIN: u8 = 4;
/// A request id and a number.
const RECEIPT_BYTES: usize = 16 + 8;

const HAS_REQUEST_ID: u8 = 1;
const HAS_EXPIRY: u8 = 1 << 1;
const HAS_KEY_ID: u8 = 1 << 2;
const HAS_SHORT_VALUE: u8 = 1 << 3;
const UNRESOLVED: u8 = 1 << 4;
const HAS_WRITES_DIGEST: u8 = 1 << 5;
const KNOWN_FLAGS: u8 =
    HAS_REQUEST_ID | HAS_EXPIRY | HAS_KEY_ID | HAS_SHORT_VALUE | UNRESOLVED | HAS_WRITES_DIGEST;

/// The kind of a write record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// The key has a value.
    Put,
    /// The key is deleted.
    Delete,
    /// The transaction was rolled back and can never commit on this key. Reads skip the record.
    Rollback,
    /// The transaction was committed, but the record holds no version of the key: the transaction only checked the
    /// key, or garbage collection has removed its version. Reads skip the record (TiKV: `WriteType::Lock`).
    CommitOnly,
    /// The storage node removed the key, because its time to live was over or because it was evicted. Reads treat it
    /// as a deletion.
    Expire,
}

impl WriteKind {
    /// True if the record is a version of the key, as against one that only concerns its transaction.
    pub const fn is_version(self) -> bool {
        matches!(self, Self::Put | Self::Delete | Self::Expire)
    }

    /// True if the key has no value after it.
    pub const fn is_removal(self) -> bool {
        matches!(self, Self::Delete | Self::Expire)
    }
}

/// The result of one increment, which is stored so that a retry can return it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub request_id: RequestId,
    /// The value of the key directly after the increment.
    pub value: i64,
}

/// A write record. For a `Put`, `short_value` is present exactly if the value is not in the data family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteRecord<'a> {
    pub kind: WriteKind,
    /// The start timestamp of the transaction, and the version of a long value in the data family.
    pub start_ts: Timestamp,
    /// The logical write that made it; none for a transaction.
    pub request_id: RequestId,
    /// The digest of the transaction's writes: see [`TransactionId`]. Zero if there is none.
    pub writes_digest: u64,
    /// Reads at or above this timestamp do not see the value.
    pub expiry: Option<Timestamp>,
    /// Reserved: the value is encrypted with this key.
    pub encryption_key_id: Option<u32>,
    /// This is the primary's record of a transaction that may still have intents on other keys. The record is the only
    /// proof of the commit until they are resolved, so garbage collection must keep it.
    pub unresolved: bool,
    /// Of an unresolved record: the spans that contain those intents, from [`encode_spans`]. Empty if they are unknown.
    pub intent_spans: &'a [u8],
    /// Of a version that combines increments: all but the last one, from [`encode_receipts`].
    pub receipts: &'a [u8],
    /// Of a version that a link wrote: its version in the other cluster. Otherwise zero.
    pub origin: Timestamp,
    pub short_value: Option<&'a [u8]>,
}

impl<'a> WriteRecord<'a> {
    /// A record without any optional field.
    pub(crate) const fn new(kind: WriteKind, start_ts: Timestamp) -> Self {
        Self {
            kind,
            start_ts,
            request_id: RequestId(0),
            writes_digest: 0,
            expiry: None,
            encryption_key_id: None,
            unresolved: false,
            intent_spans: &[],
            receipts: &[],
            origin: Timestamp::ZERO,
            short_value: None,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let short = self.short_value.unwrap_or_default();
        let variable = self.intent_spans.len() + self.receipts.len() + short.len();
        let mut record = Vec::with_capacity(3 + 8 + 16 + 8 + 8 + 4 + variable);
        let flag = |set: bool, flag: u8| if set { flag } else { 0 };
        let format = match (self.intent_spans, self.receipts) {
            _ if !self.origin.is_zero() => FORMAT_WITH_ORIGIN,
            ([], []) => FORMAT,
            (_, []) => FORMAT_WITH_SPANS,
            _ => FORMAT_WITH_RECEIPTS,
        };
        record.push(format);
        record.push(match self.kind {
            WriteKind::Put => 1,
            WriteKind::Delete => 2,
            WriteKind::Rollback => 3,
            WriteKind::CommitOnly => 4,
            WriteKind::Expire => 5,
        });
        record.push(
            flag(!self.request_id.is_none(), HAS_REQUEST_ID)
                | flag(self.expiry.is_some(), HAS_EXPIRY)
                | flag(self.encryption_key_id.is_some(), HAS_KEY_ID)
                | flag(self.short_value.is_some(), HAS_SHORT_VALUE)
                | flag(self.unresolved, UNRESOLVED)
                | flag(self.writes_digest != 0, HAS_WRITES_DIGEST),
        );
        record.extend_from_slice(&self.start_ts.0.to_be_bytes());
        if !self.request_id.is_none() {
            record.extend_from_slice(&self.request_id.to_bytes());
        }
        if self.writes_digest != 0 {
            record.extend_from_slice(&self.writes_digest.to_be_bytes());
        }
        if let Some(expiry) = self.expiry {
            record.extend_from_slice(&expiry.0.to_be_bytes());
        }
        if let Some(key_id) = self.encryption_key_id {
            record.extend_from_slice(&key_id.to_be_bytes());
        }
        if format >= FORMAT_WITH_SPANS {
            put_bytes(&mut record, self.intent_spans);
        }
        if format >= FORMAT_WITH_RECEIPTS {
            put_bytes(&mut record, self.receipts);
        }
        if format >= FORMAT_WITH_ORIGIN {
            record.extend_from_slice(&self.origin.0.to_be_bytes());
        }
        record.extend_from_slice(short);
        record
    }

    pub fn decode(record: &'a [u8]) -> Result<Self> {
        let mut reader = Reader::with_format(Family::Write, record, FORMAT_WITH_ORIGIN)?;
        let kind = match reader.u8()? {
            1 => WriteKind::Put,
            2 => WriteKind::Delete,
            3 => WriteKind::Rollback,
            4 => WriteKind::CommitOnly,
            5 => WriteKind::Expire,
            _ => return Err(reader.damaged("its kind is unknown")),
        };
        let flags = reader.u8()?;
        if flags & !KNOWN_FLAGS != 0 {
            return Err(reader.damaged("it has unknown flags"));
        }
        let has = |flag: u8| flags & flag != 0;
        let start_ts = Timestamp(reader.u64()?);
        let request_id = RequestId(if has(HAS_REQUEST_ID) { reader.u128()? } else { 0 });
        let writes_digest = if has(HAS_WRITES_DIGEST) { reader.u64()? } else { 0 };
        let expiry = has(HAS_EXPIRY).then(|| reader.u64()).transpose()?.map(Timestamp);
        let encryption_key_id = has(HAS_KEY_ID).then(|| reader.u32()).transpose()?;
        let (mut intent_spans, mut receipts): (&[u8], &[u8]) = (&[], &[]);
        let mut origin = Timestamp::ZERO;
        // One comparison is enough for the first format, which most records have.
        if record[0] >= FORMAT_WITH_SPANS {
            intent_spans = reader.bytes()?;
            if record[0] >= FORMAT_WITH_RECEIPTS {
                receipts = reader.bytes()?;
            }
            if !receipts.len().is_multiple_of(RECEIPT_BYTES) {
                return Err(reader.damaged("a receipt is cut short"));
            }
            if record[0] >= FORMAT_WITH_ORIGIN {
                origin = Timestamp(reader.u64()?);
            }
        }
        let short_value = has(HAS_SHORT_VALUE).then(|| reader.rest());
        reader.end()?;
        let unresolved = has(UNRESOLVED);
        Ok(Self {
            kind,
            start_ts,
            request_id,
            writes_digest,
            expiry,
            encryption_key_id,
            unresolved,
            intent_spans,
            receipts,
            origin,
            short_value,
        })
    }

    /// Decodes `intent_spans`.
    pub fn decode_spans(&self) -> Result<Vec<Span>> {
        let (mut reader, mut spans) = (Reader::new(Family::Write, self.intent_spans), Vec::new());
        while reader.remaining() > 0 {
            spans.push(Span { start: reader.bytes()?.to_vec(), end: reader.bytes()?.to_vec() });
        }
        Ok(spans)
    }

    /// Decodes `receipts`.
    pub fn decode_receipts(&self) -> impl Iterator<Item = Receipt> + use<'a> {
        self.receipts.as_chunks::<RECEIPT_BYTES>().0.iter().filter_map(|receipt| {
            let request_id = RequestId(u128::from_be_bytes(*receipt.first_chunk()?));
            Some(Receipt { request_id, value: i64::from_be_bytes(*receipt.last_chunk()?) })
        })
    }

    /// True if the request made this version, alone or with others.
    pub fn is_of_request(&self, request_id: RequestId) -> bool {
        self.request_id == request_id
            || self.decode_receipts().any(|receipt| receipt.request_id == request_id)
    }

    /// True if reads at `read_ts` do not see the value because its time to live is over. A read of the latest version
    /// has no timestamp to compare with: its caller checks the expiry of what it returns.
    pub fn is_expired_at(&self, read_ts: Timestamp) -> bool {
        read_ts != Timestamp::MAX && self.expiry.is_some_and(|expiry| expiry <= read_ts)
    }

    /// The expiry of an encoded record, without decoding all of it. `None` also for a record that cannot be decoded.
    pub fn expiry_of(record: &[u8]) -> Option<Timestamp> {
        let flags = *record.get(2)?;
        (flags & HAS_EXPIRY != 0).then(|| WriteRecord::decode(record).ok()?.expiry)?
    }

    /// The transaction that made it. Writes outside of transactions never share a start timestamp with one.
    pub const fn id(&self) -> TransactionId {
        TransactionId { start_ts: self.start_ts, writes_digest: self.writes_digest }
    }

    /// Fails if the value is encrypted: no version of the program can decrypt it yet.
    pub(crate) const fn check_readable(&self) -> Result<()> {
        match self.encryption_key_id {
            Some(key_id) => Err(MvccError::Encrypted { key_id }),
            None => Ok(()),
        }
    }
}

/// Encodes the `intent_spans` of a write record.
pub fn encode_spans(spans: &[Span]) -> Vec<u8> {
    let bytes = spans.iter().map(|span| 4 + span.start.len() + 4 + span.end.len()).sum();
    let mut encoded = Vec::with_capacity(bytes);
    for span in spans {
        put_bytes(&mut encoded, &span.start);
        put_bytes(&mut encoded, &span.end);
    }
    encoded
}

/// Encodes the `receipts` of a write record.
pub fn encode_receipts(receipts: &[Receipt]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(receipts.len() * RECEIPT_BYTES);
    for receipt in receipts {
        encoded.extend_from_slice(&receipt.request_id.0.to_be_bytes());
        encoded.extend_from_slice(&receipt.value.to_be_bytes());
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn records_round_trip(
            kind in prop::sample::select(vec![
                WriteKind::Put, WriteKind::Delete, WriteKind::Rollback, WriteKind::CommitOnly,
                WriteKind::Expire,
            ]),
            start_ts: u64, request_id: u128, writes_digest: u64, expiry: Option<u64>, encryption_key_id: Option<u32>,
            short: Option<Vec<u8>>, unresolved: bool, bounds: Vec<(Vec<u8>, Vec<u8>)>,
            sums in prop::collection::vec(any::<(u128, i64)>(), 0..3),
            origin in prop::option::of(any::<u64>()),
        ) {
            let receipt = |(id, value)| Receipt { request_id: RequestId(id), value };
            let receipts: Vec<_> = sums.into_iter().map(receipt).collect();
            let encoded_receipts = encode_receipts(&receipts);
            let spans: Vec<_> = bounds.into_iter().map(|(start, end)| Span { start, end }).collect();
            let intent_spans = &encode_spans(&spans);
            let record = WriteRecord {
                kind,
                start_ts: Timestamp(start_ts),
                request_id: RequestId(request_id),
                writes_digest,
                expiry: expiry.map(Timestamp),
                encryption_key_id,
                unresolved,
                intent_spans,
                receipts: &encoded_receipts,
                origin: Timestamp(origin.unwrap_or_default()),
                short_value: short.as_deref(),
            };
            let bytes = record.encode();
            prop_assert_eq!(WriteRecord::decode(&bytes), Ok(record));
            prop_assert_eq!(record.decode_spans(), Ok(spans));
            prop_assert_eq!(record.decode_receipts().collect::<Vec<_>>(), receipts);
        }

        #[test]
        fn any_bytes_decode_or_are_refused(bytes: Vec<u8>) {
            if let Ok(record) = WriteRecord::decode(&bytes) {
                let again = record.encode();
                prop_assert_eq!(WriteRecord::decode(&again), Ok(record));
            }
        }
    }

    #[test]
    fn newer_formats_and_damaged_records_are_refused() {
        let refused = |bytes: &[u8]| WriteRecord::decode(bytes).expect_err("refused");
        assert_eq!(refused(&[5]), MvccError::NewerFormat { family: Family::Write, found: 5 });
        let cut_receipt = [3, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1, 7];
        assert!(matches!(refused(&cut_receipt), MvccError::Damaged { .. }));
        assert!(matches!(refused(&[1, 9, 0, 0, 0, 0, 0, 0, 0, 0, 1]), MvccError::Damaged { .. }));
        assert!(matches!(
            refused(&[1, 1, 0x80, 0, 0, 0, 0, 0, 0, 0, 1]),
            MvccError::Damaged { .. }
        ));
        assert!(matches!(refused(&[1, 1, 0, 0, 0]), MvccError::Damaged { .. }));
        assert!(matches!(
            refused(&[1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 7]),
            MvccError::Damaged { .. }
        ));
    }
}
