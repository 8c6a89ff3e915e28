//! Divides the span of a query at the bounds of ranges, and reads a sliding window of the parts, one page of each at a
//! time. A part whose page has arrived goes on without waiting for the others. A part that proves large is divided
//! again, into slices, each of which chooses its own plan.
//!
//! Invariants: every key of the span is in exactly one page, also if ranges split or merge, because a part is a span
//! and goes on at a key. Only a walk may leave out or repeat rows, where that changes no result. The first part can
//! always be read, so the memory of the later ones never blocks it for good.

use crate::metrics;
use bytes::Bytes;
use rangedb_gateway_core::admission::Requester;
use rangedb_gateway_core::dispatch::{
    Dispatcher, Execution, Operation, OperationAnswer, QueryPage,
};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::reads::{PAGES_BEFORE_SLICES, RangeWindow, bound_after, slices};
use rangedb_gateway_core::routing::KeyPosition;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{NodeQueryResult, QueryWalk};
use rangedb_query::Query;
use rangedb_service::calls::{CallReservation, SMALL_BYTES_MAX};
use rangedb_service::traces;
use rangedb_types::limits::PAGE_BYTES_MAX;
use rangedb_types::{Span, Timestamp, invariant, reaches};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Above the size of small calls, so that queries do not take the memory with which other calls start.
const FIRST_PAGE_BYTES: u64 = 2 * SMALL_BYTES_MAX;
/// The factor by which full pages grow.
const GROWTH: u64 = 4;

/// The bytes of a page, and their memory.
#[derive(Default)]
pub struct HeldPage {
    pub bytes: Bytes,
    pub reservation: CallReservation,
    /// The key at which the next page begins; empty after the last of all keys.
    pub end: Vec<u8>,
}

/// Orders the parts as they were cut off, and the slices of each by their keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PartId {
    number: u64,
    start: Bytes,
}

/// A span that was in one range when it was cut off.
struct Part {
    id: PartId,
    /// A page of it is being read.
    is_reading: bool,
    /// The keys that are still to be read. `None`: there are none.
    start: Option<Bytes>,
    end: Bytes,
    page_bytes: u64,
    begins_range: bool,
    /// The part has chosen a scan, so further pages save the planning.
    is_scanned: bool,
    /// The pages that remain until one asks for slices. `None` once that is done.
    pages_before_slices: Option<u32>,
    /// Where the range continues to read in the order of the query. `None` once it has chosen another plan.
    walk: Option<QueryWalk>,
    /// Of a query in key order.
    waiting: VecDeque<HeldPage>,
}

impl Part {
    fn new(number: u64, Span { start, end }: Span<Bytes>) -> Self {
        Self {
            id: PartId { number, start: start.clone() },
            is_reading: false,
            start: Some(start),
            end,
            page_bytes: FIRST_PAGE_BYTES,
            begins_range: true,
            is_scanned: false,
            pages_before_slices: Some(PAGES_BEFORE_SLICES),
            walk: None,
            waiting: VecDeque::new(),
        }
    }
}

/// The answer of a range.
pub struct ReadPage {
    pub result: Box<NodeQueryResult>,
    /// False if an earlier page came from the same range.
    pub begins_range: bool,
    /// True if the page had to wait for an unavailable range.
    pub was_interrupted: bool,
    part_id: PartId,
    range_end: Bytes,
    reservation: CallReservation,
}

/// The result of a read, and when it began.
type Read = (Instant, Result<ReadPage, Failure>);

pub struct Parts {
    dispatcher: Arc<Dispatcher>,
    /// All pages are copies of it. Its span is what no part covers yet, if `has_rest`.
    pub template: QueryPage,
    has_rest: bool,
    /// The parts are cut off from the end of the span, because the query wants the greatest keys.
    is_reversed: bool,
    /// In the order of their ids.
    open: VecDeque<Part>,
    window: RangeWindow,
    is_in_key_order: bool,
    /// Each read has a task, so that it ends by its deadline also while the client takes no rows.
    reads: JoinSet<Read>,
    last_number: u64,
    /// The error of the first row that does not fit the query, with the id of its part. No later row is read.
    row_error: Option<(PartId, String)>,
    requester: Requester,
}

impl Parts {
    pub fn new(dispatcher: Arc<Dispatcher>, query: &Query, template: QueryPage) -> Self {
        metrics::QUERIES.inc();
        let window = RangeWindow::new(Arc::clone(&dispatcher));
        let version = template.at.version;
        let mut parts = Self {
            dispatcher,
            template,
            has_rest: false,
            is_reversed: false,
            open: VecDeque::new(),
            window,
            is_in_key_order: query.is_in_key_order() && !query.is_explain,
            reads: JoinSet::new(),
            last_number: 0,
            row_error: None,
            requester: Requester::current(),
        };
        parts.restart(query, version);
        parts
    }

