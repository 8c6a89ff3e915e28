//! The meta family: the state of ranges and of index builds.
//!
//! Every record except a fence consists of a format byte, its fields (`crate::codec`), and a CRC-32. Records of one
//! range are adjacent: their keys are `02`, the range id, and one byte for the kind:
//!
//! | key | record |
//! |---|---|
//! | `02` id `01` | [`RangeState`]: written when the descriptor changes |
//! | `02` id `02` | [`AppliedState`]: written in every batch that applies entries |
//! | `02` id `03` request id | a [fence](crate::fence) |
//! | `02` id `04` | [`FreezeState`]: only while the range is frozen for a merge |
//! | `02` id `05` | [`GcState`]: the safe points of garbage collection |
//! | `02` id `06` | [`LevelState`]: the feature level that the range's data needs; absent: the first |
//! | `02` id `07` | [`HistoryFloor`]: only if a recovery may have lost writes of its keys |
//! | `02` id `08` | [`GcCounts`]: what the last pass of garbage collection has found |
//! | `03` id | [`ReplicaTombstone`] |
//! | `04` id | [`PendingInstall`] |
//! | `06` id | [`DamageMark`] |
//! | `08` id | [`SealedReplica`] |
//! | `09` id | [`RejoiningReplica`] |
//! | `0a` build id | [`BuildRecord`] |
//! | `0b` first key | [`Remainder`](crate::Remainder) |

mod damage_mark;
mod erased_spans;
mod gc;
mod gc_counts;
mod index_build;
mod range;
mod rejoining;
mod sealed;
mod span_versions;

pub use damage_mark::DamageMark;
pub use gc::GcState;
pub use gc_counts::{GcCounts, GcPosition};
pub use index_build::{BuildId, BuildRecord, IndexDefinition};
pub use range::{
    AppliedState, FreezeState, HistoryFloor, LevelState, PendingInstall, RangeState,
    ReplicaTombstone,
};
pub(crate) use range::{put_descriptor, read_descriptor};
pub use rejoining::RejoiningReplica;
pub use sealed::SealedReplica;

use crate::codec::{Reader, seal, unseal};
use crate::key::{FamilySpan, SpanBounds, bounds};
use crate::{MvccError, Result};
use rangedb_engine::{Family, Snapshot, WriteBatch};
use rangedb_types::{RangeDescriptor, RangeId, RequestId};

/// The format of new records.
pub(crate) const FORMAT: u8 = 1;

const RANGE: u8 = 2;
const REPLICA_TOMBSTONE: u8 = 3;
const PENDING_INSTALL: u8 = 4;
const DAMAGE_MARK: u8 = 6;
const SEALED_REPLICA: u8 = 8;
const REJOINING_REPLICA: u8 = 9;
const INDEX_BUILD: u8 = 10;
pub(crate) const REMAINDER: u8 = 11;

const RANGE_STATE: u8 = 1;
const APPLIED_STATE: u8 = 2;
const FENCE: u8 = 3;
const FREEZE_STATE: u8 = 4;
const GC_STATE: u8 = 5;
const LEVEL_STATE: u8 = 6;
const HISTORY_FLOOR: u8 = 7;
const GC_COUNTS: u8 = 8;

fn key_of(kind: u8, range_id: RangeId) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + 8 + 1 + 16);
    key.push(kind);
    key.extend_from_slice(&range_id.0.to_be_bytes());
    key
}

fn range_key(range_id: RangeId, kind: u8) -> Vec<u8> {
    let mut key = key_of(RANGE, range_id);
    key.push(kind);
    key
}

/// Every record of the meta family that is removed together with the replica of the range. Replica tombstones and
/// pending installs are not.
pub fn range_bounds(range_id: RangeId) -> SpanBounds {
    SpanBounds { lower: range_key(range_id, 0), upper: range_key(range_id, u8::MAX) }
}

/// The fences of a range.
pub fn fence_bounds(range_id: RangeId) -> SpanBounds {
    SpanBounds { lower: range_key(range_id, FENCE), upper: range_key(range_id, FENCE + 1) }
}

/// Every part of the engine that is identical on all replicas of a range: the contents of a snapshot, what
/// installing one clears first, and what the checksum covers. In the order in which a snapshot sends it.
pub fn replicated_spans(range: &RangeDescriptor) -> Vec<FamilySpan> {
    let SpanBounds { lower, upper } = bounds(&range.span);
    let mut spans: Vec<_> = [Family::Data, Family::Lock, Family::Write, Family::RangeTombstone]
        .into_iter()
        .map(|family| FamilySpan { family, lower: lower.clone(), upper: upper.clone() })
        .collect();
    // Of the meta family, the fences and everything behind them are replicated.
    let (lower, upper) = (range_key(range.range_id, FENCE), range_key(range.range_id, u8::MAX));
    spans.push(FamilySpan { family: Family::Meta, lower, upper });
    spans
}

