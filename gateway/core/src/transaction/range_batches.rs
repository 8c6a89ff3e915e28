//! Executes steps on many keys, in batches that each lie in one range.
//!
//! The keys are divided again when ranges change.

use super::batch_size::{BatchLimits, BatchSize};
use super::steps::execute_step;
use crate::dispatch::{Dispatcher, KeyBound, StepError, TransactionStep};
use crate::errors::Failure;
use crate::routing::KeyPosition;
use bytes::Bytes;
use futures::stream::{FuturesOrdered, FuturesUnordered, StreamExt as _};
use rangedb_proto::internal::v1::TransactionStepResult;
use rangedb_proto::internal::v1::transaction_step::Kind;
use rangedb_service::Budget;
use rangedb_types::{Span, is_before_end, reaches};
use tokio::time::Instant;

/// Limits of a batch of a small transaction. Each batch is one round of consensus.
const SMALL_BATCH: BatchLimits = BatchLimits { bytes: 1 << 20, keys: 256 };
/// A call starts further batches while it has fewer bytes and keys than this in flight. The limits are high enough for
/// an async commit to send all prewrites at once.
const IN_FLIGHT: BatchLimits = BatchLimits { bytes: 8 << 20, keys: 2048 };
/// Each batch counts as at least this many keys, which limits the batches in flight to 256.
const BATCH_KEYS_MIN: usize = 8;
/// Maximum number of steps over spans in flight. It is lower than for keys, because each may scan or write a whole page.
const SPAN_STEPS_MAX: usize = 64;
/// Dividing keys into batches yields to other tasks after this many keys.
const KEYS_PER_YIELD: usize = 512;
/// How often keys, or parts of a span, are divided again because ranges changed.
const REGROUPINGS_MAX: usize = 64;

/// An item of a step, which has a key.
pub trait Keyed: Sync {
    fn key(&self) -> &Bytes;
    fn byte_size(&self) -> usize;
}

impl Keyed for Bytes {
    fn key(&self) -> &Bytes {
        self
    }

    fn byte_size(&self) -> usize {
        self.len()
    }
}

/// Divides keys by range, according to cached routes.
struct Batcher<'a> {
    dispatcher: &'a Dispatcher,
    deadline: Instant,
    /// The end key of the range of the previous batch. It saves a route lookup if the next batch lies in the same
    /// range.
    end: Option<Bytes>,
}

impl<'a> Batcher<'a> {
    const fn new(dispatcher: &'a Dispatcher, deadline: Instant) -> Self {
        Self { dispatcher, deadline, end: None }
    }

    /// The length of the next batch: how many of `wanted` it contains. `wanted` holds indexes into `items`, which are
    /// sorted by key, and is not empty.
    async fn next_batch<T: Keyed>(
        &mut self,
        items: &[T],
        wanted: &[usize],
        limits: BatchLimits,
    ) -> Result<usize, Failure> {
        let first = items[wanted[0]].key();
        let end = match self.end.take() {
            Some(end) if is_before_end(first, &end) => end,
            _ => self.dispatcher.range_end(&KeyPosition::At(first.clone()), self.deadline).await?,
        };
        let mut bytes = 0;
        let fits = |index: &&usize| {
            let item = &items[**index];
            bytes += item.byte_size();
            bytes <= limits.bytes && is_before_end(item.key(), &end)
        };
        let count = wanted.iter().take(limits.keys).take_while(fits).count();
        self.end = Some(end);
        // A single item may exceed the limits.
        Ok(count.max(1))
    }

    /// Divides all of `wanted` into small batches.
    async fn all_batches<T: Keyed>(
        &mut self,
        items: &[T],
        mut wanted: &[usize],
    ) -> Result<Vec<Vec<usize>>, Failure> {
        let (mut parts, mut keys) = (Vec::new(), 0);
        while !wanted.is_empty() {
            let (part, rest) = wanted.split_at(self.next_batch(items, wanted, SMALL_BATCH).await?);
            parts.push(part.to_vec());
            wanted = rest;
            keys += part.len();
            if keys >= KEYS_PER_YIELD {
                // Yield, so that dividing a large transaction does not starve the other tasks of this thread.
                tokio::task::yield_now().await;
                keys = 0;
            }
        }
        Ok(parts)
    }
}

/// How many of the sorted `items` fit into the first batch, which lies in the range of the first key.
pub(super) async fn first_batch<T: Keyed>(
    dispatcher: &Dispatcher,
    items: &[T],
    deadline: Instant,
) -> Result<usize, Failure> {
    let all: Vec<_> = (0..items.len()).collect();
    let limits = if is_large(items, &all) {
        BatchSize::new(dispatcher.nodes.longest_round_trip()).limits()
    } else {
        SMALL_BATCH
    };
    Batcher::new(dispatcher, deadline).next_batch(items, &all, limits).await
}

