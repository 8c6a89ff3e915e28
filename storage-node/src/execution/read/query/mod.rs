//! Executes pages of queries.
//!
//! A page is a read at a version like any other, but it takes its snapshot and reads its rows on the query threads,
//! so other reads never wait behind it. The more pages wait there, the shorter each becomes, so queries take turns.

mod page;
mod rows;
#[cfg(test)]
mod tests;

pub use page::{KEY_INDEX, QueryOptions, QueryPage, QueryRead};

use super::ReadSource;
use super::cached::report_read;
use super::intent_wait::waiting_for_intents;
use super::reader::{DEADLINE_PASSED, Reader};
use crate::execution::error::RequestError;
use rangedb_index::Plan;
use rangedb_service::budget::halfway;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The query pages that wait for one thread divide this time among them, so that the last one still runs long before
/// the gateway's attempt times out.
const TURNS_TIME: Duration = Duration::from_millis(400);
const PAGE_TIME_MAX: Duration = Duration::from_millis(100);
/// Maximum number of waiting pages for each query thread.
const QUEUED_PER_THREAD_MAX: usize = 256;

impl Reader {
    /// Executes one page of a query.
    pub async fn query(
        &self,
        source: &ReadSource,
        read: QueryRead,
        deadline: Instant,
    ) -> Result<QueryPage, RequestError> {
        let attempt = || self.query_once(source, read.clone(), deadline);
        waiting_for_intents(read.at.waits_on(source), deadline, attempt).await
    }

    async fn query_once(
        &self,
        source: &ReadSource,
        read: QueryRead,
        deadline: Instant,
    ) -> Result<QueryPage, RequestError> {
        self.await_version(source, &read.at, None, deadline).await?;
        let length = self.query_pool.length().clone();
        let queued = length.per_thread();
        if queued >= QUEUED_PER_THREAD_MAX {
            // Not `NodeOverloaded`, which would make gateways hold back other requests.
            return Err(RequestError::Overloaded("too many queries wait"));
        }
        let engine = Arc::clone(&self.engine);
        let (pool, version) = (&self.query_pool, read.at.version);
        self.read_closed(pool, source, version, deadline, move |view, source, bounds| {
            let request = QueryRead { span: source.clip(bounds, read.span)?, ..read };
            view.check_read(
                version,
                &[],
                std::slice::from_ref(&request.span),
                request.at.accepts_erased,
            )?;
            let now = Instant::now();
            if now >= deadline {
                return Err(DEADLINE_PASSED);
            }
            // The more pages are queued, the less time each gets. Use the queue length at this page's arrival or now,
            // whichever is greater: the first page of a burst finds no queue, and the last one leaves none.
            let sharing = queued.max(length.per_thread()) as u32 + 1;
            let time = (TURNS_TIME / sharing).min(PAGE_TIME_MAX);
            let page = page::execute(view, &request, time.min(halfway(deadline) - now))?;
            if let (Some(target), Plan::Scan { .. }, 1..) =
                (source.leader(), &page.plan, page.examined)
            {
                report_read(&*engine, target, &request.span.start, page.examined as usize);
            }
            Ok(page)
        })
        .await
    }
}
