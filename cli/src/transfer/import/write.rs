//! Writes the records of a window to the cluster.

use crate::support::calls::Call;
use crate::support::exit::Failure;
use bytes::Bytes;
use futures::stream::{self, FuturesUnordered, StreamExt as _, TryStreamExt as _};
use rangedb_cli_formats::Record;
use rangedb_client::{Client, Error, Pipeline};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Limits of the records of one call. A single value may be larger. Storage nodes ingest runs of half these bytes or more
/// as table files.
const RUN_RECORDS_MAX: usize = 16_384;
const RUN_BYTES_MAX: usize = 4 << 20;
/// The limit for the rest of a window after a larger run has failed, as on a slow link or with little memory.
const SMALL_RUN_BYTES_MAX: usize = 1 << 20;
const CONCURRENT_RUNS_MAX: usize = 3;
/// Other writes to a range wait behind its runs. So an import sends one run at a time at first and after a slow run, and
/// one more after each quick run.
const SLOW_RUN: Duration = Duration::from_millis(1500);
const QUICK_RUN: Duration = Duration::from_millis(750);
/// Fewer records are written one by one.
const RUN_RECORDS_MIN: usize = 32;
/// Number of concurrent writes for records that are not written as a run.
const IN_FLIGHT: usize = 64;
/// Time after which a write that is always refused for overload fails.
const REFUSED_MAX: Duration = Duration::from_secs(300);

/// Where an import stores its records.
pub trait RecordStore {
    /// Writes sorted records with distinct keys.
    async fn write(&self, records: Vec<Record>) -> Result<(), Failure>;

    async fn get(&self, key: Bytes) -> Result<Option<Bytes>, Failure>;
}

/// Writes records as runs, or one by one with `in_flight` at a time.
pub struct RunWriter {
    pub client: Client,
    pub pipeline: Pipeline,
    pub in_flight: Option<usize>,
    pub concurrent_runs: AtomicUsize,
    /// A record without a time to live gets none from its key space either.
    pub copies_expiry: AtomicBool,
}

impl RecordStore for RunWriter {
    async fn write(&self, mut records: Vec<Record>) -> Result<(), Failure> {
        if self.copies_expiry.load(Ordering::Relaxed) {
            for record in &mut records {
                record.ttl.get_or_insert(Duration::MAX);
            }
            match self.write_window(&records).await {
                // A gateway of the previous release takes "never" for a time that is too long.
                Err(failure) if failure.message.contains("may be at most ten years") => {}
                result => return result,
            }
            self.copies_expiry.store(false, Ordering::Relaxed);
            for record in &mut records {
                record.ttl.take_if(|ttl| *ttl == Duration::MAX);
            }
        }
        self.write_window(&records).await
    }

    async fn get(&self, key: Bytes) -> Result<Option<Bytes>, Failure> {
        Ok(self.client.batch_get(vec![key]).await?.pop().flatten().map(|found| found.value))
    }
}

impl RunWriter {
    async fn write_window(&self, records: &[Record]) -> Result<(), Failure> {
        let Self { in_flight, ref concurrent_runs, .. } = *self;
        if in_flight.is_some() || records.len() < RUN_RECORDS_MIN {
            return self.write_singly(records, in_flight.unwrap_or(IN_FLIGHT)).await;
        }
        let (has_failed, last_time) = (&AtomicBool::new(false), &Cell::new(Duration::ZERO));
        let mut unsent = runs(records, RUN_BYTES_MAX);
        let mut sent = FuturesUnordered::<Call<'_>>::new();
        loop {
            let limit = concurrent_runs.load(Ordering::Relaxed);
            while sent.len() < limit
                && let Some(run) = unsent.next()
            {
                sent.push(Box::pin(async move {
                    let began = Instant::now();
                    self.write_run(run, has_failed).await.map(|()| last_time.set(began.elapsed()))
                }));
            }
            let Some(()) = sent.try_next().await? else { return Ok(()) };
            concurrent_runs.store(concurrency_after(limit, last_time.get()), Ordering::Relaxed);
        }
    }

