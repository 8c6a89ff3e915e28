//! Records the dead runs that a scan passes.
//!
//! A run reaches from one live key to the next, or to a bound of the scan. So it includes the gaps at both ends, in which
//! RocksDB may have the deletions of collected keys.

use super::{DeadRuns, Deaths, applied_index};
use crate::Result;
use crate::key::{SpanBounds, bounds, next_encoded};
use rangedb_engine::Snapshot;
use rangedb_types::Span;

/// Follows a scan through one part of its span. It must be told of every key, in the order of the scan.
pub(crate) struct RunFinder<'a> {
    snapshot: &'a dyn Snapshot,
    runs: Option<&'a DeadRuns>,
    part: &'a SpanBounds,
    reverse: bool,
    /// The encoded key that has ended the last run; empty before the first such key.
    last_live: Vec<u8>,
    /// The dead keys since then.
    keys: usize,
    deaths: Deaths,
}

impl<'a> RunFinder<'a> {
    /// The engine has stepped over `deletions` to reach the first key of the part. They count as dead keys.
    pub(crate) fn new(
        snapshot: &'a dyn Snapshot,
        runs: Option<&'a DeadRuns>,
        part: &'a SpanBounds,
        reverse: bool,
        deletions: usize,
    ) -> Self {
        let (last_live, deaths) = (Vec::new(), Deaths::default());
        Self { snapshot, runs, part, reverse, last_live, keys: deletions, deaths }
    }

    /// Passes a key whose newest version in the snapshot is dead.
    pub(crate) fn pass_dead(&mut self, deaths: Deaths) {
        self.keys += 1;
        self.deaths.include(deaths);
    }

    /// Ends the current run before a key that may have a value.
    pub(crate) fn pass_live(&mut self, encoded: &[u8]) -> Result<()> {
        if self.is_long() {
            self.record_until(encoded)?;
        }
        (self.keys, self.deaths) = (0, Deaths::default());
        encoded.clone_into(&mut self.last_live);
        Ok(())
    }

    /// Call if the scan of `span` has reached the end of the part. A dead part between two runs is recorded however
    /// short it is: each job of a nearly empty queue leaves one.
    pub(crate) fn finish(self, span: &Span) -> Result<()> {
        let is_between_runs = || {
            let whole = bounds(span);
            whole.lower < self.part.lower && self.part.upper < whole.upper
        };
        if self.is_long() || (self.last_live.is_empty() && is_between_runs()) {
            self.record_until(&[])?;
        }
        Ok(())
    }

    fn is_long(&self) -> bool {
        self.runs.is_some_and(|runs| self.keys >= runs.pool.keys_min)
    }

    /// An empty `live` stands for the end of the part.
    fn record_until(&self, live: &[u8]) -> Result<()> {
        let Some(runs) = self.runs else { return Ok(()) };
        let last = self.last_live.as_slice();
        let (below, above) = if self.reverse { (live, last) } else { (last, live) };
        let lower = if below.is_empty() { self.part.lower.clone() } else { next_encoded(below) };
        let upper = if above.is_empty() { self.part.upper.clone() } else { above.to_vec() };
        let index = applied_index(self.snapshot, runs.range_id)?;
        runs.update().table.add(&SpanBounds { lower, upper }, self.deaths, self.keys, index);
        Ok(())
    }
}
