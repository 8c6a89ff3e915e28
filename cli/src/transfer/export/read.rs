//! Reads the records of an export in key order, from several ranges or slices at a time.
//!
//! Invariants: all parts are read at one version; a part that has read ahead as far as it may closes its stream, so
//! that it takes no share of the connection from the part that is being written.

use super::target::Batch;
use crate::support::connect;
use crate::support::exit::Failure;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use indicatif::ProgressBar;
use rangedb_cli_formats::{MapToVec as _, Record};
use rangedb_client::{Client, Entries, Entry, Error, RangeQuery, Version};
use rangedb_host::boxed;
use rangedb_proto::v1::ListRangesRequest;
use rangedb_types::is_before_end;
use std::collections::VecDeque;
use tokio::sync::mpsc;

/// A batch that takes this much memory is full.
const BATCH_BYTES: usize = 256 << 10;
/// How many parts read ahead of the one that is being written, and how much memory each may fill.
const PARTS_AHEAD_MAX: usize = 2;
const PART_BYTES_MAX: usize = 48 << 20;
/// The last part has all further ranges.
const PARTS_MAX: usize = 100_000;
/// A read that breaks off this many times without a new record fails.
const ATTEMPTS_MAX: u32 = 5;

/// The keys of an export, and how many were read.
pub struct Scan {
    pub start: Bytes,
    pub end: Bytes,
    /// Zero until a hold or the first page has chosen one.
    pub version: Version,
    pub drop_ttl: bool,
    pub records: u64,
    /// Total size of the keys and values.
    pub bytes: u64,
}

impl Scan {
    /// Sends all records, and then an empty last batch. Ends early without an error if the writer has failed.
    pub async fn read_all(
        &mut self,
        client: &Client,
        sender: &mpsc::Sender<Batch>,
        bar: &ProgressBar,
    ) -> Result<(), Failure> {
        let mut parts = self.parts(client).await.into_iter();
        let mut part = parts.next().expect("there is at least one part");
        // Dropping a handle ends its task.
        let mut ahead = VecDeque::new();
        loop {
            for later in parts.by_ref().take(PARTS_AHEAD_MAX - ahead.len()) {
                let (reading, handle) = later.read_ahead().remote_handle();
                tokio::spawn(boxed(reading));
                ahead.push_back(handle);
            }
            while let Some(records) = part.next_batch().await? {
                self.records += records.len() as u64;
                self.bytes +=
                    records.iter().map(|it| (it.key.len() + it.value.len()) as u64).sum::<u64>();
                bar.set_message(self.records.to_string());
                bar.set_position(self.bytes);
                if sender.send(Batch { records, is_last: false }).await.is_err() {
                    return Ok(());
                }
            }
            self.version = part.version;
            let Some(next) = ahead.pop_front() else { break };
            part = next.await;
        }
        // The writer reports its own failure.
        let _ = sender.send(Batch { records: Vec::new(), is_last: true }).await;
        Ok(())
    }

    /// One part for each slice. Only one if the version is not known yet, or the user may not list ranges.
    async fn parts(&self, client: &Client) -> Vec<Part> {
        let mut bounds = vec![self.start.clone()];
        let mut more = !self.version.is_zero();
        while more && bounds.len() < PARTS_MAX {
            let (known, start) = (bounds.len(), bounds[bounds.len() - 1].clone());
            let request =
                ListRangesRequest { start, end: self.end.clone(), limit: 0, with_slices: true };
            let request = connect::request(request, client.options().timeout);
            let Ok(page) = client.admin().list_ranges(request).await else { break };
            let page = page.into_inner();
            let mut ends = page.slice_bounds;
            ends.extend(page.ranges.into_iter().map(|range| range.end));
            ends.sort_unstable();
            for end in ends {
                if end > bounds[bounds.len() - 1] && is_before_end(&end, &self.end) {
                    bounds.push(end);
                }
            }
            more = page.more && bounds.len() > known;
        }
        bounds.push(self.end.clone());
        let part = |bounds: &[Bytes]| Part {
            client: client.clone(),
            start: bounds[0].clone(),
            end: bounds[1].clone(),
            version: self.version,
            drop_ttl: self.drop_ttl,
            has_records: false,
            is_read: false,
            entries: None,
            batches: VecDeque::new(),
        };
        bounds.windows(2).map_to_vec(part)
    }
}

/// The read of consecutive keys.
struct Part {
    client: Client,
    /// The first key, and later the last one that was read.
    start: Bytes,
    end: Bytes,
    version: Version,
    drop_ttl: bool,
    has_records: bool,
    is_read: bool,
    entries: Option<Entries>,
    /// What was read and not returned yet.
    batches: VecDeque<Vec<Record>>,
}

impl Part {
    /// An error only ends reading ahead. [`Self::next_batch`] tries again and reports it.
    async fn read_ahead(mut self) -> Self {
        let mut bytes = 0;
        while !self.is_read && bytes < PART_BYTES_MAX && self.read_batch().await.is_ok() {
            bytes +=
                self.batches.back().into_iter().flatten().map(Record::memory_bytes).sum::<usize>();
        }
        self.entries = None;
        self
    }

    async fn next_batch(&mut self) -> Result<Option<Vec<Record>>, Error> {
        let mut attempts = 0;
        while self.batches.is_empty() && !self.is_read {
            let Err(error) = self.read_batch().await else { continue };
            attempts += 1;
            // The client waits and retries for its whole timeout when it opens a read.
            let may_pass = matches!(
                error,
                Error::Unavailable { .. }
                    | Error::NoGateway { .. }
                    | Error::Overloaded { .. }
                    | Error::QuotaExceeded { .. }
            );
            if !may_pass || attempts == ATTEMPTS_MAX {
                return Err(error);
            }
        }
        Ok(self.batches.pop_front())
    }

    /// Adds a batch, unless there are no more records. Those before an error are kept.
    async fn read_batch(&mut self) -> Result<(), Error> {
        let mut records = Vec::new();
        let result = self.read_into(&mut records).await;
        if let Some(last) = records.last() {
            (self.start, self.has_records) = (last.key.clone(), true);
            self.batches.push_back(records);
        }
        result
    }

    async fn read_into(&mut self, records: &mut Vec<Record>) -> Result<(), Error> {
        let mut entries = match self.entries.take() {
            Some(entries) => entries,
            None => {
                let query = RangeQuery::between(self.start.clone(), self.end.clone());
                self.client.range(query.at(self.version)).await?
            }
        };
        if self.version.is_zero() {
            self.version = entries.version();
        }
        let mut bytes = 0;
        while bytes < BATCH_BYTES {
            let Some(Entry { key, value, expires_in, .. }) = entries.next().await.transpose()?
            else {
                self.is_read = true;
                return Ok(());
            };
            // A continued read begins with the last key of the one before.
            if !(self.has_records && records.is_empty() && key == self.start) {
                let record = Record { key, value, ttl: expires_in.filter(|_| !self.drop_ttl) };
                bytes += record.memory_bytes();
                records.push(record);
            }
        }
        self.entries = Some(entries);
        Ok(())
    }
}
