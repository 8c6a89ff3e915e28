//! The lock family: the encoding of intents.

use crate::codec::{Reader, put_bytes};
use crate::intent::{ExpiringSum, LockKind, LockRecord, Origin};
use crate::{MvccError, Result};
use rangedb_engine::Family;
use rangedb_types::Timestamp;

const FORMAT: u8 = 1;
/// The format of a record with an origin, from feature level 2 on.
const FORMAT_WITH_ORIGIN: u8 = 2;
/// The format of a record with an expiring sum, from feature level 4 on.
const FORMAT_WITH_SUM: u8 = 3;
const HAS_SHORT_VALUE: u8 = 1;
const HAS_SECONDARIES: u8 = 1 << 1;
const PESSIMISTIC: u8 = 1 << 2;
const HAS_TTL: u8 = 1 << 3;
const KNOWN_FLAGS: u8 = HAS_SHORT_VALUE | HAS_SECONDARIES | PESSIMISTIC | HAS_TTL;

impl LockRecord {
    pub fn encode(&self) -> Vec<u8> {
        let listed: usize = self.secondaries.iter().flatten().map(|key| 4 + key.len()).sum();
        let value = self.short_value.as_ref().map_or(0, Vec::len);
        let mut record = Vec::with_capacity(64 + self.primary.len() + value + listed);
        record.push(match (&self.origin, &self.sum) {
            (None, None) => FORMAT,
            (Some(_), None) => FORMAT_WITH_ORIGIN,
            (None, Some(_)) => FORMAT_WITH_SUM,
            (Some(_), Some(_)) => unreachable!("a link copies sums as puts"),
        });
        record.push(match self.kind {
            LockKind::Put => 1,
            LockKind::Delete => 2,
            LockKind::Check => 3,
        });
        let mut flags = 0;
        flags |= if self.short_value.is_some() { HAS_SHORT_VALUE } else { 0 };
        flags |= if self.secondaries.is_some() { HAS_SECONDARIES } else { 0 };
        flags |= if self.pessimistic { PESSIMISTIC } else { 0 };
        flags |= if self.ttl_ms > 0 { HAS_TTL } else { 0 };
        record.push(flags);
        record.extend_from_slice(&self.start_ts.0.to_be_bytes());
        record.extend_from_slice(&self.writes_digest.to_be_bytes());
        record.extend_from_slice(&self.min_commit_ts.0.to_be_bytes());
        record.extend_from_slice(&self.lifetime_ms.to_be_bytes());
        record.extend_from_slice(&self.sequence.to_be_bytes());
        if self.ttl_ms > 0 {
            record.extend_from_slice(&self.ttl_ms.to_be_bytes());
        }
        if let Some(Origin { version, expiry }) = self.origin {
            record.extend_from_slice(&version.0.to_be_bytes());
            record.extend_from_slice(&expiry.unwrap_or_default().0.to_be_bytes());
        }
        if let Some(sum) = &self.sum {
            record.extend_from_slice(&sum.expiry.0.to_be_bytes());
            put_bytes(&mut record, &sum.value);
        }
        put_bytes(&mut record, &self.primary);
        if let Some(value) = &self.short_value {
            put_bytes(&mut record, value);
        }
        if let Some(keys) = &self.secondaries {
            let count = u32::try_from(keys.len()).expect("a transaction has far fewer keys");
            record.extend_from_slice(&count.to_be_bytes());
            for key in keys {
                put_bytes(&mut record, key);
            }
        }
        record
    }

    pub fn decode(record: &[u8]) -> Result<Self, MvccError> {
        let mut reader = Reader::with_format(Family::Lock, record, FORMAT_WITH_SUM)?;
        let kind = match reader.u8()? {
            1 => LockKind::Put,
            2 => LockKind::Delete,
            3 => LockKind::Check,
            _ => return Err(reader.damaged("its kind is unknown")),
        };
        let flags = reader.u8()?;
        if flags & !KNOWN_FLAGS != 0 {
            return Err(reader.damaged("it has unknown flags"));
        }
        let start_ts = Timestamp(reader.u64()?);
        let writes_digest = reader.u64()?;
        let min_commit_ts = Timestamp(reader.u64()?);
        let lifetime_ms = reader.u64()?;
        let sequence = reader.u32()?;
        let ttl_ms = if flags & HAS_TTL != 0 { reader.u64()? } else { 0 };
        let mut origin = None;
        if record[0] == FORMAT_WITH_ORIGIN {
            let (version, expiry) = (Timestamp(reader.u64()?), Timestamp(reader.u64()?));
            origin = Some(Origin { version, expiry: (!expiry.is_zero()).then_some(expiry) });
        }
        let mut sum = None;
        if record[0] == FORMAT_WITH_SUM {
            let expiry = Timestamp(reader.u64()?);
            sum = Some(Box::new(ExpiringSum { value: reader.bytes()?.to_vec(), expiry }));
        }
        let primary = reader.bytes()?.to_vec();
        let mut short_value = None;
        if flags & HAS_SHORT_VALUE != 0 {
            short_value = Some(reader.bytes()?.to_vec());
        }
        let mut secondaries = None;
        if flags & HAS_SECONDARIES != 0 {
            let count = reader.u32()? as usize;
            // Every key takes at least its length prefix.
            if count > reader.remaining() / 4 {
                return Err(reader.damaged("a count exceeds the record"));
            }
            let keys: Result<Vec<_>> =
                (0..count).map(|_| reader.bytes().map(<[u8]>::to_vec)).collect();
            secondaries = Some(keys?);
        }
        reader.end()?;
        Ok(Self {
            kind,
            pessimistic: flags & PESSIMISTIC != 0,
            start_ts,
            writes_digest,
            min_commit_ts,
            lifetime_ms,
            sequence,
            primary,
            short_value,
            secondaries,
            ttl_ms,
            origin,
            sum,
            span: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn records_round_trip(
            kind in prop::sample::select(vec![
                LockKind::Put, LockKind::Delete, LockKind::Check,
            ]),
            pessimistic: bool,
            start_ts: u64, writes_digest: u64, min_commit_ts: u64, lifetime_ms: u64, sequence: u32,
            primary: Vec<u8>, short_value: Option<Vec<u8>>,
            secondaries in prop::option::of(prop::collection::vec(
                prop::collection::vec(any::<u8>(), 0..4), 0..4)),
            ttl_ms: u64,
            origin in prop::option::of((any::<u64>(), prop::option::of(1..u64::MAX))),
            sum: Option<(Vec<u8>, u64)>,
        ) {
            let record = LockRecord {
                kind,
                pessimistic,
                start_ts: Timestamp(start_ts),
                writes_digest,
                min_commit_ts: Timestamp(min_commit_ts),
                lifetime_ms,
                sequence,
                primary,
                short_value,
                secondaries,
                ttl_ms,
                origin: origin.map(|(version, expiry)| Origin {
                    version: Timestamp(version),
                    expiry: expiry.map(Timestamp),
                }),
                sum: sum.filter(|_| origin.is_none()).map(|(value, expiry)| {
                    Box::new(ExpiringSum { value, expiry: Timestamp(expiry) })
                }),
                span: None,
            };
            prop_assert_eq!(LockRecord::decode(&record.encode()), Ok(record));
        }

        #[test]
        fn any_bytes_decode_or_are_refused(mut bytes: Vec<u8>) {
            bytes.splice(0..0, [1, 1, 3]);
            if let Ok(record) = LockRecord::decode(&bytes) {
                prop_assert_eq!(LockRecord::decode(&record.encode()), Ok(record));
            }
        }
    }
}
