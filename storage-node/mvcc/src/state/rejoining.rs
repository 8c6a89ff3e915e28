//! The record of a replica whose log may have lost entries in a power failure.

use super::{REJOINING_REPLICA, RangeRecord, decode_numbers, encode_numbers, key_of};
use crate::Result;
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
        encode_numbers(&[self.replica_id.0, self.nonce])
    }

    fn decode(record: &[u8]) -> Result<Self> {
        decode_numbers(record).map(|[id, nonce]| Self { replica_id: ReplicaId(id), nonce })
    }
}
