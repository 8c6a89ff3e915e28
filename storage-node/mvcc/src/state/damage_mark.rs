//! The record of a replica whose data must not be used.

use super::{DAMAGE_MARK, FORMAT, RangeRecord, key_of, open};
use crate::Result;
use crate::codec::seal;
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
    ///
    /// # Errors
    /// Engine errors and damage.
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
