//! Sorts the records of a source in windows of bounded size.
//!
//! Invariants: a window has consecutive records of the file, and of each key the last one; one window is read while
//! another one is consumed, and no more are in memory.

use super::resume::{Digest, Progress};
use super::source::Batches;
use crate::support::exit::Failure;
use crate::support::user_file::try_blocking;
use bytes::Bytes;
use rangedb_cli_formats::Record;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The size of the first window. Each further one is four times as large, so that writing begins early.
pub const WINDOW_BYTES_MIN: usize = 1 << 20;
pub const WINDOW_BYTES_MAX: usize = 32 << 20;
/// A window ends this long after its first record, so that the records of a slow pipe are written.
const WINDOW_TIME_MAX: Duration = Duration::from_secs(1);

/// Consecutive records of the file.
#[derive(Debug)]
pub struct ImportWindow {
    /// Sorted by key, without duplicates, not empty.
    pub records: Vec<Record>,
    /// The progress of the import once they are written.
    pub progress: Progress,
    /// No key in the file was smaller than the one before it.
    pub was_in_order: bool,
}

/// The windows of a source.
pub struct Windows {
    source: Batches,
    /// The number, the digest and the last key of the records that were read.
    records: u64,
    digest: Digest,
    last_key: Bytes,
    /// The windows that were read and not consumed.
    ready: VecDeque<ImportWindow>,
    next_bytes: usize,
    bytes_max: usize,
    /// The error of the source, which follows the records before it.
    failure: Option<Failure>,
}

impl Windows {
    /// `source` begins after `done` records, which have `digest`.
    pub fn new(source: Batches, done: u64, digest: Digest, bytes_max: usize) -> Self {
        let (last_key, ready, next_bytes) = (Bytes::new(), VecDeque::new(), WINDOW_BYTES_MIN);
        Self {
            source,
            records: done,
            digest,
            last_key,
            ready,
            next_bytes,
            bytes_max,
            failure: None,
        }
    }

    /// Passes windows to `take` until the source ends or fails, or `take` gives one back. That one stays the next.
    pub async fn consume(
        &mut self,
        mut take: impl AsyncFnMut(ImportWindow) -> Result<Option<ImportWindow>, Failure>,
    ) -> Result<(), Failure> {
        self.read_ahead().await?;
        while let Some(window) = self.ready.pop_front() {
            if let (Some(window), ()) = tokio::try_join!(take(window), self.read_ahead())? {
                self.ready.push_front(window);
                break;
            }
        }
        Ok(())
    }

    /// True if [`Self::consume`] has left windows.
    pub fn has_more(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the error that has ended the source.
    pub fn finish(self) -> Result<(), Failure> {
        self.failure.map_or(Ok(()), Err)
    }

    async fn read_ahead(&mut self) -> Result<(), Failure> {
        if self.has_more() {
            return Ok(());
        }
        let records = self.collect().await;
        let Some(last) = records.last() else { return Ok(()) };
        let key_before = std::mem::replace(&mut self.last_key, last.key.clone());
        self.records += records.len() as u64;
        let before = self.digest;
        let (digest, was_in_order, records) = try_blocking(move || {
            let keys = std::iter::once(&key_before).chain(records.iter().map(|it| &it.key));
            Ok((records.iter().fold(before, Digest::with), keys.is_sorted(), sorted(records)))
        })
        .await?;
        self.digest = digest;
        let progress = Progress::new(self.records, digest);
        self.ready.push_back(ImportWindow { records, progress, was_in_order });
        Ok(())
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
