//! Executes a query over any number of ranges.
//!
//! Invariants: all pages are read at one version; no read begins before the caller asks for the next step.

mod missing;
mod parts;
mod report;

use crate::metrics;
use missing::NameSearch;
use parts::{HeldPage, Parts};
use rangedb_gateway_core::dispatch::{Dispatcher, QueryPage, ReadOptions};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::reads::{NewerVersions, PageDeadline, RangeWindow};
use rangedb_proto::internal::v1::NodeQuery;
use rangedb_query::{Cells, Dialect, Merger, Query, ResultError};
use rangedb_service::calls::{CALL_BYTES, CallReservation, GrowthTurn};
use rangedb_types::Timestamp;
pub use report::{EXPLAIN_COLUMNS, QueryReport};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A query that fails so shortly before its deadline has run out of time, whatever its last page reports.
const LAST_MOMENT: Duration = Duration::from_millis(500);
/// The pages of the queries that the gateway writes itself.
const OWN_PAGE_BYTES: u64 = 128 << 10;

/// Some rows of the result, with their memory.
#[derive(Debug, Default)]
pub struct QueryRows {
    pub rows: Vec<Cells>,
    pub reservation: CallReservation,
    pub is_last: bool,
}

/// A query in progress.
pub struct QueryReader {
    dispatcher: Arc<Dispatcher>,
    query: Arc<Query>,
    parts: Parts,
    deadline: PageDeadline,
    merger: Merger,
    /// The memory of the merger.
    held: CallReservation,
    turn: Option<GrowthTurn>,
    is_merged: bool,
    report: QueryReport,
    /// Present while the query may begin again at a newer version.
    newer_versions: Option<NewerVersions>,
    /// When the read of the last page began.
    read_began: Instant,
    /// True if a page had to wait for an unavailable range. A timeout is then no sign of a query that is too large.
    was_interrupted: bool,
    /// Present after the last page, while the last rows wait for it.
    search: Option<Box<NameSearch>>,
}

fn result_failure(error: ResultError) -> Failure {
    match error {
        ResultError::Data(message) => Failure::invalid("data", message),
        ResultError::Malformed => Failure::Internal { message: error.to_string() },
        _ => Failure::TooLarge { message: error.to_string() },
    }
}

impl QueryReader {
    /// `template` has the text of the query, its version, and the size of the pages of the result.
    pub fn new(
        dispatcher: Arc<Dispatcher>,
        query: Query,
        mut template: QueryPage,
        deadline: PageDeadline,
    ) -> Self {
        template.wire.exact_unsigned = true;
        template.wire.level = query.dialect().level().get().into();
        template.wire.cursor = query.cursor_for_nodes();
        // A scan reads all ranges, so that its error does not depend on which of them answer first.
        let may_walk = !template.wire.no_index && !query.row_orders().is_empty();
        template.wire.walk = may_walk.then(Default::default);
        let query = Arc::new(query);
        Self {
            newer_versions: template.at.accepts_newer.then(|| NewerVersions::new(true)),
            parts: Parts::new(Arc::clone(&dispatcher), &query, template),
            merger: Merger::new(Arc::clone(&query)),
            dispatcher,
            query,
            deadline,
            held: CallReservation::default(),
            turn: None,
            is_merged: false,
            report: QueryReport::default(),
            read_began: Instant::now(),
            was_interrupted: false,
            search: None,
        }
    }

    /// A reader of a query that the gateway has written itself: its text and its parameters.
    pub fn of_text(
        dispatcher: Arc<Dispatcher>,
        (sql, parameters): (String, Vec<String>),
        dialect: Dialect,
        at: ReadOptions,
        deadline: PageDeadline,
    ) -> Result<Self, Failure> {
        let query = Query::parse(&sql, &parameters, dialect)
            .map_err(|error| Failure::invalid("sql", error.to_string()))?;
        let wire = NodeQuery {
            sql,
            parameters,
            no_index: true,
            bytes_max: OWN_PAGE_BYTES,
            ..NodeQuery::default()
        };
        Ok(Self::new(dispatcher, query, QueryPage { wire, at }, deadline))
    }

