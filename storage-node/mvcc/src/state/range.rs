//! The records that belong to one range.

use super::{
    APPLIED_STATE, FORMAT, FREEZE_STATE, HISTORY_FLOOR, LEVEL_STATE, PENDING_INSTALL, RANGE_STATE,
    REPLICA_TOMBSTONE, RangeRecord, decode_numbers, encode_numbers, key_of, open, range_key,
};
use crate::codec::{Reader, put_bytes, seal};
use crate::{MvccError, Result};
use rangedb_types::{
    Epoch, FeatureLevel, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, Span,
    Timestamp,
};

/// The replica of a range that this store holds, and the range's descriptor as of the applied index. The Raft
/// configuration is derived from the roles in the descriptor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeState {
    pub replica_id: ReplicaId,
    pub descriptor: RangeDescriptor,
}

/// The last applied log entry. It is always written in the same batch as the effects of that entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedState {
    pub index: u64,
    pub term: u64,
    /// No applied write has a larger commit timestamp, also none whose version is collected.
    pub max_version: Timestamp,
}

/// The range is frozen until it is merged into its left neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreezeState {
    pub left_range_id: RangeId,
    /// The left range's version when the merge began. The merge cannot happen once that version has increased.
    pub left_version: u64,
    /// The log position of the freeze itself.
    pub index: u64,
    pub term: u64,
}

/// The time of the last recovery of the range's keys. No history begins below it: its reader may have seen writes that
/// are lost, and no later change would undo them. Reads of single versions stay possible, for the rewind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HistoryFloor(pub Timestamp);

/// The feature level that reading the range's data requires: the highest one of all applied commands. It is
/// identical on all replicas, and absent while it is the first level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LevelState {
    pub level: FeatureLevel,
}

/// Records the replicas of a range that were removed from this store and must never be created again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaTombstone {
    /// The newest removed replica. No replica with an id up to this one may be created.
    pub replica_id: ReplicaId,
}

/// A snapshot is being installed. If this record exists at start-up, the range's data may be incomplete: it has to be
/// cleared and loaded again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingInstall {
    pub replica_id: ReplicaId,
    /// As of the snapshot.
    pub descriptor: RangeDescriptor,
    pub index: u64,
    pub term: u64,
    /// The folder of the staged snapshot, relative to the store's folder.
    pub staged: String,
}

impl RangeRecord for RangeState {
    fn key(range_id: RangeId) -> Vec<u8> {
        range_key(range_id, RANGE_STATE)
    }

    fn encode(&self) -> Vec<u8> {
        let mut record = vec![FORMAT];
        record.extend_from_slice(&self.replica_id.0.to_be_bytes());
        put_descriptor(&mut record, &self.descriptor);
        seal(record)
    }

    fn decode(record: &[u8]) -> Result<Self> {
        let mut reader = open(record)?;
        let replica_id = ReplicaId(reader.u64()?);
        let descriptor = read_descriptor(&mut reader)?;
        reader.end()?;
        Ok(Self { replica_id, descriptor })
    }
}

impl RangeRecord for AppliedState {
    fn key(range_id: RangeId) -> Vec<u8> {
        range_key(range_id, APPLIED_STATE)
    }

    fn encode(&self) -> Vec<u8> {
        encode_numbers(&[self.index, self.term, self.max_version.0])
    }

    fn decode(record: &[u8]) -> Result<Self> {
        let [index, term, max_version] = decode_numbers(record)?;
        Ok(Self { index, term, max_version: Timestamp(max_version) })
    }
}

impl RangeRecord for FreezeState {
    fn key(range_id: RangeId) -> Vec<u8> {
        range_key(range_id, FREEZE_STATE)
    }

    fn encode(&self) -> Vec<u8> {
        encode_numbers(&[self.left_range_id.0, self.left_version, self.index, self.term])
    }

    fn decode(record: &[u8]) -> Result<Self> {
        let [left, left_version, index, term] = decode_numbers(record)?;
        Ok(Self { left_range_id: RangeId(left), left_version, index, term })
    }
}

impl RangeRecord for HistoryFloor {
    fn key(range_id: RangeId) -> Vec<u8> {
        range_key(range_id, HISTORY_FLOOR)
    }

    fn encode(&self) -> Vec<u8> {
        encode_numbers(&[self.0.0])
    }

    fn decode(record: &[u8]) -> Result<Self> {
        decode_numbers(record).map(|[number]| Self(Timestamp(number)))
    }
}

impl RangeRecord for LevelState {
    fn key(range_id: RangeId) -> Vec<u8> {
        range_key(range_id, LEVEL_STATE)
    }

    fn encode(&self) -> Vec<u8> {
        seal(vec![FORMAT, self.level.get()])
    }

    fn decode(record: &[u8]) -> Result<Self> {
        let mut reader = open(record)?;
        let level = FeatureLevel(reader.u8()?);
        reader.end()?;
        Ok(Self { level })
    }
}

impl RangeRecord for ReplicaTombstone {
    fn key(range_id: RangeId) -> Vec<u8> {
        key_of(REPLICA_TOMBSTONE, range_id)
    }

    fn encode(&self) -> Vec<u8> {
        encode_numbers(&[self.replica_id.0])
    }

