//! A workload that records every acknowledged write: writers with unique values, readers of all keys, and a check
//! of the final state.
//!
//! Every key has one writer, which writes it step by step. A write with an unknown outcome is resolved by
//! CommitStatus before the key's next step. So the possible values of a key are known at any time: the state after
//! any step from the last one resolved when a read began to the last one begun when it ended.

mod history;
mod pauses;
mod reader;
mod verify;
mod writer;

pub use history::{Outcome, WriteStep};
pub use pauses::{Resumption, format_times, percentile_ms};
pub use verify::FinishedWorkload;

use anyhow::{Context as _, Result};
use history::Keys;
use pauses::AcknowledgedWrites;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rangedb_client::{Client, Options};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Timeout of one call. Longer than any accepted pause, so that most outcomes are known.
const CALL_TIMEOUT: Duration = Duration::from_secs(6);

/// The load that a workload generates.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    pub writers: usize,
    pub keys_per_writer: usize,
    pub readers: usize,
    /// Share of deletions among the writes, in thousandths.
    pub deletes_per_mille: u32,
    pub value_bytes: usize,
    /// Writers use a Pipeline stream instead of unary calls.
    pub pipeline: bool,
    pub seed: u64,
}

impl Profile {
    /// The profile for tests of faults.
    pub const fn new(seed: u64) -> Self {
        Self {
            writers: 8,
            keys_per_writer: 12,
            readers: 2,
            deletes_per_mille: 150,
            value_bytes: 64,
            pipeline: false,
            seed,
        }
    }
}

/// A running workload.
pub struct Workload {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<Result<()>>>,
}

struct Shared {
    profile: Profile,
    keys: Keys,
    acknowledged: AcknowledgedWrites,
    reads: AtomicUsize,
    reads_refused: AtomicUsize,
    stop: CancellationToken,
}

impl Workload {
    /// Starts the workload against these gateways; each client prefers another one.
    pub async fn start(endpoints: &[String], profile: Profile) -> Result<Self> {
        let shared = Arc::new(Shared {
            profile,
            keys: Keys::new(profile.writers * profile.keys_per_writer),
            acknowledged: AcknowledgedWrites::new(profile.writers),
            reads: AtomicUsize::new(0),
            reads_refused: AtomicUsize::new(0),
            stop: CancellationToken::new(),
        });
        let mut tasks = Vec::new();
        for number in 0..profile.writers + profile.readers {
            let client = client(endpoints, number).await?;
            let random = StdRng::seed_from_u64(profile.seed.wrapping_add(number as u64));
            let shared = Arc::clone(&shared);
            tasks.push(if number < profile.writers {
                tokio::spawn(writer::run(shared, client, number, random))
            } else {
                tokio::spawn(reader::run(shared, client, random))
            });
        }
        Ok(Self { shared, tasks })
    }

    /// The number of writes acknowledged so far.
    pub fn acknowledged(&self) -> usize {
        self.shared.acknowledged.count()
    }

    /// The numbers of successful reads, and of reads that failed in spite of retries.
    pub fn reads(&self) -> (usize, usize) {
        let read = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
        (read(&self.shared.reads), read(&self.shared.reads_refused))
    }

    /// Waits until every writer has had a write acknowledged that it began after `since`.
    pub async fn wait_until_resumed(&self, since: Instant, limit: Duration) -> Result<Resumption> {
        self.shared.acknowledged.wait_until_resumed(since, limit).await
    }

    /// The latencies of the writes acknowledged between two moments.
    pub fn latencies(&self, from: Instant, to: Instant) -> Vec<Duration> {
        self.shared.acknowledged.latencies(from, to)
    }

    /// The longest time without an acknowledgement between two moments.
    pub fn longest_pause(&self, from: Instant, to: Instant) -> Duration {
        self.shared.acknowledged.longest_pause(from, to)
    }

    /// Stops the workload; every open write is resolved first. Fails if a reader or writer has found a violation.
    pub async fn stop(self) -> Result<FinishedWorkload> {
        self.shared.stop.cancel();
        for task in self.tasks {
            task.await.context("a task of the workload panicked")??;
        }
        Ok(FinishedWorkload::new(self.shared))
    }
}

async fn client(endpoints: &[String], number: usize) -> Result<Client> {
    let mut endpoints = endpoints.to_vec();
    let preferred = number % endpoints.len();
    endpoints.rotate_left(preferred);
    let options = Options { timeout: CALL_TIMEOUT, prefer_first: true, ..Options::default() };
    Ok(Client::connect_with(endpoints, options).await?)
}