    /// The version, for a response. From now on the query does not begin again at a newer one.
    pub const fn fix_version(&mut self) -> Timestamp {
        self.newer_versions = None;
        self.parts.template.at.version
    }

    pub const fn report(&self) -> &QueryReport {
        &self.report
    }

    /// After the last step: the cursor that continues the result, if it has reached its `LIMIT`.
    pub fn cursor(&self) -> Option<String> {
        self.merger.cursor(self.parts.template.at.version)
    }

    /// Does a bounded amount of work, and returns the rows that are ready, which may be none.
    pub async fn step(&mut self) -> Result<QueryRows, Failure> {
        if self.search.is_none() {
            let step = self.read_step().await?;
            if !step.is_last {
                return Ok(step);
            }
            self.search = Some(Box::new(NameSearch::new(self, step)));
        }
        self.search_step().await
    }

    async fn read_step(&mut self) -> Result<QueryRows, Failure> {
        let result = self.try_step().await;
        match (result, &mut self.newer_versions) {
            (Err(failure @ Failure::VersionTooOld { .. }), Some(versions)) => {
                let deadline = self.deadline.deadline();
                let version = versions.after(&self.dispatcher, failure, deadline).await?;
                self.restart(version);
                Ok(QueryRows::default())
            }
            (result, _) => result.map_err(|failure| self.explain_failure(failure)),
        }
    }

    fn restart(&mut self, version: Timestamp) {
        self.parts.restart(&self.query, version);
        self.merger = Merger::new(Arc::clone(&self.query));
        (self.held, self.report) = (CallReservation::default(), QueryReport::default());
    }

    /// True if rows were left out although the result may be an error. Only all rows decide which error that is.
    fn needs_all_rows(&self) -> bool {
        let has_walked = !self.report.walks.is_empty() || self.query.key_walk().is_some();
        let may_fail = self.parts.row_error().is_some() || self.merger.may_be_mixed();
        self.parts.may_walk() && has_walked && may_fail
    }

    /// After the last page. A row that does not fit the query is no error beyond the end of its `LIMIT`.
    fn check_rows(&self) -> Result<(), Failure> {
        match self.parts.row_error().filter(|_| self.merger.rows_wanted() != Some(0)) {
            Some(message) => Err(result_failure(ResultError::Data(message.to_owned()))),
            None => Ok(()),
        }
    }

    fn explain_failure(&self, failure: Failure) -> Failure {
        let examined = self.report.rows_examined;
        let was_late = matches!(
            self.deadline,
            PageDeadline::Until(deadline) if self.read_began + LAST_MOMENT >= deadline
        );
        let was_too_long = was_late && self.report.has_worked && !self.was_interrupted;
        if !(was_too_long && matches!(failure, Failure::RangeUnavailable { .. })) {
            return failure;
        }
        let message = format!(
            "the query has examined {examined} rows and did not end before its deadline; raise the timeout, narrow the query, or create an index"
        );
        Failure::ChangeRefused { code: tonic::Code::DeadlineExceeded, message }
    }

