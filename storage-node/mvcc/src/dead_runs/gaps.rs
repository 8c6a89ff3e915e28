//! Lets reads skip the records that checks, locks and rollbacks leave on a key, however many there are.
//!
//! A *version gap* is a run within the records of one key: its bounds are keys of the write family, and it contains no
//! version. It reaches from one version to the next, so a gap above the newest version also covers all future checks.
//!
//! ```text
//! records of the key, newest first                  gap
//! check 90 … check 21, put 20                       MAX to 21: a read at 95 continues at 20
//! put 99, check 98 … check 21, put 20               98 to 21: the put has ended it
//! ```
//!
//! The invariants are those of dead runs, with any version in the place of a put. The records stay stored, and a search
//! for the outcome of a transaction must not skip them.

use super::{DeadRuns, Deaths, applied_index};
use crate::Result;
use crate::key::{SpanBounds, encode_version, split_version};
use crate::record::WriteRecord;
use rangedb_engine::{Family, Iter, Snapshot};
use rangedb_types::Timestamp;

/// Takes one read past records that are no versions, and records the long gaps among them.
pub(crate) struct GapSkipper<'a> {
    snapshot: &'a dyn Snapshot,
    runs: Option<&'a DeadRuns>,
    /// The records that were passed singly since a gap was last measured.
    steps: usize,
}

impl<'a> GapSkipper<'a> {
    pub(crate) const fn new(snapshot: &'a dyn Snapshot, runs: Option<&'a DeadRuns>) -> Self {
        Self { snapshot, runs, steps: 0 }
    }

    /// Moves an iterator on from a record that is no version. It passes no version, and no record of another key.
    pub(crate) fn advance(&mut self, iter: &mut dyn Iter) -> Result<bool> {
        Ok(match self.gap_end(iter.key())? {
            Some(end) => iter.seek(&end)?,
            None => iter.next()?,
        })
    }

    /// Where to seek after this record, which is no version. `None`: the read continues with the next record.
    pub(crate) fn gap_end(&mut self, write_key: &[u8]) -> Result<Option<Vec<u8>>> {
        let Some(runs) = self.runs else { return Ok(None) };
        // The lock is released before the engine is read.
        let known = runs.gaps.lock().confirmed_end(write_key);
        if let Some((end, indexes)) = known
            && indexes.contains(&applied_index(self.snapshot, runs.range_id)?)
        {
            (runs.pool.count_skip)();
            return Ok(Some(end));
        }
        self.steps += 1;
        if self.steps < runs.pool.keys_min || split_version(Family::Write, write_key)?.1.is_zero() {
            return Ok(None);
        }
        self.steps = 0;
        let (gap, records) = measure_gap(self.snapshot, write_key)?;
        if records >= runs.pool.keys_min {
            let index = applied_index(self.snapshot, runs.range_id)?;
            runs.update_gaps().table.add(&gap, Deaths::default(), records, index);
        }
        Ok(Some(gap.upper))
    }
}

/// The gap around a record that is no version, and the number of its records.
fn measure_gap(snapshot: &dyn Snapshot, write_key: &[u8]) -> Result<(SpanBounds, usize)> {
    let (encoded, _) = split_version(Family::Write, write_key)?;
    let key_at = |version| [encoded, &encode_version(version)].concat();
    let (first, end) = (key_at(Timestamp::MAX), key_at(Timestamp::ZERO));
    let (mut iter, mut records) = (snapshot.iterator(Family::Write, &first, &end)?, 1);
    let mut nearest_version = |is_newer: bool| -> Result<Option<Timestamp>> {
        iter.seek(write_key)?;
        while if is_newer { iter.prev()? } else { iter.next()? } {
            if WriteRecord::decode(iter.value())?.kind.is_version() {
                return Ok(Some(split_version(Family::Write, iter.key())?.1));
            }
            records += 1;
        }
        Ok(None)
    };
    let lower = nearest_version(true)?.map_or(first, |newer| key_at(newer.prev()));
    let upper = nearest_version(false)?.map_or(end, key_at);
    Ok((SpanBounds { lower, upper }, records))
}
