//! The record of a replica whose log may have lost entries in a power failure.

use super::{FORMAT, REJOINING_REPLICA, RangeRecord, key_of, open};
use crate::Result;
use crate::codec::seal;
use rangedb_types::{RangeId, ReplicaId};

/// This replica does not vote until it has caught up with a leader (`docs/internals/durability.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RejoiningReplica {
    pub replica_id: ReplicaId,
    /// Drawn at random after the power failure.
    pub nonce: u64,
}

impl RangeRecord for RejoiningReplica {
    fn key(range_id: RangeId) -> Vec<u8> {
        key_of(REJOINING_REPLICA, range_id)
    }

    fn encode(&self) -> Vec<u8> {
        seal([&[FORMAT][..], &self.replica_id.0.to_be_bytes(), &self.nonce.to_be_bytes()].concat())
    }

    fn decode(record: &[u8]) -> Result<Self> {
        let mut reader = open(record)?;
        let (replica_id, nonce) = (ReplicaId(reader.u64()?), reader.u64()?);
        reader.end()?;
        Ok(Self { replica_id, nonce })
    }
}
