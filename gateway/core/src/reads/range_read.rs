//! Reads a span of keys in pages, over any number of ranges.
//!
//! Invariants: all pages are read at one version; they follow each other in key order (or reverse), without gaps or
//! duplicates; reads begin only while the caller waits for a page. After a small range, they include the first pages
//! of the next ranges (`read_ahead.rs`).

use super::kept_version::NewerVersions;
use super::range_window::RangeWindow;
use super::read_ahead::{EARLY_PAGE_BYTES, EarlyRead, ReadAhead, size_bytes};
use super::slices::{PAGES_BEFORE_SLICES, slices};
use crate::admission::Requester;
use crate::costs::count_examined;
use crate::dispatch::{Dispatcher, Execution, Operation, OperationAnswer, ReadOptions, ReadPolicy};
use crate::errors::Failure;
use crate::nodes::SMALL_ANSWER_BYTES_MAX;
use crate::routing::KeyPosition;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, FuturesOrdered, StreamExt as _};
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{NodeScan, NodeScanResult};
use rangedb_service::budget::halfway;
use rangedb_service::calls::{CallReservation, SMALL_BYTES_MAX};
use rangedb_types::delimiter::{Delimiter, after_prefix};
use rangedb_types::{FeatureLevel, RangeDescriptor, Span, Timestamp, reaches};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The first page is small, and each further one may be this many times larger: most reads end early, and the memory
/// of a page is reserved before it is read.
const FIRST_PAGE_BYTES: u64 = SMALL_BYTES_MAX;
const PAGE_GROWTH: u64 = 4;
/// The bytes that the first page allows for each entry, if a read asks for only a few entries. Such a read should fit
/// into one page: a second page would cost a timestamp and two more reads of the range.
const ENTRY_BYTES: u64 = 1280;
const SMALL_LIMIT_MAX: u64 = 200;
/// Maximum number of further ranges in which a stale read with a limit checks that its version is still kept. Such a
/// read rarely reaches more ranges.
const LIMITED_CHECKS_MAX: usize = 16;
/// Large ranges that one read counts at the same time, and slices of each. Every one occupies a read thread of a node.
const LARGE_COUNTS_MAX: usize = 4;
/// After a range with at most this many keys, a count reads more ranges concurrently.
const SMALL_COUNT_MAX: u64 = 1000;
/// A read that got an answer within this time of its deadline was still making progress. Its failure is reported as a
/// timeout, not as an unavailable range or placement.
const LAST_MOMENT: Duration = Duration::from_secs(1);

/// The keys to read.
#[derive(Clone, Debug)]
pub struct RangeQuery {
    pub start: Bytes,
    /// Exclusive; empty: unbounded.
    pub end: Bytes,
    /// `None`: unlimited.
    pub limit: Option<u64>,
    pub reverse: bool,
    pub keys_only: bool,
    /// The pages have no entries, only their number.
    pub count_only: bool,
    pub page_bytes: u64,
}

impl RangeQuery {
    /// All keys of a span with their values, in ascending order.
    pub fn of_span(Span { start, end }: Span<Bytes>, page_bytes: u64) -> Self {
        let (reverse, keys_only, count_only) = (false, false, false);
        Self { start, end, limit: None, reverse, keys_only, count_only, page_bytes }
    }

    fn span(&self) -> Span {
        Span { start: self.start.to_vec(), end: self.end.to_vec() }
    }

    fn set_span(&mut self, Span { start, end }: Span) {
        (self.start, self.end) = (start.into(), end.into());
    }
}

/// The time limit of pages.
#[derive(Clone, Copy, Debug)]
pub enum PageDeadline {
    /// The whole read must end by the caller's deadline.
    Until(Instant),
    /// Every page has this time limit, so that a slow consumer does not make a long read fail.
    PerPage(Duration),
}

impl PageDeadline {
    pub fn deadline(self) -> Instant {
        match self {
            Self::Until(deadline) => deadline,
            Self::PerPage(time) => Instant::now() + time,
        }
    }
}