    fn decode(record: &[u8]) -> Result<Self> {
        decode_numbers(record).map(|[number]| Self { replica_id: ReplicaId(number) })
    }
}

impl RangeRecord for PendingInstall {
    fn key(range_id: RangeId) -> Vec<u8> {
        key_of(PENDING_INSTALL, range_id)
    }

    fn encode(&self) -> Vec<u8> {
        let mut record = vec![FORMAT];
        for number in [self.replica_id.0, self.index, self.term] {
            record.extend_from_slice(&number.to_be_bytes());
        }
        put_bytes(&mut record, self.staged.as_bytes());
        put_descriptor(&mut record, &self.descriptor);
        seal(record)
    }

    fn decode(record: &[u8]) -> Result<Self> {
        let mut reader = open(record)?;
        let replica_id = ReplicaId(reader.u64()?);
        let (index, term) = (reader.u64()?, reader.u64()?);
        let staged = std::str::from_utf8(reader.bytes()?)
            .map_err(|_| reader.damaged("a folder's name is not UTF-8"))?
            .to_owned();
        let descriptor = read_descriptor(&mut reader)?;
        reader.end()?;
        Ok(Self { replica_id, descriptor, index, term, staged })
    }
}

pub(crate) fn put_descriptor(record: &mut Vec<u8>, range: &RangeDescriptor) {
    for number in [range.range_id.0, range.epoch.version, range.epoch.conf_version] {
        record.extend_from_slice(&number.to_be_bytes());
    }
    put_bytes(record, &range.span.start);
    put_bytes(record, &range.span.end);
    let count = u32::try_from(range.replicas.len()).expect("a range has a handful of replicas");
    record.extend_from_slice(&count.to_be_bytes());
    for replica in &range.replicas {
        record.extend_from_slice(&replica.replica_id.0.to_be_bytes());
        record.extend_from_slice(&replica.node_id.0.to_be_bytes());
        record.push(match replica.role {
            ReplicaRole::Voter => 1,
            ReplicaRole::Learner => 2,
            ReplicaRole::IncomingVoter => 3,
            ReplicaRole::DemotingVoter => 4,
        });
    }
}

pub(crate) fn read_descriptor(reader: &mut Reader<'_>) -> Result<RangeDescriptor, MvccError> {
    let range_id = RangeId(reader.u64()?);
    let epoch = Epoch { version: reader.u64()?, conf_version: reader.u64()? };
    let span = Span { start: reader.bytes()?.to_vec(), end: reader.bytes()?.to_vec() };
    let count = reader.u32()? as usize;
    const REPLICA_BYTES: usize = 17;
    if count > reader.remaining() / REPLICA_BYTES {
        return Err(reader.damaged("a count exceeds the record"));
    }
    let mut replicas = Vec::with_capacity(count);
    for _ in 0..count {
        let replica_id = ReplicaId(reader.u64()?);
        let node_id = NodeId(reader.u64()?);
        let role = match reader.u8()? {
            1 => ReplicaRole::Voter,
            2 => ReplicaRole::Learner,
            3 => ReplicaRole::IncomingVoter,
            4 => ReplicaRole::DemotingVoter,
            _ => return Err(reader.damaged("a role is unknown")),
        };
        replicas.push(Replica { replica_id, node_id, role });
    }
    Ok(RangeDescriptor { range_id, span, epoch, replicas })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn descriptor() -> RangeDescriptor {
        RangeDescriptor {
            range_id: RangeId(7),
            span: Span { start: b"a\0".to_vec(), end: vec![] },
            epoch: Epoch { version: 3, conf_version: 4 },
            replicas: [
                (ReplicaRole::Voter, 1),
                (ReplicaRole::Learner, 2),
                (ReplicaRole::IncomingVoter, 3),
                (ReplicaRole::DemotingVoter, 4),
            ]
            .map(|(role, id)| Replica { replica_id: ReplicaId(id), node_id: NodeId(id + 10), role })
            .to_vec(),
        }
    }

    /// A record round-trips, and every flipped bit and every truncation is detected.
    fn check<R: RangeRecord + PartialEq + std::fmt::Debug>(record: &R) {
        let bytes = record.encode();
        assert_eq!(R::decode(&bytes).as_ref(), Ok(record));
        for bit in 0..bytes.len() * 8 {
            let mut broken = bytes.clone();
            broken[bit / 8] ^= 1 << (bit % 8);
            assert!(R::decode(&broken).is_err(), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert!(R::decode(&bytes[..length]).is_err(), "cut to {length}");
        }
    }

    #[test]
    fn records_round_trip_and_damage_is_detected() {
        check(&RangeState { replica_id: ReplicaId(1), descriptor: descriptor() });
        check(&AppliedState { index: 11, term: 2, max_version: Timestamp(99) });
        check(&ReplicaTombstone { replica_id: ReplicaId(5) });
        check(&LevelState { level: FeatureLevel(2) });
        check(&PendingInstall {
            replica_id: ReplicaId(6),
            descriptor: descriptor(),
            index: 20,
            term: 3,
            staged: "snapshots/7-6".to_owned(),
        });
    }
}
