//! Chooses how one page of a query finds its rows: by the candidates of an index, by a walk, or by a scan.
//!
//! There are no stored statistics. The planner reads the candidates of every fitting index up to a limit, and raises the
//! limit until an index stays within it, or a scan is cheaper. If all exceed the last limit, the plan covers only the
//! first builds of the span.
//!
//! Invariant: the plan depends only on keys inside the span, so it tells its caller nothing about other keys.

mod lookup;
mod walks;

use crate::build::{Build, Index};
use crate::current_keys::has_entries;
use crate::entries::FAMILY;
use crate::indexes::Indexes;
use crate::intervals::{Interval, Intervals, intervals};
use crate::outdated::{EntrySkipper, PageSource};
use crate::table::{Piece, cover};
use crate::walk::Walk;
use bytes::Bytes;
use lookup::{CandidateKeys, Lookup};
use rangedb_engine::{Family, Iter, Snapshot};
use rangedb_mvcc::key::decode_key;
use rangedb_mvcc::state::BuildRecord;
use rangedb_mvcc::{PAGE_WORK_BYTES_MAX, Result, SpanBounds, bounds};
use rangedb_query::Query;
use rangedb_types::Span;
use std::sync::Arc;

/// The limits of the candidates, round by round.
const CANDIDATES_MAX: [usize; 4] = [128, 1_024, 8_192, 50_000];
const PLAN_CANDIDATES_MAX: usize = CANDIDATES_MAX[CANDIDATES_MAX.len() - 1];
/// A scan passes about this many rows in the time in which one candidate is read.
const ROWS_PER_CANDIDATE: usize = 5;
/// So few candidates are read whatever a scan would cost.
const FEW_CANDIDATES: usize = 16;
/// The same for a query that may end after fewer. Counting the keys of its span would cost more than its rows.
const UNCOUNTED_CANDIDATES_MAX: usize = 1_024;
/// A part of a build with fewer keys is scanned, unless the lookup can skip the entries of all other keys at once.
const SMALL_PART_KEYS: usize = 5_000;
/// Counting the keys of a span ends after so many bytes. The rows are then large, and a scan gains little over a lookup.
const COUNTED_BYTES_MAX: usize = 2 * PAGE_WORK_BYTES_MAX;

const NO_INDEX: &str = "no index covers the keys";
const NO_FIT: &str = "no index fits the filter";
const NOT_BUILT: &str = "the index is being built";
const FEW_KEYS: &str = "the span has few keys";
const TOO_MANY: &str = "the filter matches too many rows";

/// How a page finds its rows.
#[derive(Clone, Debug)]
pub enum Plan {
    Scan {
        reason: &'static str,
    },
    /// No other key of the span before `resume` has a committed version that the read sees and that matches the filter.
    Index {
        name: String,
        /// Ascending and distinct.
        keys: Vec<Bytes>,
        /// The keys from this one on need another plan. It is the start of the span if planning has used up the page.
        resume: Option<Vec<u8>>,
    },
    Walk(Box<Walk>),
}

impl Indexes {
    /// Plans the reading of the committed versions of a span in a snapshot. Intents have no entries. Blocks on the engine.
    ///
    /// With `first`, a lookup whose entries are in key order ends after so many candidates, however many follow. Other
    /// lookups may end after more.
    pub fn plan(
        &self,
        source: PageSource<'_>,
        query: &Query,
        first: Option<usize>,
    ) -> Result<Plan> {
        self.plan_among(source, query, first, true, |_| true)
    }

    /// `may_divide` allows a lookup of only the first builds, if the span has too many candidates.
    fn plan_among(
        &self,
        source: PageSource<'_>,
        query: &Query,
        first: Option<usize>,
        may_divide: bool,
        is_allowed: impl Fn(&Index) -> bool,
    ) -> Result<Plan> {
        let PageSource { snapshot, span, .. } = source;
        let bounds = bounds(span);
        let mut keys = KeyCount::new(snapshot, &bounds);
        let (mut lookups, mut why) = (Vec::new(), NO_INDEX);
        for (index, builds) in self.builds_around(span, &bounds) {
            let Some(Intervals { matching: mut intervals, misfits }) =
                intervals(&index, query).filter(|_| is_allowed(&index))
            else {
                why = if why == NO_INDEX { NO_FIT } else { why };
                continue;
            };
            let Some(pieces) = cover(&ready_in(snapshot, builds, query)?, &bounds) else {
                why = NOT_BUILT;
                continue;
            };
            intervals.extend(occupied(source, &pieces, misfits)?);
            if !intervals.iter().all(|it| it.is_point) && keys.is_small_part(&pieces)? {
                why = FEW_KEYS;
                continue;
            }
            intervals.push(Interval::unparsed());
            lookups.push(Lookup { index, intervals, pieces });
        }
        if lookups.is_empty() {
            return Ok(Plan::Scan { reason: why });
        }
        let skipper = &mut EntrySkipper::new(source);
        let plan = match choose(skipper, &lookups, first, keys, !query.is_explain)? {
            None if may_divide => leading(skipper, &lookups)?,
            plan => plan,
        };
        Ok(plan.unwrap_or(Plan::Scan { reason: TOO_MANY }))
    }

