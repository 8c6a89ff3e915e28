//! Divides the span of a read into the parts between the dead runs that it may skip.
//!
//! Each part needs an iterator with its own bounds. Seeking past a run would not do: a single step of RocksDB into a
//! collected run passes all of its deletions.

use super::table::DeadRun;
use super::{DeadRuns, Deaths, applied_index};
use crate::Result;
use crate::key::{SpanBounds, bounds};
use rangedb_engine::Snapshot;
use rangedb_types::{Span, Timestamp, planted};

/// The keys that a read does not need.
#[derive(Clone, Copy)]
pub(crate) enum Skip {
    /// Those without a value at this timestamp. At [`Timestamp::MAX`], no value has expired.
    AbsentAt(Timestamp),
    /// Those that neither get a version nor expire above this timestamp.
    UnchangedAfter(Timestamp),
}

impl Skip {
    fn allows(self, deaths: Deaths) -> bool {
        match self {
            Self::AbsentAt(Timestamp::MAX) => !deaths.by_expiry,
            Self::AbsentAt(at) => deaths.dead_from <= at || planted!("old-read-skips-dead-run"),
            Self::UnchangedAfter(at) => deaths.dead_from.max(deaths.newest) <= at,
        }
    }
}

/// The bounds of the parts, none of them empty. Each is determined when the read reaches it.
pub(crate) struct PartsToRead<'a> {
    /// With the applied index of the snapshot. `None` if the span had no runs.
    runs: Option<(&'a DeadRuns, u64)>,
    rest: Option<SpanBounds>,
    skip: Skip,
}

impl<'a> PartsToRead<'a> {
    pub(crate) fn new(
        snapshot: &dyn Snapshot,
        runs: Option<&'a DeadRuns>,
        span: &Span,
        skip: Skip,
    ) -> Result<Self> {
        let rest = bounds(span);
        let runs = match runs.filter(|runs| runs.overlaps(&rest)) {
            Some(runs) => Some((runs, applied_index(snapshot, runs.range_id)?)),
            None => None,
        };
        Ok(Self { runs, rest: Some(rest), skip })
    }

    /// Takes the first part that is left, or the last one.
    pub(crate) fn take_part(&mut self, reverse: bool) -> Option<SpanBounds> {
        let mut part = self.rest.take()?;
        if let Some((runs, index)) = self.runs {
            let (table, skip) = (runs.table.lock(), self.skip);
            let is_usable = |run: &&DeadRun| {
                run.is_confirmed
                    && (run.index..=table.staged_index).contains(&index)
                    && skip.allows(run.deaths)
            };
            let mut usable = table.overlapping(&part).filter(is_usable).map(|it| &it.bounds);
            let mut has_skipped = false;
            while let Some(run) = if reverse { usable.next_back() } else { usable.next() } {
                if reverse && run.upper >= part.upper {
                    part.upper.clone_from(&run.lower);
                } else if !reverse && run.lower <= part.lower {
                    part.lower.clone_from(&run.upper);
                } else {
                    self.rest = Some(split_before(&mut part, run, reverse));
                    break;
                }
                has_skipped = true;
            }
            if has_skipped {
                (runs.pool.count_skip)();
            }
        }
        (part.lower < part.upper).then_some(part)
    }
}

impl Iterator for PartsToRead<'_> {
    type Item = SpanBounds;

    fn next(&mut self) -> Option<SpanBounds> {
        self.take_part(false)
    }
}

/// Ends `part` where the read reaches `run`, and returns the rest.
fn split_before(part: &mut SpanBounds, run: &SpanBounds, reverse: bool) -> SpanBounds {
    if reverse {
        let lower = std::mem::replace(&mut part.lower, run.upper.clone());
        SpanBounds { lower, upper: run.upper.clone() }
    } else {
        let upper = std::mem::replace(&mut part.upper, run.lower.clone());
        SpanBounds { lower: run.lower.clone(), upper }
    }
}