/// A page and its reserved memory. The page has the version of the whole read, and either entries in the order of the
/// read or only their count.
pub type RangePage = (NodeScanResult, CallReservation);

/// Reads a span page by page, at one version.
pub struct RangeReader {
    dispatcher: Arc<Dispatcher>,
    /// The span still to read: its start advances, or its end in a reverse read.
    remaining: RangeQuery,
    page_deadline: PageDeadline,
    /// The options of every page. For a read of the latest state, the version is zero until the first page has fixed
    /// it.
    at: ReadOptions,
    finished: bool,
    sent_any: bool,
    counted: u64,
    /// The count leaves out the keys of the clients' locks.
    skips_lock_keys: bool,
    delimiter: Option<Delimiter>,
    /// The next page is to name the slices of the rest.
    wants_slices: bool,
    /// When a node last answered.
    answered_at: Option<Instant>,
    /// True if a page had to wait for an unavailable range.
    was_interrupted: bool,
    next_page_bytes: u64,
    /// The caller and its priority, saved because later pages are read outside the task of the call.
    requester: Requester,
    /// True if the next page continues a range that an earlier page has begun.
    is_resuming: bool,
    /// Maximum number of ranges that the read still needs, which limits the read-ahead.
    ranges_max: usize,
    /// The pages of later ranges that were requested early. `None` unless the read is passing through small ranges.
    ahead: Option<Box<ReadAhead>>,
}

impl RangeReader {
    pub fn new(
        dispatcher: Arc<Dispatcher>,
        query: RangeQuery,
        at: ReadOptions,
        page_deadline: PageDeadline,
    ) -> Self {
        let entries = query.limit.filter(|limit| *limit <= SMALL_LIMIT_MAX && !query.keys_only);
        let first_page_bytes = FIRST_PAGE_BYTES.max(entries.unwrap_or(0) * ENTRY_BYTES);
        let next_page_bytes = first_page_bytes.min(query.page_bytes);
        Self {
            dispatcher,
            remaining: query,
            page_deadline,
            at,
            finished: false,
            sent_any: false,
            counted: 0,
            skips_lock_keys: false,
            delimiter: None,
            wants_slices: false,
            answered_at: None,
            was_interrupted: false,
            next_page_bytes,
            requester: Requester::current(),
            is_resuming: false,
            ranges_max: usize::MAX,
            ahead: None,
        }
    }

    /// A reader at the same position, without the pages that were read ahead.
    fn fork(&self) -> Self {
        Self {
            dispatcher: Arc::clone(&self.dispatcher),
            remaining: self.remaining.clone(),
            at: self.at.clone(),
            ahead: None,
            ..*self
        }
    }

    /// For the counts of applications. Older nodes would count these keys, so it has no effect below feature level 6.
    pub fn counting_no_locks(mut self) -> Self {
        self.skips_lock_keys =
            self.remaining.count_only && self.dispatcher.levels.is_active(FeatureLevel::SIXTH);
        self
    }

    /// Lists each common prefix once, unless it is below the start. Nothing is read ahead, because the next ranges may
    /// lie inside a directory that is skipped.
    pub fn with_delimiter(mut self, delimiter: Option<Delimiter>) -> Self {
        self.delimiter = delimiter;
        match delimiter.map(|it| it.listed_part(self.remaining.span())) {
            Some(Some(span)) => self.remaining.set_span(span),
            // One page is read for its version.
            Some(None) => self.remaining.limit = Some(0),
            None => {}
        }
        self
    }

    pub const fn delimiter(&self) -> Option<Delimiter> {
        self.delimiter
    }

    /// Makes the first page larger, for a caller that needs all entries before it answers.
    pub fn with_first_page(mut self, bytes: u64) -> Self {
        self.next_page_bytes = self.next_page_bytes.max(bytes).min(self.remaining.page_bytes);
        self
    }

    /// True if no further page follows.
    pub const fn is_finished(&self) -> bool {
        self.finished
    }

