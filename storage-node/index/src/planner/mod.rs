//! Chooses how one page of a query finds its rows: by the candidates of an index, by a walk, or by a scan.
//!
//! There are no stored statistics. The planner reads the candidates of every fitting index up to a limit, and raises the
//! limit until an index stays within it, or a scan is cheaper.
//!
//! Invariant: the plan depends only on keys inside the span, so it tells its caller nothing about other keys.

mod walks;

use crate::build::{Build, Index};
use crate::entries::{self, FAMILY};
use crate::indexes::Indexes;
use crate::intervals::{Interval, intervals};
use crate::table::{Piece, cover};
use crate::walk::Walk;
use bytes::Bytes;
use rangedb_engine::{Family, Iter, Snapshot};
use rangedb_mvcc::key::{KEY_SPACE_END, decode_key};
use rangedb_mvcc::state::BuildRecord;
use rangedb_mvcc::{Result, SpanBounds, bounds};
use rangedb_query::Query;
use rangedb_types::Span;
use std::sync::Arc;

/// The limits of the candidates, round by round.
const CANDIDATES_MAX: [usize; 4] = [128, 1_024, 8_192, 50_000];
/// A lookup of more candidates ends its count, and a scan is chosen.
const CANDIDATE_BYTES_MAX: usize = 4 << 20;
/// A scan passes about this many rows in the time in which one candidate is read.
const ROWS_PER_CANDIDATE: usize = 5;
/// So few candidates are read whatever a scan would cost.
const FEW_CANDIDATES: usize = 16;
/// A part of a build with fewer keys is scanned, unless the lookup can skip the entries of all other keys at once.
const SMALL_PART_KEYS: usize = 5_000;
/// A seek costs as much as this many steps of an iterator.
const STEPS_PER_SEEK: usize = 16;

const NO_INDEX: &str = "no index covers the keys";
const NO_FIT: &str = "no index fits the filter";
const NOT_BUILT: &str = "the index is being built";
const FEW_KEYS: &str = "the span has few keys";
const TOO_MANY: &str = "the filter matches too many rows";

/// How a page finds its rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    Scan {
        reason: &'static str,
    },
    /// No other key of the span has a version in the snapshot that matches the filter.
    Index {
        name: String,
        /// Ascending and distinct.
        keys: Vec<Bytes>,
    },
    Walk(Box<Walk>),
}

/// An index that fits the filter and covers the span.
struct Lookup {
    index: Arc<Index>,
    intervals: Vec<Interval>,
    pieces: Vec<Piece>,
}

impl Indexes {
    /// Plans the reading of the committed versions of a span in a snapshot. Intents have no entries. Blocks on the engine.
    pub fn plan(&self, snapshot: &dyn Snapshot, span: &Span, query: &Query) -> Result<Plan> {
        self.plan_among(snapshot, span, query, |_| true)
    }

    fn plan_among(
        &self,
        snapshot: &dyn Snapshot,
        span: &Span,
        query: &Query,
        is_allowed: impl Fn(&Index) -> bool,
    ) -> Result<Plan> {
        let bounds = bounds(span);
        let mut keys = KeyCount { snapshot, bounds: &bounds, iter: None, count: 0 };
        let (mut lookups, mut why) = (Vec::new(), NO_INDEX);
        for (index, builds) in self.builds_around(span, &bounds) {
            let Some(intervals) = intervals(&index, query).filter(|_| is_allowed(&index)) else {
                why = if why == NO_INDEX { NO_FIT } else { why };
                continue;
            };
            let Some(pieces) = cover(&ready_in(snapshot, builds)?, &bounds) else {
                why = NOT_BUILT;
                continue;
            };
            let is_part = pieces.iter().any(|(build, piece)| build.bounds != *piece);
            if is_part
                && !intervals.iter().all(|it| it.is_point)
                && !keys.reaches(SMALL_PART_KEYS)?
            {
                why = FEW_KEYS;
                continue;
            }
            lookups.push(Lookup { index, intervals, pieces });
        }
        if lookups.is_empty() {
            Ok(Plan::Scan { reason: why })
        } else {
            choose(snapshot, &lookups, keys)
        }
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
        indexes.retain(|index| Span::of_prefix(&index.definition.prefix).covers(span));
        let with_builds = |index: Arc<Index>| {
            let own = table.of_index(&index).into_iter();
            let builds: Vec<_> = own.flat_map(|own| own.overlapping(bounds)).cloned().collect();
            (index, builds)
        };
        indexes.into_iter().map(with_builds).collect()
    }
}

