//! The record of a replica that a recovery has sealed.

use super::{RangeRecord, SEALED_REPLICA, decode_numbers, encode_numbers, key_of};
use crate::Result;
use rangedb_types::{RangeId, ReplicaId};

/// This replica takes no part in its Raft group any more, and waits to be replaced (`docs/internals/recovery.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealedReplica {
    pub replica_id: ReplicaId,
}

impl RangeRecord for SealedReplica {
    fn key(range_id: RangeId) -> Vec<u8> {
        key_of(SEALED_REPLICA, range_id)
    }

    fn encode(&self) -> Vec<u8> {
        encode_numbers(&[self.replica_id.0])
    }

    fn decode(record: &[u8]) -> Result<Self> {
        decode_numbers(record).map(|[number]| Self { replica_id: ReplicaId(number) })
    }
}
