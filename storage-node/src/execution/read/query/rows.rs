//! Reads the rows of one page of a query: by a scan, by the keys from an index, or by a walk.
//!
//! Invariants: every page makes progress, however short its time; system keys are neither examined nor counted.

use super::super::values::page;
use super::super::view::RangeSnapshot;
use crate::execution::error::RequestError;
use bytes::Bytes;
use rangedb_index::{PageSource, Walk, WalkEntries, WalkProgress};
use rangedb_mvcc::history::check_settled;
use rangedb_mvcc::{ReadContext, ScanOptions, Value, get};
use rangedb_query::{Collector, Progress};
use rangedb_types::key::{is_system_key, next_key};
use rangedb_types::{Span, Timestamp};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of rows that one page examines.
const EXAMINED_MAX: u64 = 100_000;
/// A page checks the clock after this many bytes of work. A row counts as its value, plus `ROW_BYTES`, plus the size of
/// the query.
const CLOCK_BYTES: usize = 32 << 10;
const ROW_BYTES: usize = 256;
/// A scan reads this many rows first, because many queries have a small limit, and then more at a time.
const FIRST_CHUNK_ROWS: usize = 64;
const CHUNK_ROWS_MAX: usize = 2048;
const CHUNK_BYTES: usize = 1 << 20;
/// A page checks so many entries of an index however short its time, because each page costs a round trip.
const ENTRY_CHECKS_MIN: usize = if cfg!(test) { 1 } else { 1_024 };

pub(super) fn invalid(error: impl ToString) -> RequestError {
    RequestError::Invalid(error.to_string())
}

/// [`PageSource::is_late`] for a page that ends at this time.
pub(super) fn late_after_checks(ends_at: Instant) -> impl Fn() -> bool {
    let checks = Cell::new(0);
    move || {
        checks.set(checks.get() + 1);
        checks.get() >= ENTRY_CHECKS_MIN && Instant::now() >= ends_at
    }
}

pub(super) fn page_source<'a>(
    view: &'a RangeSnapshot,
    span: &'a Span,
    context: ReadContext<'a>,
    is_late: &'a dyn Fn() -> bool,
) -> PageSource<'a> {
    let (snapshot, tombstones) = (&*view.snapshot, &view.metadata.tombstones);
    PageSource { snapshot, tombstones, span, context, is_late }
}

/// Where the next page continues; `None` if no keys are left.
type Resume = Result<Option<Vec<u8>>, RequestError>;

pub(super) struct Rows<'a> {
    view: &'a RangeSnapshot,
    context: ReadContext<'a>,
    pub collector: Collector<'a>,
    reads_values: bool,
    /// The size of the query's text and parameters. It counts as work for each row, because functions may read them
    /// every time.
    query_bytes: usize,
    ends_at: Instant,
    unclocked_bytes: usize,
    pub examined: u64,
    /// True if the last examined row did not fit into this page, so that the next page must begin with that row.
    pub is_full: bool,
}

impl<'a> Rows<'a> {
    pub fn new(
        view: &'a RangeSnapshot,
        context: ReadContext<'a>,
        collector: Collector<'a>,
        reads_values: bool,
        query_bytes: usize,
        time: Duration,
    ) -> Self {
        Self {
            view,
            context,
            collector,
            reads_values,
            query_bytes,
            ends_at: Instant::now() + time,
            unclocked_bytes: 0,
            examined: 0,
            is_full: false,
        }
    }

    /// Scans `rest` until the page ends. Returns `None` at the end of the span, or once `wanted` rows have matched.
    pub fn scan(&mut self, mut rest: Span, reverse: bool, wanted: u64) -> Resume {
        let mut options = ScanOptions {
            limit: wanted.min(FIRST_CHUNK_ROWS as u64) as usize,
            bytes_max: CHUNK_BYTES,
            keys_only: !self.reads_values,
            reverse,
            ..ScanOptions::default()
        };
        loop {
            let chunk = match page(self.view, &rest, self.context, &options) {
                // The page ends before the intent, to keep the rows found so far. The next page reports the intent.
                Err(RequestError::KeyLocked { .. }) if self.examined > 0 => {
                    return Ok(Some(if reverse { rest.end } else { rest.start }));
                }
                chunk => chunk?,
            };
            let leaves_keys =
                |it: &[u8]| if reverse { it > &rest.start[..] } else { rest.contains(it) };
            for entry in chunk.entries.iter().filter(|it| !is_system_key(&it.key)) {
                let ends = self.examine(&entry.key, &entry.value, entry.version)?;
                if self.collector.matched() >= wanted {
                    return Ok(None);
                }
                if ends {
                    return Ok(
                        Some(self.bound_at(&entry.key, reverse)).filter(|it| leaves_keys(it))
                    );
                }
            }
            match chunk.resume.filter(|key| leaves_keys(key)) {
                None => return Ok(None),
                Some(key) if Instant::now() >= self.ends_at => return Ok(Some(key.to_vec())),
                Some(key) if reverse => rest.end = key.to_vec(),
                Some(key) => rest.start = key.to_vec(),
            }
            options.limit = (options.limit * 4).min(CHUNK_ROWS_MAX);
        }
    }

