//! Lets reads skip runs of deleted and expired keys, so that the head of a queue costs the same after any number of jobs.
//!
//! A deleted key keeps its records until garbage collection, and RocksDB keeps their deletions until a compaction. So each
//! replica remembers *dead runs*: spans that a scan has found without a value, or that a range tombstone has deleted. They
//! exist only in memory, and a split, a merge or a snapshot starts without any.
//!
//! Invariants:
//! 1. Every log entry is *staged* here before a snapshot can show it. A put cuts its key out of its run, whatever its
//!    version.
//! 2. A confirmed run is true in every snapshot from its own log index to the staged one. No other snapshot uses it.
//! 3. A scan knows nothing of the entries after its snapshot. So a new run is unconfirmed and has the staged index, and
//!    only a scan whose snapshot has reached that index confirms it. Without concurrent writes, that is the same scan.
//!
//! ```text
//! staged  event                                        runs
//!   8     a scan of snapshot 7 finds [a, z) dead       [a, z) unconfirmed: entry 8 has put c
//!   9     entry 9 puts m                               [a, m) and (m, z), unconfirmed
//!   9     a scan of snapshot 8 finds (c, z) dead       (c, m) and (m, z) are confirmed
//! ```
//!
//! Runs say nothing about intents, which every read checks separately, nor about system keys.
//!
//! Tables of the same kind hold runs within the records of one key ([`gaps`]), and among the [`entries`] of an index.

mod entries;
mod finder;
mod gaps;
mod parts;
mod table;

pub use entries::{EntryRunMemory, EntryRuns};
pub(crate) use finder::RunFinder;
pub(crate) use gaps::GapSkipper;
pub(crate) use parts::{PartsToRead, Skip};
pub(crate) use table::Deaths;

use crate::key::{SpanBounds, bounds, encode_version, split_version};
use crate::record::{WriteKind, WriteRecord};
use crate::state::{AppliedState, RangeRecord as _};
use crate::{NodeBudget, Result};
use parking_lot::{Mutex, MutexGuard};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{RangeId, Span, Timestamp, planted};
use std::sync::Arc;
use table::RunTable;

/// The default of the consecutive dead keys that make a run, and of the records that make a version gap. Skipping one
/// costs as much as visiting several keys.
pub const DEAD_RUN_KEYS_MIN: usize = 64;
/// The memory for the dead runs of all replicas of a node.
const NODE_BYTES_MAX: usize = 16 << 20;

/// What the dead runs of all replicas of a node share.
#[derive(Debug)]
pub struct DeadRunPool {
    keys_min: usize,
    count_skip: fn(),
    runs: NodeBudget,
    /// Version gaps have a budget of their own, so that they displace no dead runs.
    gaps: NodeBudget,
}

impl DeadRunPool {
    /// `count_skip` is called whenever a read skips keys.
    pub fn new(keys_min: usize, count_skip: fn()) -> Arc<Self> {
        let [runs, gaps] = [NODE_BYTES_MAX; 2].map(NodeBudget::new);
        Arc::new(Self { keys_min, count_skip, runs, gaps })
    }
}

/// The dead runs of one replica.
#[derive(Debug)]
pub struct DeadRuns {
    range_id: RangeId,
    pool: Arc<DeadRunPool>,
    table: Mutex<RunTable>,
    gaps: Mutex<RunTable>,
}

impl DeadRuns {
    /// Begins without runs. `snapshot` has all entries that the replica has applied.
    pub fn new(
        snapshot: &dyn Snapshot,
        range_id: RangeId,
        pool: &Arc<DeadRunPool>,
    ) -> Result<Self> {
        Ok(Self::at_index(applied_index(snapshot, range_id)?, range_id, pool))
    }

    fn at_index(index: u64, range_id: RangeId, pool: &Arc<DeadRunPool>) -> Self {
        let [table, gaps] =
            [&pool.runs, &pool.gaps].map(|budget| Mutex::new(RunTable::new(index, budget.share())));
        Self { range_id, pool: Arc::clone(pool), table, gaps }
    }

    /// Begins to stage the entry with this index.
    pub(crate) fn stage(&self, index: u64) -> StagedRuns<'_> {
        let (mut runs, mut gaps) = (self.update(), self.update_gaps());
        (runs.table.staged_index, gaps.table.staged_index) = (index, index);
        StagedRuns { runs, gaps, keys_min: self.pool.keys_min }
    }

    /// True if a run has keys within these bounds.
    pub(crate) fn overlaps(&self, bounds: &SpanBounds) -> bool {
        self.table.lock().overlapping(bounds).len() > 0
    }

    fn update(&self) -> RunUpdate<'_> {
        RunUpdate { table: self.table.lock() }
    }

    fn update_gaps(&self) -> RunUpdate<'_> {
        RunUpdate { table: self.gaps.lock() }
    }
}

/// The tables of a replica while a log entry is staged.
pub(crate) struct StagedRuns<'a> {
    runs: RunUpdate<'a>,
    gaps: RunUpdate<'a>,
    keys_min: usize,
}

