//! The beginning of the record of a key of an etcd store (`docs/internals/storage-format.md`). Gateways write it, and
//! the leader of the range completes it in a chained put.

use crate::Timestamp;
use crate::timestamp::ALIGNMENT;
use bytes::{Buf as _, BufMut as _, Bytes};

const FORMAT: u8 = 1;

/// What etcd keeps beside a value. A revision of 0 stands for the revision of the record's version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyHeader {
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub lease: i64,
}

impl KeyHeader {
    pub const BYTES: usize = 33;

    /// The whole record.
    pub fn encode(self, value: &[u8]) -> Bytes {
        let mut record = Vec::with_capacity(Self::BYTES + value.len());
        record.put_u8(FORMAT);
        for number in [self.create_revision, self.mod_revision, self.version, self.lease] {
            record.put_i64(number);
        }
        record.put_slice(value);
        record.into()
    }

    /// `None` if the record is too short, or of another format.
    pub fn decode(mut record: &[u8]) -> Option<Self> {
        (record.len() >= Self::BYTES && record.get_u8() == FORMAT).then(|| Self {
            create_revision: record.get_i64(),
            mod_revision: record.get_i64(),
            version: record.get_i64(),
            lease: record.get_i64(),
        })
    }

    /// The header of the put that follows this record, whose own revision is given, and keeps its lease.
    #[must_use]
    pub const fn successor(self, revision: i64) -> Self {
        Self {
            create_revision: if self.create_revision == 0 {
                revision
            } else {
                self.create_revision
            },
            mod_revision: 0,
            version: self.version.saturating_add(1),
            lease: self.lease,
        }
    }
}

/// The newest revision that a read at `version` sees, in a store whose revision 0 has the version `base`.
pub const fn revision(base: Timestamp, version: Timestamp) -> i64 {
    (version.0.saturating_sub(base.0) / ALIGNMENT).cast_signed()
}