    /// Begins at the first key, at this version.
    pub fn restart(&mut self, query: &Query, version: Timestamp) {
        let span = query.span();
        self.has_rest = span.is_some();
        let span = span.unwrap_or_default();
        (self.template.wire.start, self.template.wire.end) = (span.start.into(), span.end.into());
        self.template.at.version = version;
        let key_walk = query.key_walk().filter(|_| self.may_walk());
        self.is_reversed = key_walk.as_ref().is_some_and(|order| order.is_descending);
        self.row_error = None;
        self.open.clear();
        self.reads = JoinSet::new();
        // A query with a limit often ends in its first range.
        let may_end_early = query.rows_wanted().is_some() || key_walk.is_some();
        self.window.resize(if may_end_early { 1 } else { RangeWindow::WIDTH_MAX });
    }

    /// False if all rows are read, also where the first ones of an order would do.
    pub const fn may_walk(&self) -> bool {
        self.template.wire.walk.is_some()
    }

    /// The error of a row that does not fit the query. Once the parts are finished, they have had all rows before it.
    pub fn row_error(&self) -> Option<&str> {
        self.row_error.as_ref().map(|(_, message)| message.as_str())
    }

    /// Leaves out the keys that no part covers yet.
    pub const fn drop_rest(&mut self) {
        self.has_rest = false;
    }

    pub fn is_finished(&self) -> bool {
        !self.has_rest && self.open.is_empty()
    }

    pub fn has_next_page(&self) -> bool {
        self.open.front().is_some_and(|first| !first.waiting.is_empty())
    }

    /// The next page in key order, if it has been read.
    pub fn take_next_page(&mut self) -> Option<HeldPage> {
        let page = self.open.front_mut()?.waiting.pop_front();
        self.drop_finished();
        page
    }

    fn drop_finished(&mut self) {
        self.open.retain(|part| part.start.is_some() || !part.waiting.is_empty());
    }

    /// Fills the window with reads.
    pub async fn start_reads(&mut self, rows_max: u64, deadline: Instant) {
        let width = self.window.width();
        while self.has_rest && self.open.len() < width {
            self.open_next(deadline).await;
        }
        let allowed = if self.is_in_key_order { FIRST_PAGE_BYTES } else { self.page_bytes_max() };
        for (position, part) in self.open.iter_mut().enumerate().take(width) {
            let Some(start) = part.start.clone().filter(|_| !part.is_reading) else { continue };
            let waiting: usize = part.waiting.iter().map(|page| page.bytes.len()).sum();
            // With a limit, the rows that wait may already be enough.
            let waiting_max = if rows_max > 0 { 1 } else { SMALL_BYTES_MAX };
            if position > 0 && (part.page_bytes > allowed || waiting as u64 >= waiting_max) {
                continue;
            }
            let mut page = self.template.clone();
            (page.wire.start, page.wire.end) = (start, part.end.clone());
            (page.wire.bytes_max, page.wire.rows_max) = (part.page_bytes, rows_max);
            page.wire.no_index |= part.is_scanned;
            if !part.begins_range {
                page.wire.walk.clone_from(&part.walk);
            }
            // A walk reads few rows, and not in key order. Parts that wait for their turn would only hold more pages.
            let may_divide = part.walk.is_none()
                && !self.is_reversed
                && (position == 0 || !self.is_in_key_order);
            page.wire.wants_slices =
                part.pages_before_slices.take_if(|pages| *pages == 0 && may_divide).is_some();
            part.pages_before_slices = part.pages_before_slices.map(|it| it.saturating_sub(1));
            part.is_reading = true;
            let execution = Execution::new(Instant::now(), deadline, true).of(self.requester);
            let read = read(
                Arc::clone(&self.dispatcher),
                page,
                (part.id.clone(), part.begins_range),
                execution,
            );
            self.reads.spawn(traces::follow(read));
        }
    }

    /// The next read that ends; `None` if none is running. Its page must be passed to [`Self::complete`].
    pub async fn next_read(&mut self) -> Option<Read> {
        let ended = self.reads.join_next().await?;
        Some(ended.unwrap_or_else(|error| {
            (Instant::now(), Err(Failure::Internal { message: error.to_string() }))
        }))
    }

    /// Groups and sorted rows are sent again with each page, so their pages may be larger than those of a result.
    fn page_bytes_max(&self) -> u64 {
        let bytes =
            if self.is_in_key_order { self.template.wire.bytes_max } else { PAGE_BYTES_MAX as u64 };
        bytes.max(FIRST_PAGE_BYTES)
    }