    /// The indexes whose prefix all keys of the span have, with their builds there.
    fn builds_around(
        &self,
        span: &Span,
        bounds: &SpanBounds,
    ) -> Vec<(Arc<Index>, Vec<Arc<Build>>)> {
        let defined = self.defined();
        let table = self.table.read();
        let stored = || table.indexes.iter().map(|own| Arc::clone(&own.index)).collect();
        let mut indexes: Vec<Arc<Index>> = defined.unwrap_or_else(stored);
        indexes.retain(|index| {
            !index.is_by_version() && Span::of_prefix(&index.definition.prefix).covers(span)
        });
        let with_builds = |index: Arc<Index>| {
            let own = table.of_index(&index).into_iter();
            let builds: Vec<_> = own.flat_map(|own| own.overlapping(bounds)).cloned().collect();
            (index, builds)
        };
        indexes.into_iter().map(with_builds).collect()
    }
}

/// The intervals in which the pieces have entries.
fn occupied(source: PageSource<'_>, pieces: &[Piece], all: Vec<Interval>) -> Result<Vec<Interval>> {
    let mut occupied = Vec::new();
    for interval in all {
        for piece in pieces {
            if has_entries(source, piece, &interval)? {
                occupied.push(interval);
                break;
            }
        }
    }
    Ok(occupied)
}

/// The builds in the dialect of the query whose entries are complete in the snapshot.
fn ready_in(
    snapshot: &dyn Snapshot,
    builds: Vec<Arc<Build>>,
    query: &Query,
) -> Result<Vec<Arc<Build>>> {
    let mut ready = Vec::new();
    for build in builds.into_iter().filter(|it| it.index.fields.dialect() == query.dialect()) {
        if snapshot.get(Family::Meta, &BuildRecord::key(build.id))?.is_some() {
            ready.push(build);
        }
    }
    Ok(ready)
}

/// `None` if the span is large, and every lookup has more candidates than a plan may have.
fn choose(
    skipper: &mut EntrySkipper<'_>,
    lookups: &[Lookup],
    first: Option<usize>,
    mut rows: KeyCount<'_>,
    may_repeat: bool,
) -> Result<Option<Plan>> {
    // A query with a selective index does not pay for the outdated entries of another one.
    if lookups.len() > 1
        && let Some((lookup, keys)) = fewest(skipper, lookups, CANDIDATES_MAX[0], false)?
        && rows.favours_lookup(keys.len())?
    {
        return Ok(Some(lookup.plan(keys, None)));
    }
    let span = skipper.source.span;
    let repetition = || lookups[0].plan(Vec::new(), Some(span.start.clone()));
    if let Some(count) = first
        && let Some(plan) = farthest(skipper, lookups, count)?
    {
        let repeats = may_repeat && skipper.is_worth_repeating();
        return Ok(Some(if repeats { repetition() } else { plan }));
    }
    let may_end_early = first.is_some_and(|count| count <= UNCOUNTED_CANDIDATES_MAX);
    let (scan, mut exceeded) = (Plan::Scan { reason: TOO_MANY }, 0);
    for limit in CANDIDATES_MAX {
        if !may_end_early && !rows.reaches(exceeded * ROWS_PER_CANDIDATE)? {
            return Ok(Some(scan));
        }
        let best = fewest(skipper, lookups, limit, true)?;
        if may_repeat && skipper.is_worth_repeating() {
            return Ok(Some(repetition()));
        }
        match best {
            Some((lookup, mut keys)) if may_end_early => {
                let resume = keys.get(UNCOUNTED_CANDIDATES_MAX).cloned();
                keys.truncate(UNCOUNTED_CANDIDATES_MAX);
                return Ok(Some(lookup.plan(keys, resume)));
            }
            Some((lookup, keys)) if rows.favours_lookup(keys.len())? => {
                return Ok(Some(lookup.plan(keys, None)));
            }
            Some(_) => return Ok(Some(scan)),
            None => exceeded = limit,
        }
    }
    Ok(None)
}

