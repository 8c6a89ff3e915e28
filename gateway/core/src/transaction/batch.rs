//! Batches: blind writes, which depend on no read, committed atomically at one version.

use super::commit::{CommitPlan, commit};
use super::deleted_spans::DeletedSpans;
use super::reservation::{MayWrite, ReservationGuard, ReservationPlan, begin_attempt};
use super::restarts::{Setback, restart_after_conflicts};
use super::write::Write;
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use futures::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use rangedb_service::Budget;
use rangedb_service::traces::TraceContext;
use rangedb_types::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of transaction ids that are prefetched from the oracle at once.
const IDS_MAX: usize = 256;
/// A prefetched id is discarded after this time. An id must be recent, because the lifetime of intents counts from it,
/// and a range refuses an id at or below its safe point.
const ID_AGE_MAX: Duration = Duration::from_millis(100);

/// What the batches of one gateway share: transaction ids that are fetched ahead, so that most batches do not wait for
/// the oracle before they begin.
///
/// A batch reads nothing, so its id only has to be unique. Its version is fetched by the leaders, under their latches.
#[derive(Default)]
pub struct Batches(Mutex<Stock>);

#[derive(Default)]
struct Stock {
    /// The unused ids, each with the time at which it arrived. The oldest is used first, because a small batch waits
    /// for batches with older ids but yields to those with younger ids.
    ids: BTreeMap<Timestamp, Instant>,
    /// The number of ids that were used since the last fetch began.
    used: usize,
}

impl Stock {
    fn take(&mut self, now: Instant) -> Option<Timestamp> {
        let mut ids = std::iter::from_fn(|| self.ids.pop_first());
        let (id, _) = ids.find(|(_, arrived)| now < *arrived + ID_AGE_MAX)?;
        self.used += 1;
        Some(id)
    }
}

impl Batches {
    /// Takes a prefetched id, or fetches one. No call waits for the fetch of another call: the first call that finds
    /// the stock empty fetches twice the recent demand, and concurrent calls fetch one id each.
    async fn take<F>(&self, fetch: impl Fn() -> F) -> Result<Timestamp, Failure>
    where
        F: Future<Output = Result<Timestamp, Failure>>,
    {
        let count = {
            let mut stock = self.0.lock();
            if let Some(id) = stock.take(Instant::now()) {
                return Ok(id);
            }
            (2 * std::mem::take(&mut stock.used)).clamp(1, IDS_MAX)
        };
        let fetched = try_join_all((0..count).map(|_| fetch())).await?;
        let (mut stock, now) = (self.0.lock(), Instant::now());
        stock.ids.extend(fetched.into_iter().map(|id| (id, now)));
        Ok(stock.take(now).expect("an id has just arrived"))
    }

    /// Discards the prefetched ids up to `id`. A later batch with such an id would yield to the batch `id` instead of
    /// waiting for it.
    fn drop_older_than(&self, id: Timestamp) {
        self.0.lock().ids.retain(|kept, _| *kept > id);
    }
}

/// Deletes the spans and writes the keys at one version, regardless of their current values. `writes` must be sorted by
/// key, without duplicates, and not empty unless there are spans.
/// After `Unknown` the writes may have been committed; after any other failure they were not.
pub fn write_all<'a>(
    dispatcher: &'a Arc<Dispatcher>,
    batches: &'a Arc<Batches>,
    (writes, deleted): (Vec<Write>, DeletedSpans),
    may_write: MayWrite<'a>,
    budget: Budget,
) -> BoxFuture<'a, Result<Timestamp, Failure>> {
    Box::pin(async move {
        let (writes, deleted) = (&Arc::new(deleted.with_primary(writes)), &deleted);
        let deadline = budget.deadline;
        let attempt = |losses| async move {
            // A traced call fetches its own id, or its trace would show the fetches of ids for other calls.
            let is_from_stock = losses == 0 && TraceContext::current().is_none();
            let (id, _reserved) = if is_from_stock {
                let id = batches.take(|| dispatcher.timestamp(deadline)).await?;
                (id, ReservationGuard::default())
            } else {
                let spans = || {
                    writes
                        .iter()
                        .map(Write::span)
                        .chain(deleted.as_slice().iter().cloned())
                        .collect()
                };
                let plan = ReservationPlan::after(losses, spans, may_write);
                let begun = begin_attempt(dispatcher, plan, deadline).await;
                begun.inspect(|(id, _)| batches.drop_older_than(*id))?
            };
            let plan = CommitPlan::blind(id, Arc::clone(writes)).deleting(deleted.clone());
            match commit(dispatcher, plan, budget).await {
                // A safe point has passed the prefetched id. Nothing depends on it, so a new one can replace it.
                Err(setback) if is_from_stock && setback.failure == Failure::TransactionTooOld => {
                    Err(Failure::Aborted.into())
                }
                // The batch was measured at the prefetched id, which may precede the keys that it deletes.
                Err(Setback { failure: Failure::KeyspaceFull { .. }, .. }) if is_from_stock => {
                    Err(Failure::Aborted.into())
                }
                done => done,
            }
        };
        restart_after_conflicts(budget, attempt).await
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn ids_are_used_once_and_in_order_and_only_while_they_are_recent() {
        let (ids, last) = (Batches::default(), Cell::new(0));
        let fetch = || std::future::ready(Ok(Timestamp(last.replace(last.get() + 1) + 1)));
        for expected in 1..=1_000 {
            assert_eq!(ids.take(fetch).await, Ok(Timestamp(expected)));
        }
        let fetched = last.get();
        assert!(fetched > 1_000 && fetched < 1_000 + IDS_MAX as u64);
        tokio::time::advance(ID_AGE_MAX).await;
        assert_eq!(ids.take(fetch).await, Ok(Timestamp(fetched + 1)));
        let fetched = last.get();
        ids.drop_older_than(Timestamp(fetched));
        assert_eq!(ids.take(fetch).await, Ok(Timestamp(fetched + 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_thousand_batches_get_their_ids_in_one_round_trip() {
        let (ids, last, began) = (Batches::default(), &Cell::new(0), Instant::now());
        let fetch = || async move {
            // tidy: the round trip, in paused time.
            tokio::time::sleep(ID_AGE_MAX).await;
            Ok(Timestamp(last.replace(last.get() + 1)))
        };
        let taken = try_join_all((0..1_000).map(|_| ids.take(fetch))).await.unwrap();
        assert_eq!(std::collections::BTreeSet::from_iter(taken).len(), 1_000);
        assert!(began.elapsed() < 2 * ID_AGE_MAX);
    }
}
