//! Reads the records of a file ahead on a separate thread.
//!
//! Invariant: at most [`BATCHES_AHEAD_MAX`] batches of about [`BATCH_BYTES`] are buffered.

use super::repeats::{KeyHashes, Repeats};
use super::resume::{Digest, Progress};
use crate::support::exit::Failure;
use crate::support::user_file::try_blocking;
use bytes::Bytes;
use rangedb_cli_formats::{ReadError, Record, Records, RowCounts};
use serde::Serialize;
use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc;

/// Maximum number of buffered batches.
const BATCHES_AHEAD_MAX: usize = 2;
/// Maximum number of records in a batch.
const BATCH_RECORDS_MAX: usize = 256;
/// A batch with this total size of values is full. A single value may be larger.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum number of skipped records that are remembered as samples.
const SAMPLES_MAX: u64 = 32;

/// Batches of consecutive records. The channel ends with the file or after the first error.
pub type Batches = mpsc::Receiver<Result<Vec<Record>, Failure>>;

/// The records that an earlier run has imported.
#[derive(Debug, Default)]
pub struct Skipped {
    pub digest: Digest,
    /// Evenly spaced keys, each with the digest of its last value.
    pub samples: HashMap<Bytes, Digest>,
}

/// What became of the rows of a file, besides the number of its records.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Tally {
    #[serde(flatten)]
    rows: RowCounts,
    #[serde(flatten)]
    repeats: Repeats,
}

impl fmt::Display for Tally {
    /// The end of a summary.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", self.rows, self.repeats)
    }
}

/// An open file whose form is known.
pub struct Source {
    records: Records,
    keys: KeyHashes,
    /// Set before the batches end.
    pub tally: Arc<OnceLock<Tally>>,
}

impl Source {
    pub fn new(records: Records) -> Self {
        Self { records, keys: KeyHashes::default(), tally: Arc::default() }
    }

    pub fn form(&self) -> String {
        self.records.form()
    }

    /// Skips the records in `done`. Returns `None` for them if the file does not begin with these records.
    pub async fn skip_done(mut self, done: Progress) -> Result<(Self, Option<Skipped>), Failure> {
        try_blocking(move || {
            let skipped = skip(&mut self, &done)?;
            Ok((self, skipped))
        })
        .await
    }

    /// Starts reading.
    pub fn read(self) -> Batches {
        read(self, |Self { records, keys, tally }| {
            tally.get_or_init(|| Tally { rows: records.counts().clone(), repeats: keys.count() });
        })
    }
}

impl Iterator for Source {
    type Item = Result<Record, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.records.next()?.inspect(|record| self.keys.add(&record.key)))
    }
}

/// Reads records on a thread, which ends when the receiver is dropped. It calls `finish` before the channel ends.
pub fn read<R, E>(mut records: R, finish: impl FnOnce(R) + Send + 'static) -> Batches
where
    R: Iterator<Item = Result<Record, E>> + Send + 'static,
    E: Into<Failure>,
{
    let (sender, receiver) = mpsc::channel(BATCHES_AHEAD_MAX);
    let _detached = rangedb_host::blocking(move || {
        let failure = loop {
            let (batch, failure) = next_batch(&mut records);
            // The send fails if the receiver was dropped.
            if batch.is_empty() || sender.blocking_send(Ok(batch)).is_err() || failure.is_some() {
                break failure;
            }
        };
        finish(records);
        if let Some(failure) = failure {
            let _ = sender.blocking_send(Err(failure.into()));
        }
    });
    receiver
}

/// Reads the next batch, and the error that ended it early.
fn next_batch<E>(
    records: &mut impl Iterator<Item = Result<Record, E>>,
) -> (Vec<Record>, Option<E>) {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < BATCH_RECORDS_MAX && bytes < BATCH_BYTES {
        match records.next() {
            Some(Ok(record)) => {
                bytes += record.value.len();
                batch.push(record);
            }
            Some(Err(error)) => return (batch, Some(error)),
            None => break,
        }
    }
    (batch, None)
}

/// As [`Source::skip_done`], for any records.
pub fn skip<E>(
    records: &mut impl Iterator<Item = Result<Record, E>>,
    done: &Progress,
) -> Result<Option<Skipped>, E> {
    let mut skipped = Skipped::default();
    let spacing = done.records.div_ceil(SAMPLES_MAX);
    for left in (0..done.records).rev() {
        let Some(record) = records.next().transpose()? else { return Ok(None) };
        skipped.digest = skipped.digest.with(&record);
        if left == 0 && !done.ends_with(&record.key, skipped.digest) {
            return Ok(None);
        }
        if left.is_multiple_of(spacing) || skipped.samples.contains_key(&record.key) {
            skipped.samples.insert(record.key, Digest::of(&record.value));
        }
    }
    Ok(Some(skipped))
}

#[cfg(test)]
impl Source {
    pub fn of_text(text: &str) -> Self {
        let records = rangedb_cli_formats::read(
            std::io::Cursor::new(text.to_owned()),
            &rangedb_cli_formats::ReadOptions::default(),
        );
        Self::new(records.unwrap())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the key of the first record and the number of records.
    async fn read(source: Source) -> Result<(Bytes, usize), Failure> {
        let (mut batches, mut records) = (source.read(), Vec::new());
        while let Some(batch) = batches.recv().await {
            records.extend(batch?);
        }
        Ok((records.first().map(|record| record.key.clone()).unwrap_or_default(), records.len()))
    }

    fn lines(count: usize) -> String {
        (0..count).map(|number| format!("k{number}\tv\n")).collect()
    }

    fn progress(count: usize) -> Progress {
        let records = Source::of_text(&lines(count)).records;
        let digest = records.fold(Digest::default(), |digest, it| digest.with(&it.unwrap()));
        Progress::new(count as u64, digest)
    }

    #[tokio::test]
    async fn every_record_comes_once() {
        assert_eq!(read(Source::of_text(&lines(1000))).await.unwrap(), ("k0".into(), 1000));
        assert_eq!(read(Source::of_text("")).await.unwrap(), ("".into(), 0));
    }

    #[tokio::test]
    async fn a_resumed_import_skips_acknowledged_records() {
        let (source, skipped) =
            Source::of_text(&lines(1000)).skip_done(progress(600)).await.unwrap();
        let samples = skipped.unwrap().samples;
        assert_eq!((samples.len(), samples[&b"k599"[..]]), (32, Digest::of(b"v")));
        assert_eq!(read(source).await.unwrap(), ("k600".into(), 400));
    }

    #[tokio::test]
    async fn the_state_of_another_file_is_refused() {
        let edited = lines(1000).replace("k7\tv", "k7\tw");
        for text in [lines(599), lines(1000).replace('k', "l"), edited] {
            assert!(Source::of_text(&text).skip_done(progress(600)).await.unwrap().1.is_none());
        }
    }

    #[tokio::test]
    async fn records_before_a_bad_line_are_delivered() {
        let mut batches = Source::of_text(&(lines(3) + "bad\n" + &lines(3))).read();
        assert_eq!(batches.recv().await.unwrap().unwrap().len(), 3);
        let error = batches.recv().await.unwrap().unwrap_err();
        assert!(error.message.starts_with("line 4: "), "{error}");
    }
}