impl StagedRuns<'_> {
    /// Stages a record of the write family.
    pub(crate) fn add_write(&mut self, write_key: &[u8], record: &[u8]) {
        // No read can return a key that cannot be decoded.
        let Ok((encoded, version)) = split_version(Family::Write, write_key) else { return };
        let kind = || WriteRecord::decode(record).map(|record| record.kind);
        if let Some(at) = self.gaps.table.position_of(write_key)
            && kind().map_or(true, WriteKind::is_version)
        {
            // Only the older part stays, so that further versions of the key change nothing here.
            self.gaps.table.raise_lower(at, &[encoded, &encode_version(version.prev())].concat());
        }
        let Some(at) = self.runs.table.position_of(encoded) else { return };
        match kind() {
            Ok(WriteKind::Rollback | WriteKind::CommitOnly) => {}
            Ok(WriteKind::Delete | WriteKind::Expire) => self.runs.table.add_removal(at, version),
            _ if planted!("dead-run-hides-put") => {}
            Ok(WriteKind::Put) | Err(_) => self.runs.table.cut(at, encoded),
        }
    }

    /// Stages a new range tombstone. Its span has only older versions, because a deletion holds the latch or the intent
    /// of its span from before it gets its timestamp until it is applied.
    pub(crate) fn add_tombstone(&mut self, span: &Span, timestamp: Timestamp) {
        let deaths = Deaths { dead_from: timestamp, newest: timestamp.prev(), by_expiry: false };
        let index = self.runs.table.staged_index;
        self.runs.table.add(&bounds(span), deaths, self.keys_min, index);
    }
}

/// Changes of one table that readers see together. The budget is enforced when it is dropped, also without a change. So
/// a replica that applies entries returns memory when others need it.
struct RunUpdate<'a> {
    table: MutexGuard<'a, RunTable>,
}

impl Drop for RunUpdate<'_> {
    fn drop(&mut self) {
        self.table.shrink_to_allowance();
    }
}

fn applied_index(snapshot: &dyn Snapshot, range_id: RangeId) -> Result<u64> {
    Ok(AppliedState::load(snapshot, range_id)?.unwrap_or_default().index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::put;
    use rangedb_types::RequestId;

    fn replica(pool: &Arc<DeadRunPool>) -> DeadRuns {
        DeadRuns::at_index(0, RangeId(1), pool)
    }

    fn count(runs: &DeadRuns) -> usize {
        runs.table.lock().overlapping(&bounds(&Span::all())).len()
    }

    #[test]
    fn a_replica_with_too_many_dead_runs_keeps_the_long_ones() {
        let runs = replica(&DeadRunPool::new(DEAD_RUN_KEYS_MIN, || ()));
        let long = bounds(&Span::of_prefix(b"0"));
        runs.update().table.add(&long, Deaths::default(), 100_000, 0);
        let mut most = 0;
        for n in 1..60_000 {
            runs.stage(n).add_tombstone(&Span::of_key(format!("1{n:05}").as_bytes()), Timestamp(n));
            most = most.max(count(&runs));
        }
        assert!((30_000..50_000).contains(&most), "a lone replica has kept up to {most} runs");
        assert!(count(&runs) > most / 2 && runs.overlaps(&long));
    }

    #[test]
    fn the_dead_runs_of_a_node_stay_within_its_memory() {
        let pool = DeadRunPool::new(DEAD_RUN_KEYS_MIN, || ());
        let replicas: Vec<_> = (0..2_000).map(|_| replica(&pool)).collect();
        for (runs, n) in replicas.iter().flat_map(|runs| (1..8).map(move |n| (runs, n))) {
            runs.stage(n.into()).add_tombstone(&Span::of_key(&[n; 1_900]), Timestamp(n.into()));
            assert!(pool.runs.used_bytes() <= NODE_BYTES_MAX);
        }
        assert_eq!([0, 600, 1_999].map(|at| count(&replicas[at])), [7, 2, 0]);
        drop(replicas[0].stage(8));
        assert!(count(&replicas[0]) <= 2, "its next entry returns memory to the others");
        drop(replicas);
        assert_eq!(pool.runs.used_bytes(), 0);
    }

    #[test]
    fn a_dead_run_that_is_filled_again_leaves_few_pieces() {
        for stride in [1, 7_919] {
            let runs = replica(&DeadRunPool::new(DEAD_RUN_KEYS_MIN, || ()));
            runs.stage(1).add_tombstone(&Span::of_prefix(b"q/"), Timestamp(1));
            for n in 2..5_000 {
                let key = format!("q/5{:04}", n * stride % 10_000);
                let put = put(key.as_bytes(), b"v", 0, Timestamp(n), RequestId(1)).remove(0);
                runs.stage(n).add_write(&put.key, &put.value.unwrap());
            }
            assert!(count(&runs) <= table::PIECES_MAX);
            assert!(runs.overlaps(&bounds(&Span::of_prefix(b"q/4"))), "the wide piece stays");
        }
    }
}
