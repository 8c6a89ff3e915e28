//! The state as bytes: magic, format, the feature level that is needed to read it, checksum, then the metadata as JSON
//! in key order. Equal states give equal bytes.

use super::{CorruptState, META_PREFIX, MetaEntry, State};
use rangedb_types::{FeatureLevel, SupportedLevels, UnsupportedLevel};
use serde::{Deserialize, Serialize};

const MAGIC: &[u8; 4] = b"RDPS";
const FORMAT: u32 = 1;
/// Magic, format, feature level, CRC-32 of the body.
const HEADER_BYTES: usize = 16;

#[derive(Serialize, Deserialize)]
struct Body {
    revision: u64,
    entries: Vec<MetaEntry>,
}

/// The bytes are not a complete snapshot in a known format.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("this is not a placement snapshot")]
    NotASnapshot,
    #[error("the snapshot has format {0}; this version reads format {FORMAT}")]
    UnknownFormat(u32),
    #[error("the snapshot cannot be read: {0}")]
    Level(#[from] UnsupportedLevel),
    #[error("the snapshot is damaged: its checksum is wrong")]
    Checksum,
    #[error("the body of the snapshot cannot be read")]
    Body(#[source] serde_json::Error),
    #[error(transparent)]
    Corrupt(#[from] CorruptState),
}

impl State {
    /// Encodes the state.
    pub fn to_snapshot(&self) -> Vec<u8> {
        let body =
            Body { revision: self.revision(), entries: self.meta_list(META_PREFIX, "").collect() };
        let body = serde_json::to_vec(&body).expect("plain records serialise");
        let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&FORMAT.to_be_bytes());
        bytes.extend_from_slice(&u32::from(self.written_level().get()).to_be_bytes());
        bytes.extend_from_slice(&crc32fast::hash(&body).to_be_bytes());
        bytes.extend_from_slice(&body);
        bytes
    }

    /// Decodes a state, for a program that supports these feature levels. Fails if the bytes are damaged, or have an
    /// unknown format or an unsupported feature level.
    pub fn from_snapshot(bytes: &[u8], supported: SupportedLevels) -> Result<Self, SnapshotError> {
        let word = |at: usize| -> Option<u32> {
            bytes.get(at..at + 4)?.try_into().ok().map(u32::from_be_bytes)
        };
        if !bytes.starts_with(MAGIC) || bytes.len() < HEADER_BYTES {
            return Err(SnapshotError::NotASnapshot);
        }
        match word(4) {
            Some(FORMAT) => {}
            other => return Err(SnapshotError::UnknownFormat(other.unwrap_or_default())),
        }
        let body = &bytes[HEADER_BYTES..];
        if word(12) != Some(crc32fast::hash(body)) {
            return Err(SnapshotError::Checksum);
        }
        // Checked before the body is decoded, because a newer release may encode it differently.
        let level = FeatureLevel::from_wire(word(8).unwrap_or_default());
        supported.check(level)?;
        let body: Body = serde_json::from_slice(body).map_err(SnapshotError::Body)?;
        let state = Self::restore(body.revision, body.entries)?;
        if word(8) != Some(state.written_level().get().into()) {
            return Err(SnapshotError::Checksum);
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use rangedb_types::ClusterId;

    #[test]
    fn every_damaged_byte_is_detected() {
        let mut state = State::default();
        state.apply(&Command::InitCluster { cluster_id: ClusterId(7) });
        let bytes = state.to_snapshot();
        let read = |bytes: &[u8]| State::from_snapshot(bytes, SupportedLevels::THIS_RELEASE);
        assert_eq!(read(&bytes).unwrap().to_snapshot(), bytes);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert!(read(&damaged).is_err(), "byte {at}");
            assert!(read(&bytes[..at]).is_err(), "cut at {at}");
        }
    }
}