    async fn try_step(&mut self) -> Result<QueryRows, Failure> {
        let is_done =
            |this: &Self| this.parts.is_finished() || this.merger.rows_wanted() == Some(0);
        if self.query.is_explain {
            self.read_pages().await?;
            let is_last = self.parts.is_finished();
            let rows = if is_last { self.report.plan_rows() } else { Vec::new() };
            return Ok(QueryRows { rows, is_last, ..QueryRows::default() });
        }
        if !is_done(self) && !self.parts.has_next_page() {
            self.read_pages().await?;
        }
        if self.query.is_in_key_order() {
            let HeldPage { bytes, reservation, end } =
                self.parts.take_next_page().unwrap_or_default();
            let rows = self.merger.add(&bytes).map_err(result_failure)?;
            self.merger.end_page_at(&end);
            if is_done(self) {
                self.check_rows()?;
            }
            return Ok(QueryRows { rows, reservation, is_last: is_done(self) });
        }
        if !is_done(self) {
            return Ok(QueryRows::default());
        }
        if !self.is_merged && self.needs_all_rows() {
            self.parts.template.wire.walk = None;
            self.restart(self.parts.template.at.version);
            return Ok(QueryRows::default());
        }
        if !self.is_merged {
            self.check_rows()?;
            if !self.merger.finish_step().map_err(result_failure)? {
                // Other calls run on this thread, too.
                tokio::task::yield_now().await;
                return Ok(QueryRows::default());
            }
            self.is_merged = true;
            self.reserve_held().await?;
            self.turn = None;
        }
        let rows = self
            .merger
            .take_rows(self.parts.template.wire.bytes_max as usize)
            .map_err(result_failure)?;
        let held = self.merger.held_bytes() as u64;
        Ok(QueryRows { rows, reservation: self.held.split_surplus(held), is_last: held == 0 })
    }

    /// Reads as many pages as the window has places, or until the next page in key order is there.
    async fn read_pages(&mut self) -> Result<(), Failure> {
        for _ in 0..RangeWindow::WIDTH_MAX {
            let memory = self.dispatcher.memory.clone();
            // Groups and sorted rows grow until the last page, and none was sent before it.
            let may_restart = !self.query.is_in_key_order() && memory.is_short();
            if may_restart && !memory.may_grow(self.held.bytes(), &mut self.turn) {
                self.restart(self.parts.template.at.version);
                self.turn = Some(memory.turn_before(self.deadline.deadline()).await?);
            }
            let rows_max = self.merger.rows_wanted().unwrap_or(0);
            self.parts.start_reads(rows_max, self.deadline.deadline()).await;
            if !self.receive_page().await? {
                break;
            }
            if !self.try_reserve_held() {
                // The pages in flight hold memory, too, which the query must not wait for.
                while self.receive_page().await? {}
                self.reserve_held().await?;
            }
            if self.parts.has_next_page() {
                break;
            }
        }
        Ok(())
    }

    /// Waits for one page; false if none is being read. Pages that need no order are merged as they arrive.
    async fn receive_page(&mut self) -> Result<bool, Failure> {
        let Some((began, page)) = self.parts.next_read().await else { return Ok(false) };
        self.read_began = began;
        let page = page?;
        self.was_interrupted |= page.was_interrupted;
        self.report.add(&page.result, page.begins_range);
        self.merger.add_ordered_types(&page.result.ordered_types);
        metrics::QUERY_BYTES.inc_by(QueryReport::size(&page.result));
        if let Some(HeldPage { bytes, reservation, .. }) = self.parts.complete(page) {
            self.merger.add(&bytes).map_err(result_failure)?;
            let key_walk = self.query.key_walk().filter(|_| self.parts.may_walk());
            if key_walk.is_some_and(|order| self.merger.held_rows() >= order.rows) {
                self.parts.drop_rest();
            }
            self.held.merge(reservation);
            self.held.shrink_to(self.merger.held_bytes() as u64);
        }
        Ok(true)
    }

    /// Adjusts the reservation to what the merger holds. False if the memory is not available now.
    fn try_reserve_held(&mut self) -> bool {
        let bytes = self.merger.held_bytes() as u64;
        self.held.shrink_to(bytes);
        bytes <= CALL_BYTES || self.dispatcher.memory.try_grow(&mut self.held, bytes).is_ok()
    }

    async fn reserve_held(&mut self) -> Result<(), Failure> {
        if !self.try_reserve_held() {
            let (bytes, deadline) = (self.merger.held_bytes() as u64, self.deadline.deadline());
            self.dispatcher.memory.extend(&mut self.held, bytes, deadline).await?;
        }
        Ok(())
    }
}
