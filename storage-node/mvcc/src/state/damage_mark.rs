//! The record of a replica whose data must not be used.

use super::{DAMAGE_MARK, RangeRecord, decode_numbers, encode_numbers, key_of};
use crate::Result;
use rangedb_engine::Snapshot;
use rangedb_types::{RangeId, ReplicaId};

/// The data of this replica is wrong or incomplete. The installation of a snapshot removes the mark, in the batch that
/// clears the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DamageMark {
    pub replica_id: ReplicaId,
}

impl DamageMark {
    /// True if this replica is marked, and not just an earlier one of its range.
    pub fn is_set(
        snapshot: &dyn Snapshot,
        range_id: RangeId,
        replica_id: ReplicaId,
    ) -> Result<bool> {
        Ok(Self::load(snapshot, range_id)? == Some(Self { replica_id }))
    }
}

impl RangeRecord for DamageMark {
    fn key(range_id: RangeId) -> Vec<u8> {
        key_of(DAMAGE_MARK, range_id)
    }

    fn encode(&self) -> Vec<u8> {
        encode_numbers(&[self.replica_id.0])
    }

    fn decode(record: &[u8]) -> Result<Self> {
        decode_numbers(record).map(|[number]| Self { replica_id: ReplicaId(number) })
    }
}
