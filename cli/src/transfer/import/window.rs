//! Sorts the records of a source in windows of bounded size.
//!
//! Invariants: a window has consecutive records of the file, and of each key the last one; one window is read while
//! another one is written, and no more are in memory.

use super::resume::{Digest, Progress};
use super::source::Batches;
use crate::support::exit::Failure;
use crate::support::user_file::try_blocking;
use rangedb_cli_formats::Record;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The size of the first window. Each further one is four times as large, so that writing begins early.
pub const WINDOW_BYTES_MIN: usize = 1 << 20;
pub const WINDOW_BYTES_MAX: usize = 32 << 20;
/// A window ends this long after its first record, so that the records of a slow pipe are written.
const WINDOW_TIME_MAX: Duration = Duration::from_secs(1);

/// Consecutive records of the file.
#[derive(Debug)]
pub struct Window {
    /// Sorted by key, without duplicates, not empty.
    pub records: Vec<Record>,
    /// The progress of the import once they are written.
    pub progress: Progress,
}

/// The windows of a source.
pub struct Windows {
    source: Batches,
    /// The number and the digest of the records before the next window.
    records: u64,
    digest: Digest,
    next_bytes: usize,
    bytes_max: usize,
    /// The error of the source, which follows the records before it.
    failure: Option<Failure>,
}

impl Windows {
    /// `source` begins after `done` records, which have `digest`.
    pub const fn new(source: Batches, done: u64, digest: Digest, bytes_max: usize) -> Self {
        let next_bytes = WINDOW_BYTES_MIN;
        Self { source, records: done, digest, next_bytes, bytes_max, failure: None }
    }

    /// The next window; `None` at the end of the file.
    /// An error of the source comes after all records before it.
    pub async fn next(&mut self) -> Result<Option<Window>, Failure> {
        let records = self.collect().await;
        let Some(last_key) = records.last().map(|record| record.key.clone()) else {
            return self.failure.take().map_or(Ok(None), Err);
        };
        self.records += records.len() as u64;
        let before = self.digest;
        let (digest, records) =
            try_blocking(move || Ok((records.iter().fold(before, Digest::with), sorted(records))))
                .await?;
        self.digest = digest;
        Ok(Some(Window { records, progress: Progress::new(self.records, &last_key, digest) }))
    }

    async fn collect(&mut self) -> Vec<Record> {
        let (mut records, mut bytes, mut end) = (Vec::new(), 0, None);
        let bytes_max = self.next_bytes.min(self.bytes_max);
        self.next_bytes = 4 * bytes_max;
        while bytes < bytes_max && self.failure.is_none() {
            let batch = match end {
                None => self.source.recv().await,
                Some(end) => timeout_at(end, self.source.recv()).await.unwrap_or(None),
            };
            end.get_or_insert_with(|| Instant::now() + WINDOW_TIME_MAX);
            match batch {
                Some(Ok(batch)) => {
                    bytes += batch.iter().map(Record::memory_bytes).sum::<usize>();
                    records.extend(batch);
                }
                Some(Err(failure)) => self.failure = Some(failure),
                None => break,
            }
        }
        records
    }
}

/// The last record of each key, in key order.
fn sorted(mut records: Vec<Record>) -> Vec<Record> {
    // The sort is stable, and the first of equal neighbours is kept.
    records.reverse();
    records.sort_by(|a, b| a.key.cmp(&b.key));
    records.dedup_by(|a, b| a.key == b.key);
    records
}
