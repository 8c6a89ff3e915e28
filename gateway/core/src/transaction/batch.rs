//! Batches: writes that depend on nothing, committed at one version.

use super::commit::commit_batch;
use super::restarts::Restarts;
use super::write::Write;
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use futures::future::try_join_all;
use rangedb_service::traces::TraceContext;
use rangedb_types::Timestamp;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

/// Pauses before a batch is retried after a conflict.
const RETRY_PAUSE_FIRST: Duration = Duration::from_millis(4);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(200);
/// Maximum number of ids that are fetched together.
const IDS_MAX: usize = 256;
/// Ids are used this long after they arrive: the lifetime of intents counts from the id, and safe points must stay below it.
const ID_AGE_MAX: Duration = Duration::from_millis(100);

/// What the batches of one gateway share.
#[derive(Default)]
pub struct Batches {
    ids: BatchIds,
}

/// Transaction ids that are fetched ahead, so that most batches do not wait for the oracle before they begin.
///
/// A batch reads nothing, so its id only has to be unique. Its version is fetched by the leaders, under their latches.
#[derive(Default)]
struct BatchIds {
    /// Held during a fetch, so that calls get their ids in the order of their arrival: a batch waits only for older ones.
    stock: Mutex<Stock>,
    /// The number of calls so far.
    arrivals: AtomicUsize,
}

#[derive(Default)]
struct Stock {
    ids: Vec<Timestamp>,
    used: usize,
    fetched_at: Option<Instant>,
}

impl BatchIds {
    /// With `must_fetch`, the id is newer than the call. The older ids are dropped, because their batches would yield to
    /// this one instead of waiting for it.
    async fn take<F>(
        &self,
        must_fetch: bool,
        fetch: impl Fn() -> F,
        deadline: Instant,
    ) -> Result<Timestamp, Failure>
    where
        F: Future<Output = Result<Timestamp, Failure>>,
    {
        let earlier = self.arrivals.fetch_add(1, Ordering::Relaxed);
        let mut stock = timeout_at(deadline, self.stock.lock()).await.map_err(|_| {
            let why = "no timestamp arrived before the deadline".to_owned();
            Failure::PlacementUnavailable { why }
        })?;
        let is_stale = stock.fetched_at.is_none_or(|at| at.elapsed() >= ID_AGE_MAX);
        if must_fetch || is_stale || stock.used == stock.ids.len() {
            // Enough for the calls that wait, and for twice the recent demand.
            let waiting = self.arrivals.load(Ordering::Relaxed).wrapping_sub(earlier);
            let count = waiting.max(2 * stock.used).min(IDS_MAX);
            let ids = try_join_all((0..count).map(|_| fetch())).await?;
            *stock = Stock { ids, used: 0, fetched_at: Some(Instant::now()) };
        }
        stock.used += 1;
        Ok(stock.ids[stock.used - 1])
    }
}

/// Writes all keys at one version, regardless of their current values. `writes` must be sorted by key, without
/// duplicates, and not empty.
/// After `TransactionOutcomeUnknown` the writes may have been committed; after any other failure they were not.
pub async fn write_all(
    dispatcher: &Arc<Dispatcher>,
    batches: &Arc<Batches>,
    writes: Vec<Write>,
    deadline: Instant,
) -> Result<Timestamp, Failure> {
    let writes = Arc::new(writes);
    let mut restarts = Restarts::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_MAX, deadline);
    // A trace would show the fetches of other calls' ids.
    let is_traced = TraceContext::current().is_some();
    let mut is_retry = false;
    loop {
        let fetch = || dispatcher.timestamp(deadline);
        let id = if is_traced {
            fetch().await
        } else {
            batches.ids.take(is_retry, fetch, deadline).await
        };
        let id = id.map_err(|failure| restarts.failure(failure))?;
        let is_first = !std::mem::replace(&mut is_retry, true);
        let done = commit_batch(dispatcher, id, Arc::clone(&writes), restarts.yields, deadline);
        match done.await {
            // A safe point was raised to the present after the id was fetched.
            Err(Failure::TransactionTooOld) if is_first => restarts.at_once(),
            // The transaction yielded to another one to avoid a deadlock, or was rolled back as abandoned. A new one
            // can replace it, because nothing depends on its id.
            Err(failure @ (Failure::KeyLocked { .. } | Failure::Aborted)) => {
                restarts.after(failure).await?;
            }
            done => return done.map_err(|failure| restarts.failure(failure)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn ids_are_used_once_and_in_order_and_only_while_they_are_recent() {
        let (ids, last) = (BatchIds::default(), Cell::new(0));
        let fetch = || std::future::ready(Ok(Timestamp(last.replace(last.get() + 1) + 1)));
        let deadline = Instant::now() + Duration::from_secs(60);
        for expected in 1..=1_000 {
            assert_eq!(ids.take(false, fetch, deadline).await, Ok(Timestamp(expected)));
        }
        let fetched = last.get();
        assert!(fetched > 1_000 && fetched < 1_000 + IDS_MAX as u64);
        tokio::time::advance(ID_AGE_MAX).await;
        assert_eq!(ids.take(false, fetch, deadline).await, Ok(Timestamp(fetched + 1)));
        let fetched = last.get();
        assert_eq!(ids.take(true, fetch, deadline).await, Ok(Timestamp(fetched + 1)));
        assert_eq!(ids.take(false, fetch, deadline).await, Ok(Timestamp(fetched + 2)));
    }
}
