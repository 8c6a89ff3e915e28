//! What the last pass of garbage collection has found in a range, so that the next leader need not read it again.

use super::{FORMAT, GC_COUNTS, RangeRecord, open, range_key};
use crate::Result;
use crate::codec::seal;
use rangedb_types::{RangeId, Timestamp};

/// The result of a pass. No read depends on it: a range without this record is collected once more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcCounts {
    /// The state of the range when the pass began.
    pub position: GcPosition,
    /// The oracle's time then.
    pub began_at: Timestamp,
    /// The records that were read, and those of them that will become garbage without further writes.
    pub visited: u64,
    pub pending: u64,
    /// The oldest version above the safe point of the pass; zero if there was none.
    pub oldest_recent: Timestamp,
    /// Later passes have work that the numbers do not show: range tombstones, safe points of spans, or primaries.
    pub has_uncounted: bool,
}

/// What shows that a range has changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcPosition {
    pub applied_index: u64,
    pub term: u64,
    pub largest_commit: Timestamp,
    pub bounds_version: u64,
}

impl RangeRecord for GcCounts {
    fn key(range_id: RangeId) -> Vec<u8> {
        range_key(range_id, GC_COUNTS)
    }

    fn encode(&self) -> Vec<u8> {
        let GcPosition { applied_index, term, largest_commit, bounds_version } = self.position;
        let position = [applied_index, term, largest_commit.0, bounds_version];
        let found = [self.began_at.0, self.visited, self.pending, self.oldest_recent.0];
        let mut record = vec![FORMAT];
        record.extend(position.into_iter().chain(found).flat_map(u64::to_be_bytes));
        record.push(self.has_uncounted.into());
        seal(record)
    }

    fn decode(record: &[u8]) -> Result<Self> {
        let mut reader = open(record)?;
        let counts = Self {
            position: GcPosition {
                applied_index: reader.u64()?,
                term: reader.u64()?,
                largest_commit: Timestamp(reader.u64()?),
                bounds_version: reader.u64()?,
            },
            began_at: Timestamp(reader.u64()?),
            visited: reader.u64()?,
            pending: reader.u64()?,
            oldest_recent: Timestamp(reader.u64()?),
            has_uncounted: match reader.u8()? {
                0 => false,
                1 => true,
                _ => return Err(reader.damaged("a flag is neither 0 nor 1")),
            },
        };
        reader.end()?;
        Ok(counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_read_as_they_were_written() {
        let counts = GcCounts {
            position: GcPosition {
                applied_index: 1,
                term: 2,
                largest_commit: Timestamp(3),
                bounds_version: 4,
            },
            began_at: Timestamp(5),
            visited: 6,
            pending: 7,
            oldest_recent: Timestamp(8),
            has_uncounted: true,
        };
        let record = counts.encode();
        let fields: Vec<u8> = (1..=8).flat_map(u64::to_be_bytes).collect();
        assert_eq!(record[..66], [&[1][..], &fields, &[1]].concat());
        assert_eq!(GcCounts::decode(&record), Ok(counts));
        assert!((0..record.len()).all(|length| GcCounts::decode(&record[..length]).is_err()));
    }
}
