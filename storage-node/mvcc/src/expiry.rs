//! The index of keys with a time to live, in the order in which they expire.
//!
//! It belongs to one node: each replica adds an entry with every version that expires, whether or not it leads, so that
//! a new leader needs no search. An entry stays when its key is written again. It is removed when its time has come,
//! or together with its version by garbage collection. Reads do not use it: they compare the expiry of each version.

use crate::key::{decode_key, split_version, versioned_key};
use crate::record::{WriteKind, WriteRecord};
use crate::{MvccError, Result};
use rangedb_engine::{Family, Snapshot, WriteBatch};
use rangedb_types::Timestamp;

/// A version whose time to live is over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiredVersion {
    pub key: Vec<u8>,
    pub version: Timestamp,
    pub expiry: Timestamp,
}

/// Adds the entry of a record of the write family to a batch, if the record expires.
pub fn add_entry(batch: &mut WriteBatch, write_key: &[u8], record: &[u8]) {
    if let Some(expiry) = WriteRecord::expiry_of(record) {
        batch.put(Family::Expiry, &entry_key(expiry, write_key), &[]);
    }
}

/// The key of an entry: when the version expires, and the key of its record.
pub(crate) fn entry_key(expiry: Timestamp, write_key: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(8 + write_key.len());
    key.extend_from_slice(&expiry.0.to_be_bytes());
    key.extend_from_slice(write_key);
    key
}

impl ExpiredVersion {
    /// Adds the removal of the version's entry to a batch.
    pub fn remove_entry(&self, batch: &mut WriteBatch) {
        let write_key = versioned_key(&self.key, self.version);
        batch.delete(Family::Expiry, &entry_key(self.expiry, &write_key));
    }

    /// True if the key still has this version, so that it has to be removed.
    pub fn is_current(&self, snapshot: &dyn Snapshot) -> Result<bool> {
        let mut seek = versioned_key(&self.key, Timestamp::MAX);
        let encoded_len = seek.len() - rangedb_engine::VERSION_BYTES;
        while let Some(newest) = snapshot.first_version(Family::Write, &seek)? {
            let version = crate::key::decode_version(newest.version);
            let kind = WriteRecord::decode(&newest.value)?.kind;
            if kind.is_version() || version.is_zero() {
                return Ok(kind == WriteKind::Put && version == self.version);
            }
            seek[encoded_len..].copy_from_slice(&crate::key::encode_version(version.prev()));
        }
        Ok(false)
    }
}

/// The versions that expire at or before `until`, in their order, beginning behind `after`.
pub fn expired(
    snapshot: &dyn Snapshot,
    after: Option<&ExpiredVersion>,
    until: Timestamp,
    limit: usize,
) -> Result<Vec<ExpiredVersion>> {
    let lower = after.map_or_else(Vec::new, |after| {
        let mut key = entry_key(after.expiry, &versioned_key(&after.key, after.version));
        key.push(0);
        key
    });
    let mut iter = snapshot.iterator(Family::Expiry, &lower, &until.next().0.to_be_bytes())?;
    let mut found = Vec::new();
    let mut valid = iter.seek_to_first()?;
    while valid && found.len() < limit {
        let (expiry, write_key) = iter
            .key()
            .split_first_chunk::<8>()
            .ok_or(MvccError::Damaged { family: Family::Expiry, detail: "the key is too short" })?;
        let (encoded, version) = split_version(Family::Expiry, write_key)?;
        let key = decode_key(Family::Expiry, encoded)?;
        found.push(ExpiredVersion { key, version, expiry: Timestamp(u64::from_be_bytes(*expiry)) });
        valid = iter.next()?;
    }
    Ok(found)
}
