//! Reads the rows of one page of a query, by a scan or by the keys from an index.
//!
//! Invariants: rows are examined in key order, so a page of either plan ends at a key from which any plan can go on;
//! system keys are neither examined nor counted.

use super::super::metrics;
use super::super::reader::ReadAt;
use super::super::values::page;
use super::super::view::RangeSnapshot;
use crate::execution::error::RequestError;
use bytes::Bytes;
use rangedb_index::{Indexes, Plan};
use rangedb_mvcc::history::check_settled;
use rangedb_mvcc::{ReadContext, ScanOptions, get};
use rangedb_query::{Collector, Progress, Query};
use rangedb_types::key::{SYSTEM_PREFIX, next_key};
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The rows that one page examines.
const EXAMINED_MAX: u64 = 100_000;
/// The clock is read after rows of so many bytes, each with `ROW_BYTES` more.
const CLOCK_BYTES: usize = 32 << 10;
const ROW_BYTES: usize = 256;
/// A scan reads this many rows first, because many queries have a small limit, and then more at a time.
const FIRST_CHUNK_ROWS: usize = 64;
const CHUNK_ROWS_MAX: usize = 2048;
const CHUNK_BYTES: usize = 1 << 20;
/// The name under which a lookup of listed keys is reported, like an index.
const KEY_INDEX: &str = "_key";

/// What a page executes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryOptions {
    pub sql: String,
    pub parameters: Vec<String>,
    pub no_index: bool,
    pub bytes_max: usize,
    /// For a query in key order; 0: no limit.
    pub rows_max: u64,
}

/// A request for a page.
pub struct QueryRead {
    pub span: Span,
    pub options: QueryOptions,
    pub at: ReadAt,
    pub indexes: Arc<Indexes>,
}

#[derive(Debug)]
pub struct QueryPage {
    /// See [`Collector::finish`].
    pub partial: Vec<u8>,
    /// `None` at the end of the span.
    pub resume: Option<Vec<u8>>,
    pub examined: u64,
    /// Not 0 if the page was too small: the bytes that the next one should have at least.
    pub bytes_wanted: usize,
    pub plan: Plan,
}

/// Executes a page in about this time. Blocks on the engine.
pub(super) fn execute(
    view: &RangeSnapshot,
    request: &QueryRead,
    time: Duration,
) -> Result<QueryPage, RequestError> {
    let QueryRead { span, options, at, .. } = request;
    let query = Query::parse(&options.sql, &options.parameters).map_err(invalid)?;
    let began = Instant::now();
    let plan = plan(view, request, &query)?;
    let mut rows = Rows {
        view,
        context: at.context(),
        collector: Collector::new(&query, options.bytes_max, options.rows_max),
        // The next page plans again, which must not take most of the time.
        ends_at: Instant::now() + time.max(began.elapsed() * 2),
        unclocked_bytes: 0,
        examined: 0,
        is_full: false,
    };
    let (by, resume) = match &plan {
        _ if query.is_explain() => ("scan", None),
        Plan::Scan { .. } => ("scan", rows.scan(span.clone(), query.reads_values())?),
        Plan::Index { keys, .. } => ("index", rows.look_up(span, keys)?),
    };
    metrics::QUERY_ROWS.with_label_values(&[by]).inc_by(rows.examined);
    let partial = rows.collector.finish();
    if partial.len() > options.bytes_max {
        // The gateway has no memory reserved for the first row.
        let (resume, bytes_wanted) = (Some(span.start.clone()), partial.len());
        return Ok(QueryPage { partial: Vec::new(), resume, examined: 0, bytes_wanted, plan });
    }
    let resume = resume.filter(|key| span.contains(key));
    let bytes_wanted = if rows.is_full { options.bytes_max } else { 0 };
    Ok(QueryPage { partial, resume, examined: rows.examined, bytes_wanted, plan })
}

