//! The values of a store's records (`docs/internals/storage-format.md`). Each begins with a format byte; numbers are
//! big-endian.

use crate::error::Error;
use crate::keys::LeaseId;
use crate::revision::{REVISION_SHIFT, Revisions};
use crate::wire::KeyValue;
use bytes::{Buf as _, BufMut as _, Bytes};
use rangedb_types::Timestamp;
use rangedb_types::etcd::KeyHeader;

const FORMAT: u8 = 1;

/// The value of a client's key, with what etcd keeps beside it.
///
/// A revision of 0 stands for the revision of the record's version, which is not known before the commit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Envelope {
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub lease: LeaseId,
    pub value: Bytes,
}

impl Envelope {
    /// The size of a record without the client's value.
    pub const HEADER_BYTES: usize = KeyHeader::BYTES;

    pub fn encode(&self) -> Bytes {
        let Self { create_revision, mod_revision, version, lease: LeaseId(lease), .. } = *self;
        KeyHeader { create_revision, mod_revision, version, lease }.encode(&self.value)
    }

    pub fn decode(mut record: Bytes) -> Result<Self, Error> {
        let KeyHeader { create_revision, mod_revision, version, lease } =
            KeyHeader::decode(&record).ok_or(Error::Corrupt { of: "a key" })?;
        record.advance(KeyHeader::BYTES);
        Ok(Self { create_revision, mod_revision, version, lease: LeaseId(lease), value: record })
    }

    /// Replaces each revision of 0 by that of the record.
    pub fn filled(self, revision: i64) -> Self {
        let fill = |own| if own == 0 { revision } else { own };
        Self {
            create_revision: fill(self.create_revision),
            mod_revision: fill(self.mod_revision),
            ..self
        }
    }

    /// What a client sees of its `key`. `revision` is that of the record.
    pub fn into_key_value(self, key: Bytes, revision: i64) -> KeyValue {
        let Self { create_revision, mod_revision, version, lease, value } = self.filled(revision);
        KeyValue { key, create_revision, mod_revision, version, value, lease: lease.0 }
    }
}

impl From<KeyValue> for Envelope {
    fn from(key: KeyValue) -> Self {
        let KeyValue { create_revision, mod_revision, version, lease, value, .. } = key;
        Self { create_revision, mod_revision, version, lease: LeaseId(lease), value }
    }
}

/// A lease. It was last renewed at the version of the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRecord {
    pub ttl_seconds: i64,
    /// The revocation has begun: no key is attached any more, and the lease is not renewed.
    pub revoking: bool,
}

impl LeaseRecord {
    pub fn encode(&self) -> Bytes {
        [&[FORMAT][..], &self.ttl_seconds.to_be_bytes(), &[u8::from(self.revoking)]].concat().into()
    }

    pub fn decode(mut record: &[u8]) -> Result<Self, Error> {
        check_format(record, record.len() == 10 && record[9] <= 1, "a lease")?;
        record.advance(1);
        Ok(Self { ttl_seconds: record.get_i64(), revoking: record.get_u8() == 1 })
    }
}

/// The record without which a store does not serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metadata {
    pub revisions: Revisions,
    /// Reads and watches below this revision are refused. 0: there was no compaction.
    pub compacted: i64,
}

impl Metadata {
    /// The record of an empty store, which is at revision 1 at the timestamp `now` of the oracle.
    pub fn new(now: Timestamp) -> Self {
        let revisions = Revisions::starting_at(1, now);
        Self { revisions: revisions.unwrap_or(Revisions { base: Timestamp::ZERO }), compacted: 0 }
    }

    pub fn encode(&self) -> Bytes {
        let mut record = vec![FORMAT];
        record.put_u64(self.revisions.base.0);
        record.put_u8(REVISION_SHIFT as u8);
        record.put_i64(self.compacted);
        record.into()
    }

    pub fn decode(mut record: &[u8]) -> Result<Self, Error> {
        let is_valid = record.len() == 18 && u32::from(record[9]) == REVISION_SHIFT;
        check_format(record, is_valid, "the store")?;
        record.advance(1);
        let revisions = Revisions { base: Timestamp(record.get_u64()) };
        record.advance(1);
        Ok(Self { revisions, compacted: record.get_i64() })
    }
}

fn check_format(record: &[u8], is_valid: bool, of: &'static str) -> Result<(), Error> {
    if is_valid && record.first() == Some(&FORMAT) { Ok(()) } else { Err(Error::Corrupt { of }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_have_their_documented_bytes() {
        let envelope = Envelope {
            create_revision: 2,
            mod_revision: 0,
            version: 3,
            lease: LeaseId(4),
            value: "v".into(),
        };
        let bytes = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04v";
        assert_eq!(envelope.encode(), &bytes[..]);
        assert_eq!(Envelope::decode(envelope.encode()), Ok(envelope.clone()));
        let seen = envelope.into_key_value("k".into(), 9);
        assert_eq!((seen.create_revision, seen.mod_revision), (2, 9));

        let lease = LeaseRecord { ttl_seconds: 5, revoking: true };
        assert_eq!(lease.encode(), &b"\x01\0\0\0\0\0\0\0\x05\x01"[..]);
        assert_eq!(LeaseRecord::decode(&lease.encode()), Ok(lease));

        let metadata = Metadata { compacted: 6, ..Metadata::new(Timestamp(8200)) };
        assert_eq!(metadata.encode(), &b"\x01\0\0\0\0\0\0\x10\0\x0c\0\0\0\0\0\0\0\x06"[..]);
        assert_eq!(Metadata::decode(&metadata.encode()), Ok(metadata));
    }

    #[test]
    fn short_records_and_other_formats_are_refused() {
        for length in 0..40 {
            let other = Bytes::from(vec![2; length]);
            assert!(LeaseRecord::decode(&other).is_err() && Metadata::decode(&other).is_err());
            assert!(Envelope::decode(other).is_err());
            assert_eq!(Envelope::decode(vec![1; length].into()).is_ok(), length >= 33);
        }
    }
}