/// The lookup that covers most of the span with the candidates of its first builds, unless a scan of these is cheaper.
fn leading(skipper: &mut EntrySkipper<'_>, lookups: &[Lookup]) -> Result<Option<Plan>> {
    let mut best: Option<(&Lookup, CandidateKeys, SpanBounds)> = None;
    for lookup in lookups.iter().filter(|it| it.pieces.len() > 1) {
        if let Some((keys, covered)) = lookup.leading_candidates(skipper, PLAN_CANDIDATES_MAX)?
            && best.as_ref().is_none_or(|(_, _, best)| best.upper < covered.upper)
        {
            best = Some((lookup, keys, covered));
        }
    }
    let Some((lookup, keys, covered)) = best else { return Ok(None) };
    let PageSource { snapshot, span, .. } = skipper.source;
    if !KeyCount::new(snapshot, &covered).favours_lookup(keys.len())? {
        return Ok(None);
    }
    let has_rest = covered.upper < bounds(span).upper;
    let resume = has_rest.then(|| decode_key(FAMILY, &covered.upper)).transpose()?;
    Ok(Some(lookup.plan(keys, resume)))
}

/// The lookup with the fewest candidates, unless all have more than `limit`.
fn fewest<'a>(
    skipper: &mut EntrySkipper<'_>,
    lookups: &'a [Lookup],
    limit: usize,
    checks_rows: bool,
) -> Result<Option<(&'a Lookup, CandidateKeys)>> {
    let mut best: Option<(&Lookup, CandidateKeys)> = None;
    for lookup in lookups {
        let limit = best.as_ref().map_or(limit, |(_, keys)| keys.len().saturating_sub(1));
        if let Some(keys) = lookup.candidates(skipper, limit, checks_rows)? {
            best = Some((lookup, keys));
        }
    }
    Ok(best)
}

/// Of the lookups in key order, the one whose first `count` candidates cover most of the span.
fn farthest(
    skipper: &mut EntrySkipper<'_>,
    lookups: &[Lookup],
    count: usize,
) -> Result<Option<Plan>> {
    let mut best: Option<(&Lookup, CandidateKeys)> = None;
    for lookup in lookups.iter().filter(|it| it.has_key_order()) {
        let keys = lookup.first_candidates(skipper, count + 1)?;
        if keys.len() <= count {
            return Ok(Some(lookup.plan(keys, None)));
        }
        if best.as_ref().is_none_or(|(_, best)| best.last() < keys.last()) {
            best = Some((lookup, keys));
        }
    }
    Ok(best.map(|(lookup, mut keys)| {
        let resume = keys.pop();
        lookup.plan(keys, resume)
    }))
}

/// Counts the keys that a scan would pass, only as far as it is asked.
struct KeyCount<'a> {
    snapshot: &'a dyn Snapshot,
    bounds: &'a SpanBounds,
    /// On the first key that is not counted.
    iter: Option<Box<dyn Iter + 'a>>,
    count: usize,
    bytes: usize,
}

impl<'a> KeyCount<'a> {
    fn new(snapshot: &'a dyn Snapshot, bounds: &'a SpanBounds) -> Self {
        Self { snapshot, bounds, iter: None, count: 0, bytes: 0 }
    }

    /// True unless a scan is cheaper than reading so many candidates.
    fn favours_lookup(&mut self, candidates: usize) -> Result<bool> {
        Ok(candidates <= FEW_CANDIDATES || self.reaches(candidates * ROWS_PER_CANDIDATE)?)
    }

    /// True if a piece is only a part of its build, and the span has so few keys that it is scanned. The scan then counts
    /// against that build.
    fn is_small_part(&mut self, pieces: &[Piece]) -> Result<bool> {
        let mut parts = pieces.iter().filter(|(build, piece)| build.bounds != *piece).peekable();
        if parts.peek().is_none() || self.reaches(SMALL_PART_KEYS)? {
            return Ok(false);
        }
        for (build, _) in parts {
            build.count_partial_reads(SMALL_PART_KEYS as u64);
        }
        Ok(true)
    }

    /// True if the span has at least so many keys, or too many bytes to count them.
    fn reaches(&mut self, wanted: usize) -> Result<bool> {
        if self.iter.is_none() && wanted > 0 {
            let mut iter =
                self.snapshot.version_iterator(&self.bounds.lower, &self.bounds.upper)?;
            iter.seek_to_first()?;
            self.iter = Some(iter);
        }
        while let Some(iter) = self.iter.as_mut().filter(|it| it.valid() && self.count < wanted) {
            if self.bytes >= COUNTED_BYTES_MAX {
                return Ok(true);
            }
            self.count += 1;
            self.bytes += iter.key().len() + iter.value().len();
            iter.next_prefix()?;
        }
        Ok(self.count >= wanted)
    }
}