    /// Reads the first page. If the read's version is no longer kept and the client accepts a newer one, the read
    /// starts again at a newer version.
    pub fn first_page(&mut self) -> BoxFuture<'_, Result<Option<RangePage>, Failure>> {
        Box::pin(async move {
            let (unread, mut versions) = (self.fork(), NewerVersions::new(true));
            loop {
                let failure = match self.next_page().await {
                    Ok(page)
                        if self.at.accepts_newer && self.at.policy == ReadPolicy::StaleRead =>
                    {
                        match Box::pin(self.fork().check_kept()).await {
                            Err(failure @ Failure::VersionTooOld { .. }) => failure,
                            // Other failures of the check are ignored: the read may end before it reaches the range that
                            // failed.
                            _ => return Ok(page),
                        }
                    }
                    Err(failure) if self.at.accepts_newer => failure,
                    page => return page,
                };
                let deadline = self.page_deadline.deadline();
                let version = versions.after(&self.dispatcher, failure, deadline).await?;
                *self = unread.fork();
                self.at.version = version;
            }
        })
    }

    /// Turns an "unavailable" failure into `DeadlineExceeded` if nodes kept answering until shortly before the
    /// deadline, because the read was then just too long. A read that lost time in a failover stays "unavailable",
    /// which clients retry.
    pub fn explain_failure(&self, failure: Failure) -> Failure {
        let PageDeadline::Until(deadline) = self.page_deadline else { return failure };
        let is_unavailable = matches!(
            failure,
            Failure::RangeUnavailable { .. } | Failure::PlacementUnavailable { .. }
        );
        let is_stalled = self.answered_at.is_none_or(|at| at + LAST_MOMENT < deadline);
        if !is_unavailable || is_stalled || self.was_interrupted {
            return failure;
        }
        let work = if self.remaining.count_only {
            format!("the count had reached {} keys", self.counted)
        } else {
            "the read had not reached its last key".to_owned()
        };
        let message =
            format!("{work} when its deadline passed; raise the timeout, or read fewer keys");
        Failure::ChangeRefused { code: tonic::Code::DeadlineExceeded, message }
    }

    /// Checks that the remaining ranges still keep the read's version, by reading one key of each. The check precedes
    /// the delivery of the first page, after which the version cannot change, and takes at most half of that page's
    /// time.
    async fn check_kept(mut self) -> Result<(), Failure> {
        let deadline = halfway(self.page_deadline.deadline());
        let checks_max = self.remaining.limit.map_or(usize::MAX, |_| LIMITED_CHECKS_MAX);
        self.remaining.keys_only = true;
        for checks in 0..checks_max {
            if self.finished {
                break;
            }
            (self.remaining.limit, self.ranges_max) = (Some(1), checks_max - checks);
            let (_, range, _) = self.read(deadline).await?;
            self.advance(&mut NodeScanResult::default(), &range);
        }
        Ok(())
    }

    /// The next page with its memory; `None` after the last one. An empty read has one page, which contains the
    /// version.
    pub fn next_page(&mut self) -> BoxFuture<'_, Result<Option<RangePage>, Failure>> {
        Box::pin(async move {
            if self.remaining.count_only && !self.finished {
                Box::pin(self.count_ranges()).await?;
                let (count, read_version) = (self.counted, self.at.version.0);
                let page = NodeScanResult { count, read_version, ..NodeScanResult::default() };
                return Ok(Some((page, CallReservation::default())));
            }
            while !self.finished {
                let (mut page, range, reservation) =
                    self.read(self.page_deadline.deadline()).await?;
                if self.delimiter.is_some() && self.remaining.limit == Some(0) {
                    page.entries.clear();
                }
                self.advance(&mut page, &range);
                if !page.entries.is_empty() || (self.finished && !self.sent_any) {
                    self.sent_any = true;
                    (page.count, page.read_version) = (0, self.at.version.0);
                    return Ok(Some((page, reservation)));
                }
            }
            Ok(None)
        })
    }

    /// Counts the keys of the remaining span, several ranges at a time. A failure keeps the count of the preceding
    /// pages.
    async fn count_ranges(&mut self) -> Result<(), Failure> {
        self.remaining.reverse = false;
        if self.at.reader.is_zero() {
            // A count returns no entries, so keep the page limit small and stay out of the queue for large answers.
            self.remaining.page_bytes = self.next_page_bytes;
        }
        self.choose_version(self.page_deadline.deadline()).await?;
        let (mut counting, mut next) = (FuturesOrdered::new(), Some(self.remaining.start.clone()));
        let mut window: Option<RangeWindow> = None;
        loop {
            let width = window.as_ref().map_or(0, RangeWindow::width).max(LARGE_COUNTS_MAX);
            while counting.len() < width
                && let Some(start) = next.take()
            {
                let mut part = Self { counted: 0, ..self.fork() };
                // Ranges can be counted concurrently only once the version is fixed. If the route lookup fails, this
                // part takes the rest of the span, and its read reports any failure.
                if !self.at.version.is_zero() {
                    let position = KeyPosition::At(start.clone());
                    let end = self.dispatcher.range_end(&position, self.page_deadline.deadline());
                    next = end.await.ok().filter(|end| !reaches(end, &self.remaining.end));
                }
                part.remaining.start = start;
                part.remaining.end = next.clone().unwrap_or(part.remaining.end);
                counting.push_back(async move { (part.count_range().await, part) });
            }
            let Some((result, part)) = counting.next().await else {
                self.finished = true;
                return Ok(());
            };
            if next.is_some() && part.counted <= SMALL_COUNT_MAX {
                window.get_or_insert_with(|| RangeWindow::new(Arc::clone(&self.dispatcher))).grow();
            } else {
                window = None;
            }
            self.add_count(part, result)?;
        }
    }

    /// Counts a span of one range. If that proves large, its slices are counted several at a time.
    async fn count_range(&mut self) -> Result<(), Failure> {
        let bounds = self.count_pages(true).await?;
        if self.finished {
            return Ok(());
        }
        let rest = Span { start: self.remaining.start.clone(), end: self.remaining.end.clone() };
        let mut parts = Vec::new();
        for Span { start, end } in slices(rest, &bounds) {
            let mut part = Self { counted: 0, ..self.fork() };
            (part.remaining.start, part.remaining.end) = (start, end);
            parts.push(async move { (part.count_pages(false).await, part) });
        }
        let mut counting = stream::iter(parts).buffered(LARGE_COUNTS_MAX);
        while let Some((result, part)) = counting.next().await {
            self.add_count(part, result.map(drop))?;
        }
        Ok(())
    }

    /// Counts the remaining span page by page. With `may_divide`, it stops at a page that names the bounds of slices,
    /// and returns them.
    async fn count_pages(&mut self, may_divide: bool) -> Result<Vec<Bytes>, Failure> {
        let mut pages: u32 = 0;
        while !self.finished {
            self.wants_slices = may_divide && pages == PAGES_BEFORE_SLICES;
            let (mut page, range, _) = self.read(self.page_deadline.deadline()).await?;
            pages = pages.saturating_add(1);
            self.counted += page.count;
            self.advance(&mut page, &range);
            if self.wants_slices && !page.slice_bounds.is_empty() {
                return Ok(page.slice_bounds);
            }
        }
        Ok(Vec::new())
    }

    /// Advances by what the part at the start of the remaining span has counted, also if it has failed.
    fn add_count(&mut self, part: Self, result: Result<(), Failure>) -> Result<(), Failure> {
        self.counted += part.counted;
        self.answered_at = self.answered_at.max(part.answered_at);
        self.was_interrupted |= part.was_interrupted;
        self.at.version = part.at.version;
        self.remaining.start =
            if result.is_ok() { part.remaining.end } else { part.remaining.start };
        result
    }

    /// Reads the first page only for the bounds of the slices after it.
    pub(super) async fn slice_bounds(mut self) -> Result<Vec<Bytes>, Failure> {
        self.wants_slices = true;
        Ok(self.read(self.page_deadline.deadline()).await?.0.slice_bounds)
    }

    /// Reads one page from one range.
    async fn read(
        &mut self,
        deadline: Instant,
    ) -> Result<(NodeScanResult, RangeDescriptor, CallReservation), Failure> {
        self.choose_version(deadline).await?;
        let mut execution = Execution::new(Instant::now(), deadline, false).of(self.requester);
        let _window = self.widen_distant_start(&mut execution);
        let RangeQuery { start, end, reverse, keys_only, count_only, .. } = self.remaining.clone();
        let (limit, bytes_max) = (self.remaining.limit.unwrap_or(0), self.next_page_bytes);
        let Self { skips_lock_keys, wants_slices, .. } = *self;
        let scan = NodeScan {
            start,
            end,
            limit,
            bytes_max,
            skips_lock_keys,
            wants_slices,
            delimiter: self.delimiter.map(|it| it.as_bytes().to_vec().into()).unwrap_or_default(),
            prefix_bytes: self.delimiter.map_or(0, |it| it.prefix_bytes().into()),
            ..NodeScan::default()
        };
        let scan =
            Operation::Scan(NodeScan { reverse, keys_only, count_only, ..scan }, self.at.clone());
        let answered = if self.ahead.is_some() {
            Box::pin(self.execute_ahead(&scan, execution)).await?
        } else {
            self.dispatcher.execute(&scan, execution).await?
        };
        self.answered_at = Some(Instant::now());
        self.was_interrupted |= answered.was_interrupted;
        let descriptor = answered.route.descriptor.clone();
        let Answer::Scan(page) = answered.answer else { return Err(Failure::unexpected_answer()) };
        count_examined(page.count.max(page.entries.len() as u64));
        if self.at.version.is_zero() && !covers(&descriptor, &self.remaining) {
            // The range was split after its route was found. The page's version was chosen by this range alone, so
            // the page is read again at a version from the oracle.
            self.at.version = self.dispatcher.timestamp(deadline).await?;
            return Box::pin(self.read(deadline)).await;
        }
        self.at.version = self.at.version.max(Timestamp(page.read_version));
        self.next_page_bytes = (self.next_page_bytes * PAGE_GROWTH).min(self.remaining.page_bytes);
        Ok((page, descriptor, answered.reservation))
    }

    /// Growing pages and a growing read-ahead cost a round trip for each step. So a read from a distant leader begins
    /// with a large page if that memory is free now, and without a limit also with the whole read-ahead. The window
    /// counts it among the concurrent reads, which share the size of one page.
    fn widen_distant_start(&mut self, execution: &mut Execution) -> Option<RangeWindow> {
        if self.answered_at.is_some() || self.remaining.count_only {
            return None;
        }
        let route = self.dispatcher.routes.cached(&self.position())?;
        route.leader().filter(|leader| self.dispatcher.nodes.is_distant(*leader))?;
        let window = RangeWindow::new(Arc::clone(&self.dispatcher));
        let share = self.remaining.page_bytes / window.count() as u64;
        let bytes = distant_page_bytes(share, self.remaining.limit).max(self.next_page_bytes);
        if self.dispatcher.memory.try_grow(&mut execution.reservation, bytes).is_ok() {
            self.next_page_bytes = bytes;
        }
        let is_wide = !self.at.version.is_zero() && !covers(&route.descriptor, &self.remaining);
        if is_wide && self.remaining.limit.is_none() && self.delimiter.is_none() {
            let ahead = ReadAhead::new(Arc::clone(&self.dispatcher), self.requester);
            self.ahead = Some(Box::new(ahead.widest()));
        }
        Some(window)
    }

    /// Where the next page begins.
    fn position(&self) -> KeyPosition {
        let RangeQuery { start, end, reverse, .. } = &self.remaining;
        if *reverse { KeyPosition::Below(end.clone()) } else { KeyPosition::At(start.clone()) }
    }

    /// Executes a scan, unless its page was read ahead.
    async fn execute_ahead(
        &mut self,
        scan: &Operation,
        mut execution: Execution,
    ) -> Result<OperationAnswer, Failure> {
        if let Some(ahead) = &mut self.ahead {
            match ahead.take(scan, self.ranges_max, execution.budget.deadline).await {
                EarlyRead::Answered(answered) => return Ok(*answered),
                EarlyRead::TimedOut(retry) => {
                    self.dispatcher.prepare_retry(scan, &mut execution, retry).await?;
                }
                EarlyRead::Missing => {}
            }
        }
        self.dispatcher.execute(scan, execution).await
    }

    /// Fetches a version from the oracle for a read that has none yet. That is skipped if the remaining span lies in
    /// one range, whose leader then chooses the version. A failed route lookup is left for the read itself to report.
    async fn choose_version(&mut self, deadline: Instant) -> Result<(), Failure> {
        if !self.at.version.is_zero() {
            return Ok(());
        }
        let route = self.dispatcher.routes.find(&self.position(), deadline).await;
        if !route.is_ok_and(|route| covers(&route.descriptor, &self.remaining)) {
            self.at.version = self.dispatcher.timestamp(deadline).await?;
        }
        Ok(())
    }

    /// Removes the keys that a page has covered from the remaining span, and its entries from the limit.
    fn advance(&mut self, page: &mut NodeScanResult, range: &RangeDescriptor) {
        if let Some(limit) = &mut self.remaining.limit {
            *limit = limit.saturating_sub(page.entries.len() as u64);
            self.finished |= *limit == 0;
        }
        let is_whole_range = !self.is_resuming && page.resume.is_none();
        self.is_resuming = page.resume.is_some();
        let remaining = &mut self.remaining;
        match (page.resume.take(), remaining.reverse) {
            (Some(resume), true) => remaining.end = resume,
            (Some(resume), false) => remaining.start = resume,
            (None, true) => {
                self.finished |= range.span.start.as_slice() <= remaining.start.as_ref();
                remaining.end = Bytes::copy_from_slice(&range.span.start);
            }
            (None, false) => {
                self.finished |= reaches(&range.span.end, &remaining.end);
                remaining.start = Bytes::copy_from_slice(&range.span.end);
            }
        }
        self.finished |= !remaining.end.is_empty() && remaining.start >= remaining.end;
        let Some(delimiter) = self.delimiter else {
            return self.adjust_window(page, is_whole_range);
        };
        // The last directory may go on after the page, also in other ranges.
        if let Some(prefix) = page.entries.last().and_then(|it| delimiter.common_prefix(&it.key)) {
            match after_prefix(&self.remaining.span(), prefix, self.remaining.reverse) {
                Some(rest) => self.remaining.set_span(rest),
                None => self.finished = true,
            }
        }
    }

    /// Widens the read-ahead after a small range, and stops it after a large one. A large range needs several pages
    /// anyway, so requesting the first one early gains little.
    fn adjust_window(&mut self, page: &NodeScanResult, is_whole_range: bool) {
        if self.finished || self.remaining.count_only || self.at.version.is_zero() {
            self.ahead = None;
        } else if is_whole_range && size_bytes(page) as u64 <= EARLY_PAGE_BYTES {
            let new = || Box::new(ReadAhead::new(Arc::clone(&self.dispatcher), self.requester));
            self.ahead.get_or_insert_with(new).widen(page.entries.len());
        } else if self.ahead.as_mut().is_some_and(|ahead| !ahead.narrow()) {
            self.ahead = None;
        }
    }
}

/// A read of a few entries stays a small answer, so that it does not queue behind large values on a narrow link.
fn distant_page_bytes(share: u64, limit: Option<u64>) -> u64 {
    let is_short = limit.is_some_and(|it| it <= SMALL_LIMIT_MAX);
    if is_short { share.min(SMALL_ANSWER_BYTES_MAX) } else { share }
}

fn covers(range: &RangeDescriptor, remaining: &RangeQuery) -> bool {
    range.span.start.as_slice() <= remaining.start.as_ref()
        && reaches(&range.span.end, &remaining.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_distant_read_of_a_few_entries_is_no_large_transfer() {
        let is_large = |limit| distant_page_bytes(1 << 20, limit) > SMALL_ANSWER_BYTES_MAX;
        assert_eq!([Some(1), Some(200), Some(201), None].map(is_large), [false, false, true, true]);
        assert_eq!(distant_page_bytes(1000, Some(1)), 1000);
    }
}