/// As [`first_batch`], regardless of pacing.
pub(super) async fn next_batch<T: Keyed>(
    dispatcher: &Dispatcher,
    items: &[T],
    deadline: Instant,
) -> Result<usize, Failure> {
    let first: Vec<_> = (0..items.len().min(SMALL_BATCH.keys)).collect();
    Batcher::new(dispatcher, deadline).next_batch(items, &first, SMALL_BATCH).await
}

/// The indexes of all items, in small batches.
pub(super) async fn small_batches<T: Keyed>(
    dispatcher: &Dispatcher,
    items: &[T],
    deadline: Instant,
) -> Result<Vec<Vec<usize>>, Failure> {
    let all: Vec<_> = (0..items.len()).collect();
    Batcher::new(dispatcher, deadline).all_batches(items, &all).await
}

/// True if the wanted writes are so large or so many that they should be paced: see `batch_size`.
pub(super) fn is_large<T: Keyed>(items: &[T], wanted: &[usize]) -> bool {
    let bytes = wanted.iter().map(|index| items[*index].byte_size()).sum::<usize>();
    bytes > SMALL_BATCH.bytes || wanted.len() > IN_FLIGHT.keys
}

/// As [`for_each_batch`], for all of the sorted `keys`. Bare keys add little to the Raft log, so they are not paced.
pub(super) async fn for_each_key_batch(
    dispatcher: &Dispatcher,
    keys: &[Bytes],
    budget: Budget,
    step: &(dyn Fn(Vec<Bytes>) -> Kind + Sync),
) -> Result<Results, Failure> {
    let step = |part: &[usize]| step(part.iter().map(|at| keys[*at].clone()).collect());
    let all = (0..keys.len()).collect();
    let (results, done) = for_each_batch(dispatcher, keys, all, false, budget, &step).await;
    done.map(|()| results)
}

/// Executes a step for every batch, and divides a batch again if its range has changed. Without `is_paced`, even the
/// batches of large writes are sent concurrently.
///
/// Starts no further batch after a failure, but returns the results so far. Other batches may have been executed too.
pub(super) async fn for_each_batch<T: Keyed>(
    dispatcher: &Dispatcher,
    items: &[T],
    wanted: Vec<usize>,
    is_paced: bool,
    budget: Budget,
    step: &(dyn Fn(&[usize]) -> Kind + Sync),
) -> (Results, Result<(), Failure>) {
    let steps = BatchRunner { dispatcher, items, budget, step };
    let mut results = Vec::new();
    let done = if is_paced && is_large(items, &wanted) {
        Box::pin(steps.run_paced(&wanted, &mut results)).await
    } else {
        steps.run_concurrently(wanted, &mut results).await
    };
    (results, done)
}

/// The implementation of [`for_each_batch`].
struct BatchRunner<'a, T> {
    dispatcher: &'a Dispatcher,
    items: &'a [T],
    budget: Budget,
    step: &'a (dyn Fn(&[usize]) -> Kind + Sync),
}

pub(super) type Results = Vec<(Vec<usize>, TransactionStepResult)>;

fn keys_of(part: &[usize]) -> usize {
    part.len().max(BATCH_KEYS_MIN)
}

