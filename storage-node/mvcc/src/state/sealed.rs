//! The record of a replica that a recovery has sealed.

use super::{FORMAT, RangeRecord, SEALED_REPLICA, key_of, open};
use crate::Result;
use crate::codec::seal;
use rangedb_types::{RangeId, ReplicaId};

/// This replica takes no part in its Raft group any more, and waits to be replaced (`docs/recovery.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealedReplica {
    pub replica_id: ReplicaId,
}

impl RangeRecord for SealedReplica {
    fn key(range_id: RangeId) -> Vec<u8> {
        key_of(SEALED_REPLICA, range_id)
    }

    fn encode(&self) -> Vec<u8> {
        let mut record = vec![FORMAT];
        record.extend_from_slice(&self.replica_id.0.to_be_bytes());
        seal(record)
    }

    fn decode(record: &[u8]) -> Result<Self> {
        let mut reader = open(record)?;
        let replica_id = ReplicaId(reader.u64()?);
        reader.end()?;
        Ok(Self { replica_id })
    }
}