    /// Writes a run as a whole, or else in small runs, or else record by record.
    async fn write_run(&self, run: &[Record], has_failed: &AtomicBool) -> Result<(), Failure> {
        let parts: Vec<_> = runs(run, SMALL_RUN_BYTES_MAX).collect();
        if parts.len() > 1 && !has_failed.load(Ordering::Relaxed) {
            if self.try_run(run).await? {
                return Ok(());
            }
            has_failed.store(true, Ordering::Relaxed);
        }
        for part in parts {
            if !self.try_run(part).await? {
                // Single writes do not conflict, fit into smaller quotas, and wait out an overload. If they fail too,
                // their error is that of one record.
                self.write_singly(part, IN_FLIGHT).await?;
            }
        }
        Ok(())
    }

    /// False after a failure that smaller writes may avoid.
    async fn try_run(&self, run: &[Record]) -> Result<bool, Failure> {
        let entries = run.iter().map(|it| (it.key.clone(), it.value.clone(), it.ttl));
        match self.client.put_many(entries).await {
            Ok(_) => Ok(true),
            Err(error @ Error::NoGateway { .. }) => Err(error.into()),
            Err(_) => Ok(false),
        }
    }

    async fn write_singly(&self, records: &[Record], in_flight: usize) -> Result<(), Failure> {
        let puts = stream::iter(records).map(|record| self.put(record));
        puts.buffer_unordered(in_flight).try_collect().await
    }

    /// Waits while the cluster refuses writes because there are too many.
    async fn put(&self, record: &Record) -> Result<(), Failure> {
        let end = Instant::now() + REFUSED_MAX;
        loop {
            let Record { key, value, ttl } = record.clone();
            let written = match ttl {
                Some(ttl) => self.pipeline.put_with_ttl(key, value, ttl).await,
                None => self.pipeline.put(key, value).await,
            };
            match written {
                Ok(_) => return Ok(()),
                Err(Error::Overloaded { .. } | Error::QuotaExceeded { .. })
                    if Instant::now() < end => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// How many runs to send at a time, after one of `concurrent` runs has taken `time`.
fn concurrency_after(concurrent: usize, time: Duration) -> usize {
    let grown = concurrent + usize::from(time < QUICK_RUN);
    if time > SLOW_RUN { 1 } else { grown.min(CONCURRENT_RUNS_MAX) }
}

/// Divides records into runs of about the same length, so that the last one is not too short to be ingested.
fn runs(mut records: &[Record], bytes_max: usize) -> impl Iterator<Item = &[Record]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |record: &&Record| {
            // As the gateway counts, which would otherwise divide a run of long keys again.
            bytes += 2 * record.key.len() + record.value.len();
            bytes <= bytes_max
        };
        let longest = records.iter().take(RUN_RECORDS_MAX).take_while(fits).count().max(1);
        let remaining_runs = records.len().div_ceil(longest);
        records.split_off(..records.len().checked_div(remaining_runs)?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_cluster_gets_one_run_at_a_time() {
        let mut concurrent = 1;
        let after = [100, 100, 100, 1000, 2000, 1000, 100].map(|millis| {
            concurrent = concurrency_after(concurrent, Duration::from_millis(millis));
            concurrent
        });
        assert_eq!(after, [2, 3, 3, 3, 1, 1, 2]);
    }

    #[test]
    fn runs_are_limited_and_have_every_record() {
        let lengths = |count, value_bytes| {
            let record = Record { key: "k".into(), value: vec![0; value_bytes].into(), ttl: None };
            runs(&vec![record; count], RUN_BYTES_MAX).map(<[Record]>::len).collect::<Vec<_>>()
        };
        assert_eq!(lengths(20_001, 1), [10_000, 10_001]);
        assert_eq!(lengths(27, 300 << 10), [9, 9, 9]);
        assert_eq!(lengths(2, 5 << 20), [1, 1]);
    }
}