/// The builds whose entries are complete in the snapshot.
fn ready_in(snapshot: &dyn Snapshot, builds: Vec<Arc<Build>>) -> Result<Vec<Arc<Build>>> {
    let mut ready = Vec::new();
    for build in builds {
        if snapshot.get(Family::Meta, &BuildRecord::key(build.id))?.is_some() {
            ready.push(build);
        }
    }
    Ok(ready)
}

fn choose(snapshot: &dyn Snapshot, lookups: &[Lookup], mut rows: KeyCount<'_>) -> Result<Plan> {
    let mut exceeded = 0;
    for limit in CANDIDATES_MAX {
        if !rows.reaches(exceeded * ROWS_PER_CANDIDATE)? {
            break;
        }
        let mut best: Option<(&Lookup, Vec<Vec<u8>>)> = None;
        for lookup in lookups {
            let limit = best.as_ref().map_or(limit, |(_, keys)| keys.len().saturating_sub(1));
            if let Some(keys) = lookup.candidates(snapshot, limit)? {
                best = Some((lookup, keys));
            }
        }
        if let Some((lookup, keys)) = best {
            if keys.len() > FEW_CANDIDATES && !rows.reaches(keys.len() * ROWS_PER_CANDIDATE)? {
                break;
            }
            let keys = keys.into_iter().map(Bytes::from).collect();
            return Ok(Plan::Index { name: lookup.index.definition.name.clone(), keys });
        }
        exceeded = limit;
    }
    Ok(Plan::Scan { reason: TOO_MANY })
}

impl Lookup {
    /// The keys that may match, sorted; `None` if they have more than `limit` entries.
    fn candidates(&self, snapshot: &dyn Snapshot, limit: usize) -> Result<Option<Vec<Vec<u8>>>> {
        let mut found = Candidates { keys: Vec::new(), bytes: 0, limit };
        for (build, piece) in &self.pieces {
            let head = entries::head(build.id);
            for interval in self.intervals.iter().chain([&Interval::unparsed()]) {
                let [lower, upper] =
                    [&interval.lower, &interval.upper].map(|it| [&head[..], &it[..]].concat());
                if !found.add(&mut *snapshot.iterator(FAMILY, &lower, &upper)?, piece)? {
                    return Ok(None);
                }
            }
        }
        found.keys.sort_unstable();
        found.keys.dedup();
        Ok(Some(found.keys))
    }
}

/// The keys of the entries so far.
struct Candidates {
    keys: Vec<Vec<u8>>,
    bytes: usize,
    limit: usize,
}

impl Candidates {
    /// Adds the keys of an iterator's entries that are within the bounds. False if they exceed a limit.
    fn add(&mut self, iter: &mut dyn Iter, bounds: &SpanBounds) -> Result<bool> {
        let (mut skipped, mut valid) = (0_usize, iter.seek_to_first()?);
        while valid {
            let (fields, key) = entries::split(iter.key(), iter.value())?;
            let is_before = key < bounds.lower.as_slice();
            if !is_before && key < bounds.upper.as_slice() {
                self.bytes += key.len();
                if self.keys.len() == self.limit || self.bytes > CANDIDATE_BYTES_MAX {
                    return Ok(false);
                }
                self.keys.push(decode_key(FAMILY, key)?);
                skipped = 0;
            } else {
                skipped += 1;
            }
            valid = if skipped == STEPS_PER_SEEK {
                // The entries with the same fields are in key order.
                let key: &[u8] = if is_before { &bounds.lower } else { &[KEY_SPACE_END] };
                let target = [fields, key].concat();
                skipped = 0;
                iter.seek(&target)?
            } else {
                iter.next()?
            };
        }
        Ok(true)
    }
}

/// Counts the keys that a scan would pass, only as far as it is asked.
struct KeyCount<'a> {
    snapshot: &'a dyn Snapshot,
    bounds: &'a SpanBounds,
    /// On the first key that is not counted.
    iter: Option<Box<dyn Iter + 'a>>,
    count: usize,
}

impl KeyCount<'_> {
    /// True if the span has at least so many keys.
    fn reaches(&mut self, wanted: usize) -> Result<bool> {
        if self.iter.is_none() && wanted > 0 {
            let mut iter =
                self.snapshot.version_iterator(&self.bounds.lower, &self.bounds.upper)?;
            iter.seek_to_first()?;
            self.iter = Some(iter);
        }
        while let Some(iter) = self.iter.as_mut().filter(|it| it.valid() && self.count < wanted) {
            self.count += 1;
            iter.next_prefix()?;
        }
        Ok(self.count >= wanted)
    }
}
