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
use super::rows::{Rows, invalid, late_after_checks, page_source};
use crate::execution::error::RequestError;
use bytes::Bytes;
use rangedb_index::{Indexes, PageSource, Plan, Walk, WalkProgress};
use rangedb_mvcc::keys_of_visible_intents;
use rangedb_query::{Collector, Dialect, Query};
use rangedb_types::key::SYSTEM_PREFIX;
use rangedb_types::{Span, planted};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The name under which a lookup of listed keys or a walk of the keys is reported, like an index.
pub const KEY_INDEX: &str = "_key";

/// If its span has more intents of committed transactions than this, a page scans instead of using an index.
const UNINDEXED_KEYS_MAX: usize = 1_024;

/// A query in key order with a limit first looks up twice as many candidates as it needs rows, and then more by this
/// factor. Beyond the maximum, its filter drops so many that counting all candidates pays.
const FIRST_CANDIDATES_GROWTH: usize = 8;
const FIRST_CANDIDATES_MAX: usize = 2_048;

/// The query that a page executes, and the limits of the page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryOptions {
    pub sql: String,
    pub parameters: Vec<String>,
    pub dialect: Dialect,
    pub no_index: bool,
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
    /// The encoded types of the values by which its rows are sorted or grouped.
    pub ordered_types: Vec<u8>,
    /// Why the query has no result if it needs the row at `resume`.
    pub row_error: Option<String>,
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
    let planning_ends_at = began + time;
    let is_late = late_after_checks(planning_ends_at);
    let plan_span = |span: &Span, first: Option<usize>| {
        plan_page(page_source(view, span, at.context(), &is_late), request, &query, first)
    };
    let mut first =
        query.rows_wanted().map(|rows| 2 * rows.clamp(1, FIRST_CANDIDATES_MAX as u64 / 2) as usize);
    let mut plan = plan_span(span, first)?;
    let collector = Collector::new(&query, options.bytes_max, options.rows_max);
    // Every page is planned anew, so reading gets at least twice the time that planning took.
    let time = time.max(began.elapsed() * 2);
    let bytes = options.sql.len() + options.parameters.iter().map(String::len).sum::<usize>();
    let mut rows = Rows::new(view, at.context(), collector, query.reads_values(), bytes, time);
    let at_start = if let Plan::Walk(walk) = &plan { Some(walk.progress.clone()) } else { None };
    let mut rest = span.clone();
    let (resume, walk) = loop {
        match &plan {
            _ if query.is_explain => break (None, at_start.clone()),
            Plan::Scan { .. } => break (rows.scan(rest, false, u64::MAX)?, None),
            Plan::Walk(walk) => break continue_walk(&mut rows, walk)?,
            Plan::Index { resume: Some(next), .. } if *next == rest.start => {
                break (Some(rest.start), options.walk.clone());
            }
            Plan::Index { keys, resume, .. } => {
                let end = resume.as_ref().unwrap_or(&rest.end).clone();
                match (rows.look_up(&Span { start: rest.start.clone(), end }, keys)?, resume) {
                    // A walk must not follow in this page, because it would count the rows of the lookup as its own.
                    (None, Some(next))
                        if options.walk.is_none() && Instant::now() < planning_ends_at =>
                    {
                        rest.start.clone_from(next)
                    }
                    (ended, _) => break (ended.or_else(|| resume.clone()), None),
                }
                let grown = first.map(|it| it.max(keys.len()) * FIRST_CANDIDATES_GROWTH);
                first = grown.filter(|it| *it <= FIRST_CANDIDATES_MAX);
            }
        }
        plan = plan_span(&rest, first)?;
    };
    let by = if matches!(plan, Plan::Scan { .. }) { "scan" } else { "index" };
    metrics::QUERY_ROWS.with_label_values(&[by]).inc_by(rows.examined);
    let mut page = QueryPage {
        field_types: rows.collector.field_types(),
        ordered_types: rows.collector.ordered_types(),
        row_error: rows.collector.row_error().map(str::to_owned),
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
        page.row_error = None;
    }
    Ok(page)
}

fn parse(options: &QueryOptions) -> Result<Query, RequestError> {
    let mut query = Query::parse(&options.sql, &options.parameters, options.dialect)
        .map_err(|error| RequestError::UnknownSql(error.to_string()))?;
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

fn plan_page(
    source: PageSource<'_>,
    request: &QueryRead,
    query: &Query,
    first: Option<usize>,
) -> Result<Plan, RequestError> {
    if request.options.no_index {
        return Ok(Plan::Scan { reason: "indexes are turned off for this query" });
    }
    let indexes = &request.indexes;
    let listed = query.listed_keys();
    let is_listed = listed.is_some();
    let mut plan = match (listed, &request.options.walk) {
        (Some(keys), _) => {
            let keys = keys.into_iter().filter(|key| source.span.contains(key)).map(Bytes::from);
            Plan::Index { name: KEY_INDEX.to_owned(), keys: keys.collect(), resume: None }
        }
        (None, Some(walk)) => indexes.plan_with_walks(source, query, walk)?,
        (None, None) => indexes.plan(source, query, first)?,
    };
    if let Plan::Index { keys, .. } = &mut plan {
        keys.retain(|key| !key.starts_with(SYSTEM_PREFIX));
    }
    if is_listed { Ok(plan) } else { add_committed_intents(source, plan) }
}

/// Adapts a plan to the intents of committed transactions, which the read must see but no index contains.
///
/// A lookup adds their keys to its candidates. A walk fails at such an intent, so that the gateway resolves it. If
/// there are too many, the page scans.
fn add_committed_intents(
    PageSource { snapshot, span, context, .. }: PageSource<'_>,
    mut plan: Plan,
) -> Result<Plan, RequestError> {
    let uses_index = match &plan {
        Plan::Scan { .. } => false,
        Plan::Index { .. } => true,
        Plan::Walk(walk) => walk.index.is_some(),
    };
    if !uses_index || context.committed.is_empty() || planted!("index-misses-committed-intent") {
        return Ok(plan);
    }
    let unindexed = keys_of_visible_intents(snapshot, span, &context, UNINDEXED_KEYS_MAX)?;
    let Some(unindexed) = unindexed else {
        return Ok(Plan::Scan { reason: "a large commit is not in the index yet" });
    };
    if let Plan::Index { keys, resume, .. } = &mut plan {
        let is_covered = |key: &Vec<u8>| resume.as_ref().is_none_or(|resume| key < resume);
        keys.extend(unindexed.into_iter().filter(is_covered).map(Bytes::from));
        keys.sort_unstable();
        keys.dedup();
    }
    Ok(plan)
}