pub(crate) fn fence_key(range_id: RangeId, request_id: RequestId) -> Vec<u8> {
    let mut key = range_key(range_id, FENCE);
    key.extend_from_slice(&request_id.to_bytes());
    key
}

pub(crate) fn split_fence_key(key: &[u8]) -> Option<(RangeId, RequestId)> {
    let rest = key.strip_prefix(&[RANGE])?;
    let (range_id, rest) = rest.split_first_chunk::<8>()?;
    let request_id: [u8; 16] = rest.strip_prefix(&[FENCE])?.try_into().ok()?;
    Some((RangeId(u64::from_be_bytes(*range_id)), RequestId(u128::from_be_bytes(request_id))))
}

/// A record of the meta family that belongs to a range.
pub trait RangeRecord: Sized {
    fn key(range_id: RangeId) -> Vec<u8>;
    fn encode(&self) -> Vec<u8>;

    fn decode(record: &[u8]) -> Result<Self>;

    fn load(snapshot: &dyn Snapshot, range_id: RangeId) -> Result<Option<Self>> {
        snapshot
            .get(Family::Meta, &Self::key(range_id))?
            .map(|record| Self::decode(&record))
            .transpose()
    }

    /// Appends the record to a batch.
    fn put(&self, batch: &mut WriteBatch, range_id: RangeId) {
        batch.put(Family::Meta, &Self::key(range_id), &self.encode());
    }

    /// Appends the record's removal to a batch.
    fn remove(batch: &mut WriteBatch, range_id: RangeId) {
        batch.delete(Family::Meta, &Self::key(range_id));
    }

    /// All records of this kind, in the order of their range ids.
    fn load_all(snapshot: &dyn Snapshot) -> Result<Vec<(RangeId, Self)>> {
        let lower = Self::key(RangeId(0));
        let kind = lower[0];
        let mut iter = snapshot.iterator(Family::Meta, &[kind], &[kind + 1])?;
        let mut records = Vec::new();
        let mut valid = iter.seek(&lower)?;
        while valid {
            let range_id = range_id_of(iter.key())?;
            let key = Self::key(range_id);
            if iter.key() == key {
                records.push((range_id, Self::decode(iter.value())?));
            }
            // Skips the other records of this range.
            let Some(next) = range_id.0.checked_add(1) else { break };
            valid = iter.seek(&Self::key(RangeId(next)))?;
            // If the next range lacks this record, the seek stops at a later record of that range, which the comparison
            // above ignores.
        }
        Ok(records)
    }
}

fn range_id_of(key: &[u8]) -> Result<RangeId> {
    key.get(1..9)
        .and_then(|id| id.try_into().ok())
        .map(|id| RangeId(u64::from_be_bytes(id)))
        .ok_or(MvccError::Damaged { family: Family::Meta, detail: "a key is too short" })
}

/// A record whose fields are numbers.
fn encode_numbers(numbers: &[u64]) -> Vec<u8> {
    let mut record = Vec::with_capacity(1 + size_of_val(numbers) + 4);
    record.push(FORMAT);
    record.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
    seal(record)
}

fn decode_numbers<const N: usize>(record: &[u8]) -> Result<[u64; N]> {
    let (mut reader, mut numbers) = (open(record)?, [0; N]);
    for number in &mut numbers {
        *number = reader.u64()?;
    }
    reader.end()?;
    Ok(numbers)
}

/// Verifies a sealed record and returns a reader of its fields.
pub(crate) fn open(record: &[u8]) -> Result<Reader<'_>> {
    // The format is checked before the checksum, because a newer format may have another checksum.
    Reader::with_format(Family::Meta, record, FORMAT)?;
    let mut reader = Reader::new(Family::Meta, unseal(Family::Meta, record)?);
    reader.u8()?;
    Ok(reader)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fence_keys_are_within_their_bounds() {
        let key = fence_key(RangeId(9), RequestId(5));
        let bounds = fence_bounds(RangeId(9));
        assert!(bounds.lower < key && key < bounds.upper);
        let all = range_bounds(RangeId(9));
        assert!(all.lower < key && key < all.upper);
        assert!(
            all.lower < RangeState::key(RangeId(9)) && RangeState::key(RangeId(10)) > all.upper
        );
        assert_eq!(split_fence_key(&key), Some((RangeId(9), RequestId(5))));
        assert_eq!(split_fence_key(&RangeState::key(RangeId(9))), None);
    }
}