fn plan(view: &RangeSnapshot, request: &QueryRead, query: &Query) -> Result<Plan, RequestError> {
    if request.options.no_index {
        return Ok(Plan::Scan { reason: "indexes are turned off for this query" });
    }
    let mut plan = match query.listed_keys() {
        Some(keys) => {
            let keys = keys.into_iter().filter(|key| request.span.contains(key)).map(Bytes::from);
            Plan::Index { name: KEY_INDEX.to_owned(), keys: keys.collect() }
        }
        None => request.indexes.plan(&*view.snapshot, &request.span, query)?,
    };
    if let Plan::Index { keys, .. } = &mut plan {
        keys.retain(|key| !key.starts_with(SYSTEM_PREFIX));
    }
    Ok(plan)
}

fn invalid(error: impl ToString) -> RequestError {
    RequestError::Invalid(error.to_string())
}

/// The key at which the next page begins, if this one ends.
type Resume = Result<Option<Vec<u8>>, RequestError>;

struct Rows<'a> {
    view: &'a RangeSnapshot,
    context: ReadContext<'a>,
    collector: Collector<'a>,
    ends_at: Instant,
    unclocked_bytes: usize,
    examined: u64,
    is_full: bool,
}

impl Rows<'_> {
    fn scan(&mut self, mut rest: Span, reads_values: bool) -> Resume {
        let mut options = ScanOptions {
            limit: FIRST_CHUNK_ROWS,
            bytes_max: CHUNK_BYTES,
            keys_only: !reads_values,
            ..ScanOptions::default()
        };
        loop {
            let chunk = match page(self.view, &rest, self.context, &options) {
                // The next page reports the intent, and this one keeps its rows.
                Err(RequestError::KeyLocked { .. }) if self.examined > 0 => {
                    return Ok(Some(rest.start));
                }
                chunk => chunk?,
            };
            for entry in chunk.entries.iter().filter(|it| !it.key.starts_with(SYSTEM_PREFIX)) {
                if let Some(resume) = self.examine(&entry.key, &entry.value, entry.version)? {
                    return Ok(Some(resume));
                }
            }
            match chunk.resume.filter(|key| rest.contains(key)) {
                None => return Ok(None),
                Some(key) if Instant::now() >= self.ends_at => return Ok(Some(key.to_vec())),
                Some(key) => rest.start = key.to_vec(),
            }
            options.limit = (options.limit * 4).min(CHUNK_ROWS_MAX);
        }
    }

    /// `keys` are sorted.
    fn look_up(&mut self, span: &Span, keys: &[Bytes]) -> Resume {
        let (snapshot, tombstones) = (&*self.view.snapshot, &self.view.metadata.tombstones);
        // An intent has no entries in an index, and may become a row that matches.
        check_settled(snapshot, tombstones, std::slice::from_ref(span), &self.context)?;
        // One at a time, because any of them may have a large value.
        for key in keys {
            if let Some(value) = get(snapshot, tombstones, key, self.context)?
                && let Some(resume) = self.examine(key, &value.bytes, value.version)?
            {
                return Ok(Some(resume));
            }
            if Instant::now() >= self.ends_at {
                return Ok(Some(next_key(key)));
            }
        }
        Ok(None)
    }

    fn examine(&mut self, key: &[u8], value: &[u8], version: Timestamp) -> Resume {
        let progress = self.collector.add(key, value, version.0).map_err(invalid)?;
        if progress == Progress::Full {
            self.is_full = true;
            return Ok(Some(key.to_vec()));
        }
        self.examined += 1;
        self.unclocked_bytes += value.len() + ROW_BYTES;
        let mut ends = progress == Progress::Complete || self.examined == EXAMINED_MAX;
        if self.unclocked_bytes >= CLOCK_BYTES {
            self.unclocked_bytes = 0;
            ends |= Instant::now() >= self.ends_at;
        }
        Ok(ends.then(|| next_key(key)))
    }
}
