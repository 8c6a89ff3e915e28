//! Dead runs among the entries of a secondary index: spans of entries whose rows have other fields by now, or are gone.
//!
//! The entries of several ranges may share a table, so versions take the place of log indexes. A read is *complete* up to
//! a version if its snapshot has all versions up to that one, of all keys that can have an entry in the run.
//!
//! Invariants:
//! 1. Every entry is staged before a snapshot can show it, which cuts it out of its run.
//! 2. A new run has the greatest version staged so far. A read that is complete up to that one confirms it.
//! 3. A confirmed run holds for all reads from its last death on. An unconfirmed one holds only up to the version at which
//!    it was found, which serves the later pages of the same query.

use super::table::{DeadRun, RunTable};
use super::{Deaths, NODE_BYTES_MAX, RunUpdate};
use crate::NodeBudget;
use crate::key::SpanBounds;
use parking_lot::Mutex;
use rangedb_types::key::next_key;
use rangedb_types::{Timestamp, planted};
use std::sync::atomic::{AtomicU64, Ordering};

/// The memory of all [`EntryRuns`] of a node. It has the size of the budget for the dead runs of keys.
#[derive(Clone, Debug)]
pub struct EntryRunMemory(NodeBudget);

impl Default for EntryRunMemory {
    fn default() -> Self {
        Self(NodeBudget::new(NODE_BYTES_MAX))
    }
}

/// The dead runs of one build of an index.
#[derive(Debug)]
pub struct EntryRuns {
    table: Mutex<RunTable>,
    /// The greatest version that was read or staged when runs were last dropped for lack of memory.
    overflowed_at: AtomicU64,
}

impl EntryRuns {
    pub fn new(memory: &EntryRunMemory) -> Self {
        let table = Mutex::new(RunTable::new(0, memory.0.share()));
        Self { table, overflowed_at: AtomicU64::new(0) }
    }

    /// Stages the entry of a put. All pieces of its run stay: rows with random keys enter a state all over the run, and
    /// soon leave it again.
    pub fn stage(&self, entry: &[u8], version: Timestamp) {
        let mut update = RunUpdate { table: self.table.lock() };
        update.table.staged_index = update.table.staged_index.max(version.0);
        if let Some(at) = update.table.position_of(entry)
            && !planted!("index-run-hides-put")
        {
            update.table.split(at, entry, &next_key(entry));
            self.note_overflow(&update, version);
        }
    }

    /// Records that a read has found so many entries within `bounds`, all outdated from `dead_from` on.
    pub fn add(
        &self,
        bounds: &SpanBounds,
        entries: usize,
        dead_from: Timestamp,
        complete: Timestamp,
    ) {
        let mut update = RunUpdate { table: self.table.lock() };
        let deaths = Deaths { dead_from, ..Deaths::default() };
        let index = complete.0.min(update.table.staged_index);
        update.table.add(bounds, deaths, entries, index);
        self.note_overflow(&update, complete);
    }

    /// If a read at this version may skip the entry: the far bound of the runs that it may skip with it, and their last
    /// death.
    pub fn skip(&self, entry: &[u8], reverse: bool, at: Timestamp) -> Option<(Vec<u8>, Timestamp)> {
        let table = self.table.lock();
        let mut position = table.position_of(entry);
        let mut reached: Option<(&Vec<u8>, Timestamp)> = None;
        while let Some(run) = position.and_then(|it| table.get(it)).filter(|run| holds_at(run, at))
        {
            let SpanBounds { lower, upper } = &run.bounds;
            let (near, far) = if reverse { (upper, lower) } else { (lower, upper) };
            let (bound, dead_from) = reached.unwrap_or((near, Timestamp::ZERO));
            if bound != near {
                break;
            }
            reached = Some((far, dead_from.max(run.deaths.dead_from)));
            position = position.and_then(|it| it.checked_add_signed(if reverse { -1 } else { 1 }));
        }
        reached.map(|(bound, dead_from)| (bound.clone(), dead_from))
    }

    /// True if a read at this version may skip the runs within `bounds`, and none was dropped since that version.
    pub fn keeps(&self, bounds: &SpanBounds, at: Timestamp) -> bool {
        self.table.lock().overlapping(bounds).all(|run| holds_at(run, at))
            && self.overflowed_at.load(Ordering::Relaxed) < at.0
    }

    fn note_overflow(&self, update: &RunUpdate<'_>, version: Timestamp) {
        if update.table.exceeds_allowance() {
            let newest = version.0.max(update.table.staged_index);
            self.overflowed_at.fetch_max(newest, Ordering::Relaxed);
        }
    }
}

fn holds_at(run: &DeadRun, at: Timestamp) -> bool {
    (run.is_confirmed || at.0 <= run.found_at)
        && (run.deaths.dead_from <= at || planted!("old-query-skips-index-run"))
}
