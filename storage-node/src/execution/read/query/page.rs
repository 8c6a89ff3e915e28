//! Plans and executes one page of a query.
//!
//! A plan is a scan, a lookup of candidate keys, or a *walk*, which reads an index or the keys in the query's order
//! until enough rows have matched (`docs/internals/indexes.md`).
//!
//! Invariant: a page ends at a key from which any plan can go on. For an unfinished walk, that is the key at which the
//! walk began.

use super::super::metrics;
use super::super::reader::ReadAt;
use super::super::view::RangeSnapshot;
use super::rows::{Rows, invalid};
use crate::execution::error::RequestError;
use bytes::Bytes;
use rangedb_index::{Indexes, Plan, Walk, WalkProgress};
use rangedb_mvcc::keys_of_visible_intents;
use rangedb_query::{Collector, Query};
use rangedb_types::key::SYSTEM_PREFIX;
use rangedb_types::{Span, planted};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The name under which a lookup of listed keys or a walk of the keys is reported, like an index.
pub const KEY_INDEX: &str = "_key";

/// If its span has more intents of committed transactions than this, a page scans instead of using an index.
const UNINDEXED_KEYS_MAX: usize = 1_024;

/// The query that a page executes, and the limits of the page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryOptions {
    pub sql: String,
    pub parameters: Vec<String>,
    pub no_index: bool,
    /// If false, integers from 2^127 on are read as doubles: see [`Query::round_unsigned`].
    pub exact_unsigned: bool,
    pub bytes_max: usize,
    /// Maximum number of rows in the page of a query in key order; 0: no limit.
    pub rows_max: u64,
    /// The cursor after which the rows begin ([`Query::continue_after`]); empty: none.
    pub cursor: String,
    /// How far earlier pages have read an index, or the keys, in the query's sort order. `None` forbids such a plan (a
    /// walk): the rows must be read in key order.
    pub walk: Option<WalkProgress>,
}

/// A request for a page.
#[derive(Clone)]
pub struct QueryRead {
    pub span: Span,
    pub options: QueryOptions,
    pub at: ReadAt,
    pub indexes: Arc<Indexes>,
}

#[derive(Debug)]
pub struct QueryPage {
    /// The encoded partial result, which the gateway merges with other pages: see [`Collector::finish`].
    pub partial: Vec<u8>,
    /// The encoded types of the fields in this page: see [`Collector::field_types`].
    pub field_types: Vec<u8>,
    /// The key at which the next page begins; `None` at the end of the span.
    pub resume: Option<Vec<u8>>,
    pub examined: u64,
    /// If a row did not fit: the least `bytes_max` that the next page should have. Otherwise 0.
    pub bytes_wanted: usize,
    pub plan: Plan,
    /// If the plan reads rows in the query's sort order (a walk): where the next page continues in that order.
    pub walk: Option<WalkProgress>,
}

/// Executes one page, which ends after about `time`. Blocks on the engine.
pub(super) fn execute(
    view: &RangeSnapshot,
    request: &QueryRead,
    time: Duration,
) -> Result<QueryPage, RequestError> {
    let QueryRead { span, options, at, .. } = request;
    let query = parse(options)?;
    let began = Instant::now();
    let plan = plan(view, request, &query)?;
    let collector = Collector::new(&query, options.bytes_max, options.rows_max);
    // Every page is planned anew, so reading gets at least twice the time that planning took.
    let time = time.max(began.elapsed() * 2);
    let bytes = options.sql.len() + options.parameters.iter().map(String::len).sum::<usize>();
    let mut rows = Rows::new(view, at.context(), collector, query.reads_values(), bytes, time);
    let at_start = if let Plan::Walk(walk) = &plan { Some(walk.progress.clone()) } else { None };
    let (by, (resume, walk)) = match &plan {
        _ if query.is_explain() => ("scan", (None, at_start.clone())),
        Plan::Scan { .. } => ("scan", (rows.scan(span.clone(), false, u64::MAX)?, None)),
        Plan::Index { keys, .. } => ("index", (rows.look_up(span, keys)?, None)),
        Plan::Walk(walk) => ("index", continue_walk(&mut rows, walk)?),
    };
    metrics::QUERY_ROWS.with_label_values(&[by]).inc_by(rows.examined);
    let mut page = QueryPage {
        field_types: rows.collector.field_types(),
        partial: rows.collector.finish(),
        resume: resume.filter(|key| span.contains(key)),
        examined: rows.examined,
        bytes_wanted: if rows.is_full { options.bytes_max } else { 0 },
        plan,
        walk,
    };
    if page.partial.len() > options.bytes_max {
        // Even the first row exceeds the memory that the gateway has reserved, so only the needed size is returned.
        page.bytes_wanted = std::mem::take(&mut page.partial).len();
        (page.resume, page.walk, page.examined) = (Some(span.start.clone()), at_start, 0);
    }
    Ok(page)
}