impl<T: Keyed> BatchRunner<'_, T> {
    fn bytes_of(&self, part: &[usize]) -> usize {
        part.iter().map(|at| self.items[*at].byte_size()).sum()
    }

    async fn run_concurrently(
        &self,
        wanted: Vec<usize>,
        done: &mut Results,
    ) -> Result<(), Failure> {
        let mut left = wanted;
        for _ in 0..REGROUPINGS_MAX {
            let parts = Batcher::new(self.dispatcher, self.budget.deadline)
                .all_batches(self.items, &left)
                .await?;
            left = self.run_all(parts, done).await?;
            if left.is_empty() {
                return Ok(());
            }
            left.sort_unstable();
        }
        Err(StepError::SeveralRanges.into())
    }

    /// Executes batches concurrently, within [`IN_FLIGHT`]. Returns the indexes of the items that must be divided again
    /// because their ranges have changed.
    async fn run_all(
        &self,
        parts: Vec<Vec<usize>>,
        done: &mut Results,
    ) -> Result<Vec<usize>, Failure> {
        let (mut parts, mut running) = (parts.into_iter(), FuturesUnordered::new());
        let (mut keys, mut bytes, mut left) = (0, 0, Vec::new());
        loop {
            while keys < IN_FLIGHT.keys
                && bytes < IN_FLIGHT.bytes
                && let Some(part) = parts.next()
            {
                (keys, bytes) = (keys + keys_of(&part), bytes + self.bytes_of(&part));
                running.push(async move { (self.execute(&part).await, part) });
            }
            let Some((result, part)) = running.next().await else { return Ok(left) };
            (keys, bytes) = (keys - keys_of(&part), bytes - self.bytes_of(&part));
            match result {
                Err(StepError::SeveralRanges) => left.extend(part),
                result => done.push((part, result?)),
            }
        }
    }

    /// Executes batches in rounds whose size follows from the time of the earlier ones.
    async fn run_paced(&self, mut left: &[usize], done: &mut Results) -> Result<(), Failure> {
        let mut batch_size = BatchSize::new(self.dispatcher.nodes.longest_round_trip());
        while !left.is_empty() {
            let mut batcher = Batcher::new(self.dispatcher, self.budget.deadline);
            let (mut parts, mut keys, mut bytes) = (Vec::new(), 0, 0);
            while !left.is_empty() && keys < IN_FLIGHT.keys && batch_size.has_room(keys, bytes) {
                let count = batcher.next_batch(self.items, left, batch_size.limits()).await?;
                let (part, rest) = left.split_at(count);
                (keys, bytes, left) = (keys + keys_of(part), bytes + self.bytes_of(part), rest);
                parts.push(part.to_vec());
            }
            let begun = Instant::now();
            let mut moved = self.run_all(parts, done).await?;
            moved.sort_unstable();
            self.run_concurrently(moved, done).await?;
            batch_size.record(begun.elapsed());
        }
        Ok(())
    }

    async fn execute(&self, part: &[usize]) -> Result<TransactionStepResult, StepError> {
        let key = |index: usize| self.items[index].key().clone();
        let (first, last) = (key(part[0]), key(part[part.len() - 1]));
        let step =
            TransactionStep { first, upper: KeyBound::Included(last), kind: (self.step)(part) };
        execute_step(self.dispatcher, step, self.budget).await
    }
}

/// Executes a step in every range of every span, concurrently. Returns the first failure in the order of the spans;
/// later steps may have been executed.
pub(super) async fn for_each_range(
    dispatcher: &Dispatcher,
    spans: &[Span<Bytes>],
    budget: Budget,
    step: &(dyn Fn(&Bytes, &Bytes) -> Kind + Sync),
) -> Result<(), Failure> {
    for spans in spans.chunks(KEYS_PER_YIELD) {
        let mut running = FuturesOrdered::new();
        for part in cut_at_ranges(dispatcher, spans, budget.deadline).await? {
            running.push_back(for_each_page(dispatcher, part, budget, step));
            if running.len() == SPAN_STEPS_MAX {
                running.next().await.transpose()?;
            }
        }
        while running.next().await.transpose()?.is_some() {}
    }
    Ok(())
}

async fn cut_at_ranges(
    dispatcher: &Dispatcher,
    spans: &[Span<Bytes>],
    deadline: Instant,
) -> Result<Vec<Span<Bytes>>, Failure> {
    let mut parts = Vec::new();
    for span in spans {
        let mut start = span.start.clone();
        loop {
            let end = dispatcher.range_end(&KeyPosition::At(start.clone()), deadline).await?;
            if reaches(&end, &span.end) {
                break;
            }
            parts.push(Span { start, end: end.clone() });
            start = end;
        }
        parts.push(Span { start, end: span.end.clone() });
    }
    Ok(parts)
}

/// Executes a step for one page of a span after the other, also if its range is split meanwhile.
async fn for_each_page(
    dispatcher: &Dispatcher,
    Span { mut start, end }: Span<Bytes>,
    budget: Budget,
    step: &(dyn Fn(&Bytes, &Bytes) -> Kind + Sync),
) -> Result<(), Failure> {
    let mut regroupings = 0;
    loop {
        let range_end =
            dispatcher.range_end(&KeyPosition::At(start.clone()), budget.deadline).await?;
        let is_last = reaches(&range_end, &end);
        let part_end = if is_last { end.clone() } else { range_end };
        let upper = KeyBound::Excluded(part_end.clone());
        let step = TransactionStep { first: start.clone(), upper, kind: step(&start, &part_end) };
        match execute_step(dispatcher, step, budget).await {
            Ok(TransactionStepResult { resume: Some(resume), .. }) => start = resume,
            Ok(_) if is_last => return Ok(()),
            Ok(_) => start = part_end,
            Err(StepError::SeveralRanges) if regroupings < REGROUPINGS_MAX => regroupings += 1,
            Err(error) => return Err(error.into()),
        }
    }
}