    /// Cuts the keys of one range off the rest. Without a route it takes all, and the read reports the failure.
    async fn cut_off(&mut self, deadline: Instant) -> (Bytes, Bytes) {
        let rest = &mut self.template.wire;
        let (start, end) = (rest.start.clone(), rest.end.clone());
        let reverse = self.is_reversed;
        let position =
            if reverse { KeyPosition::Below(end.clone()) } else { KeyPosition::At(start.clone()) };
        let route = self.dispatcher.routes.find(&position, deadline).await.ok();
        let cut = route.and_then(|it| bound_after(&it.descriptor.span, &start, &end, reverse));
        self.has_rest = cut.is_some();
        match cut {
            None => (start, end),
            Some(cut) if self.is_reversed => (cut.clone(), std::mem::replace(&mut rest.end, cut)),
            Some(cut) => (std::mem::replace(&mut rest.start, cut.clone()), cut),
        }
    }

    async fn open_next(&mut self, deadline: Instant) {
        let (start, end) = self.cut_off(deadline).await;
        self.last_number += 1;
        self.open.push_back(Part::new(self.last_number, Span { start, end }));
    }

    /// Leaves a part the first slice of its rest, and inserts the others after it.
    fn divide(&mut self, position: usize, bounds: &[Bytes]) {
        let part = &mut self.open[position];
        let Some(start) = part.start.clone().filter(|_| part.walk.is_none()) else { return };
        let mut later = slices(Span { start, end: part.end.clone() }, bounds);
        part.end = later.remove(0).end;
        let number = part.id.number;
        for slice in later.into_iter().rev() {
            let walk = self.template.wire.walk.clone();
            let part = Part { begins_range: false, walk, ..Part::new(number, slice) };
            self.open.insert(position + 1, part);
        }
    }

    /// Advances the part of a page. Returns the page, unless it has to wait for its turn in key order.
    pub fn complete(&mut self, page: ReadPage) -> Option<HeldPage> {
        let ReadPage { result, part_id, range_end, reservation, .. } = page;
        let bytes_max = self.page_bytes_max();
        let position = self.open.iter().position(|part| part.id == part_id);
        let position = position.expect("a part stays open while it is read");
        let part = &mut self.open[position];
        invariant!(part.is_reading, "a part of a query advances once for each read");
        part.is_reading = false;
        part.begins_range = result.resume.is_none();
        part.is_scanned = !part.begins_range && result.index.is_empty();
        part.walk = result.walk;
        if part.begins_range {
            self.window.grow();
        }
        // The range may have been split since the part was cut off.
        let beyond_range = (!reaches(&range_end, &part.end)).then_some(range_end);
        part.start = result.resume.map(|key| Bytes::copy_from_slice(&key)).or(beyond_range);
        if result.bytes_wanted > part.page_bytes {
            part.page_bytes = result.bytes_wanted;
        } else if result.bytes_wanted > 0 && result.partial.len() as u64 <= bytes_max {
            part.page_bytes = (part.page_bytes * GROWTH).min(bytes_max);
        }
        // A small page must not keep the whole message of its node in memory while it waits.
        let bytes = rangedb_gateway_core::dispatch::detached(&result.partial);
        let end = part.start.as_ref().unwrap_or(&part.end).to_vec();
        let mut page = Some(HeldPage { bytes, reservation, end });
        if self.is_in_key_order {
            part.waiting.extend(page.take().filter(|page| !page.bytes.is_empty()));
        }
        if !result.slice_bounds.is_empty() {
            self.divide(position, &result.slice_bounds);
        }
        let is_first = self.row_error.as_ref().is_none_or(|(failed, _)| part_id < *failed);
        if is_first && !result.row_error.is_empty() {
            self.row_error = Some((part_id, result.row_error));
        }
        self.end_at_row_error();
        self.drop_finished();
        page
    }

    /// Leaves out the keys from the row of the error on. A part that is being read ends with that read.
    fn end_at_row_error(&mut self) {
        let Some((failed, _)) = &self.row_error else { return };
        self.has_rest = false;
        for part in self.open.iter_mut().filter(|part| part.id >= *failed) {
            if !part.is_reading {
                part.start = None;
            }
            if part.id > *failed {
                part.waiting.clear();
            }
        }
    }
}

async fn read(
    dispatcher: Arc<Dispatcher>,
    page: QueryPage,
    (part_id, begins_range): (PartId, bool),
    execution: Execution,
) -> Read {
    let began = Instant::now();
    let answered = dispatcher.execute(&Operation::Query(Box::new(page)), execution).await;
    let page =
        answered.and_then(|OperationAnswer { answer, route, reservation, was_interrupted }| {
            let range_end = Bytes::copy_from_slice(&route.descriptor.span.end);
            let Answer::Query(result) = answer else {
                return Err(Failure::unexpected_answer());
            };
            Ok(ReadPage { result, begins_range, was_interrupted, part_id, range_end, reservation })
        });
    (began, page)
}

impl Drop for Parts {
    fn drop(&mut self) {
        metrics::QUERIES.dec();
    }
}