fn parse(options: &QueryOptions) -> Result<Query, RequestError> {
    let mut query = Query::parse(&options.sql, &options.parameters).map_err(invalid)?;
    if !options.exact_unsigned {
        query.round_unsigned();
    }
    if !options.cursor.is_empty() {
        query.continue_after(&options.cursor).map_err(invalid)?;
    }
    Ok(query)
}

/// Reads one page of rows in the query's sort order. Returns the start key of the next page, if any, and the position
/// in that order at which it continues.
fn continue_walk(
    rows: &mut Rows<'_>,
    walk: &Walk,
) -> Result<(Option<Vec<u8>>, Option<WalkProgress>), RequestError> {
    let (mut progress, Span { start, end }) = (walk.progress.clone(), walk.span.clone());
    Ok(match rows.walk(walk, &mut progress)? {
        false => (Some(start), Some(progress)),
        true if !walk.is_last => (Some(start), Some(progress.next_order())),
        true => ((!end.is_empty()).then_some(end), Some(WalkProgress::default())),
    })
}

fn plan(view: &RangeSnapshot, request: &QueryRead, query: &Query) -> Result<Plan, RequestError> {
    if request.options.no_index {
        return Ok(Plan::Scan { reason: "indexes are turned off for this query" });
    }
    let (indexes, snapshot) = (&request.indexes, &*view.snapshot);
    let listed = query.listed_keys();
    let is_listed = listed.is_some();
    let mut plan = match (listed, &request.options.walk) {
        (Some(keys), _) => {
            let keys = keys.into_iter().filter(|key| request.span.contains(key)).map(Bytes::from);
            Plan::Index { name: KEY_INDEX.to_owned(), keys: keys.collect() }
        }
        (None, Some(walk)) => indexes.plan_with_walks(snapshot, &request.span, query, walk)?,
        (None, None) => indexes.plan(snapshot, &request.span, query)?,
    };
    if let Plan::Index { keys, .. } = &mut plan {
        keys.retain(|key| !key.starts_with(SYSTEM_PREFIX));
    }
    if is_listed { Ok(plan) } else { add_committed_intents(view, request, plan) }
}

/// Adapts a plan to the intents of committed transactions, which the read must see but no index contains.
///
/// A lookup adds their keys to its candidates. A walk fails at such an intent, so that the gateway resolves it. If
/// there are too many, the page scans.
fn add_committed_intents(
    view: &RangeSnapshot,
    request: &QueryRead,
    mut plan: Plan,
) -> Result<Plan, RequestError> {
    let uses_index = match &plan {
        Plan::Scan { .. } => false,
        Plan::Index { .. } => true,
        Plan::Walk(walk) => walk.index.is_some(),
    };
    if !uses_index || request.at.committed.is_empty() || planted!("index-misses-committed-intent") {
        return Ok(plan);
    }
    let (span, context) = (&request.span, request.at.context());
    let unindexed = keys_of_visible_intents(&*view.snapshot, span, &context, UNINDEXED_KEYS_MAX)?;
    let Some(unindexed) = unindexed else {
        return Ok(Plan::Scan { reason: "a large commit is not in the index yet" });
    };
    if let Plan::Index { keys, .. } = &mut plan {
        keys.extend(unindexed.into_iter().map(Bytes::from));
        keys.sort_unstable();
        keys.dedup();
    }
    Ok(plan)
}