    /// Examines the rows of candidate keys. `keys` must be sorted, and include the keys whose intents the read sees.
    pub fn look_up(&mut self, span: &Span, keys: &[Bytes]) -> Resume {
        self.check_intents(span, &self.context)?;
        // The keys are read one at a time, because any of them may have a large value.
        for key in keys {
            let ends = match self.get(key)? {
                Some(value) => self.examine(key, &value.bytes, value.version)?,
                None => false,
            };
            if ends || Instant::now() >= self.ends_at {
                return Ok(Some(self.bound_at(key, false)));
            }
        }
        Ok(None)
    }

    /// Reads one page of rows in the query's sort order, from an index or from the keys, and updates `progress`.
    /// Returns true if the walk is finished.
    pub fn walk(&mut self, walk: &Walk, progress: &mut WalkProgress) -> Result<bool, RequestError> {
        let has_ended = if let Some(index) = &walk.index {
            // Even the intent of a committed transaction blocks the walk, because it has no place in the index's order.
            self.check_intents(&walk.span, &ReadContext { committed: &[], ..self.context })?;
            let is_late = late_after_checks(self.ends_at);
            let source = page_source(self.view, &walk.span, self.context, &is_late);
            self.walk_index(WalkEntries::new(source, walk, index, progress))?
        } else {
            self.walk_keys(walk, progress)?
        };
        progress.examined += self.examined;
        Ok(has_ended)
    }

    fn walk_keys(
        &mut self,
        walk: &Walk,
        progress: &mut WalkProgress,
    ) -> Result<bool, RequestError> {
        let (mut rest, reverse) = (walk.span.clone(), walk.order.is_descending);
        if !progress.position.is_empty() {
            let bound = if reverse { &mut rest.end } else { &mut rest.start };
            bound.clone_from(&progress.position);
        }
        let wanted = walk.order.rows.saturating_sub(progress.matched);
        let Some(bound) = self.scan(rest, reverse, wanted)? else { return Ok(true) };
        progress.position = bound;
        progress.matched += self.collector.matched();
        Ok(false)
    }

    fn walk_index(&mut self, mut entries: WalkEntries<'_>) -> Result<bool, RequestError> {
        let mut ends = false;
        while entries.advance()? {
            if ends || entries.ends_page() {
                return Ok(false);
            }
            if let Some(key) = entries.key()?.filter(|key| !is_system_key(key))
                && let Some(value) = self.get(&key)?
            {
                let matched = self.collector.matched();
                ends = match entries.is_outdated(&value.bytes) {
                    true => self.count_examined(&value.bytes),
                    false => self.examine(&key, &value.bytes, value.version)?,
                };
                if self.is_full {
                    return Ok(false);
                }
                if self.collector.matched() > matched {
                    entries.count_match(&mut self.collector)?;
                }
            }
            ends |= Instant::now() >= self.ends_at;
        }
        Ok(true)
    }

    /// Fails at an intent that may become a matching row. An index would miss that row, because intents have no
    /// entries.
    fn check_intents(&self, span: &Span, context: &ReadContext<'_>) -> Result<(), RequestError> {
        let (snapshot, tombstones) = (&*self.view.snapshot, &self.view.metadata.tombstones);
        Ok(check_settled(snapshot, tombstones, std::slice::from_ref(span), context)?)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Value>, RequestError> {
        Ok(get(&*self.view.snapshot, &self.view.metadata.tombstones, key, self.context)?)
    }

    /// Where the next page continues if this one ends at `key`. A row that did not fit is left to the next page.
    fn bound_at(&self, key: &[u8], reverse: bool) -> Vec<u8> {
        if self.is_full == reverse { next_key(key) } else { key.to_vec() }
    }

    /// Passes a row to the collector. True if the page ends at this row.
    fn examine(
        &mut self,
        key: &[u8],
        value: &[u8],
        version: Timestamp,
    ) -> Result<bool, RequestError> {
        let progress = self.collector.add(key, value, version.0).map_err(|error| match error {
            rangedb_query::ResultError::RowTooLarge => RequestError::RowTooLarge,
            error => invalid(error),
        })?;
        self.is_full = progress == Progress::Full;
        Ok(self.is_full || self.count_examined(value) || progress == Progress::Complete)
    }

    /// True if the page has used up its rows or its time.
    fn count_examined(&mut self, value: &[u8]) -> bool {
        self.examined += 1;
        self.unclocked_bytes += value.len() + ROW_BYTES + self.query_bytes;
        let mut ends = self.examined == EXAMINED_MAX;
        if self.unclocked_bytes >= CLOCK_BYTES {
            self.unclocked_bytes = 0;
            ends |= Instant::now() >= self.ends_at;
        }
        ends
    }
}
