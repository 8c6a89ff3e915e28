//! Reads the first rows of the span of a query, for `DESCRIBE` and for notices.

use super::QueryReader;
use rangedb_gateway_core::dispatch::{Dispatcher, QueryPage, ReadOptions};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::reads::PageDeadline;
use rangedb_proto::internal::v1::NodeQuery;
use rangedb_query::{Notices, Query};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const PAGE_BYTES: u64 = 128 << 10;
/// The longest time by which the sample for its notices delays the end of a result.
const NOTICES_TIME_MAX: Duration = Duration::from_secs(1);

impl QueryReader {
    /// A reader of [`Query::sample_query`].
    pub fn of_sample(
        dispatcher: Arc<Dispatcher>,
        (sql, parameters): (String, Vec<String>),
        at: ReadOptions,
        deadline: PageDeadline,
    ) -> Result<Self, Failure> {
        let query = Query::parse(&sql, &parameters)
            .map_err(|error| Failure::Internal { message: error.to_string() })?;
        let wire = NodeQuery {
            sql,
            parameters,
            no_index: true,
            bytes_max: PAGE_BYTES,
            ..NodeQuery::default()
        };
        Ok(Self::new(dispatcher, query, QueryPage { wire, at }, deadline))
    }

    /// The notices of a query that has ended. It reads a sample only if the examined rows leave a doubt.
    pub async fn notices(&mut self) -> Vec<String> {
        let (query, report) = (Arc::clone(&self.query), &self.report);
        // A scan or a lookup of keys examines nothing only if there are no rows.
        let is_empty = report.rows_examined == 0
            && (report.indexes.is_empty() || query.listed_keys().is_some());
        if query.is_explain() || is_empty {
            return Vec::new();
        }
        let mut types = report.field_types.clone();
        types.add_page(&self.merger.field_types());
        let mut notices = Notices::new(&query, types, report.rows_examined);
        if notices.wants_sample() {
            let now = Instant::now();
            let left = self.deadline.deadline().saturating_duration_since(now);
            let deadline = now + NOTICES_TIME_MAX.min(left / 2);
            // The result is complete without a sample, so a failure only makes the notices less exact.
            let sample = Box::pin(self.read_sample(&mut notices, deadline));
            let _ = tokio::time::timeout_at(deadline, sample).await;
        }
        notices.finish()
    }

    async fn read_sample(
        &mut self,
        notices: &mut Notices<'_>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let at = ReadOptions { accepts_newer: false, ..self.parts.template.at.clone() };
        let text = self.query.sample_query(Notices::SAMPLE_ROWS_MAX);
        let dispatcher = Arc::clone(&self.dispatcher);
        let mut reader = Self::of_sample(dispatcher, text, at, PageDeadline::Until(deadline))?;
        loop {
            let step = reader.step().await?;
            for row in &step.rows {
                notices.add_to_sample(row);
                if !notices.wants_sample() {
                    return Ok(());
                }
            }
            if step.is_last {
                return Ok(());
            }
        }
    }
}
