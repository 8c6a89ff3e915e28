//! Closes and writes the keys that a restore or a rewind replaces.
//!
//! Invariant: every batch is a sorted run whose snapshot lies within the lease of the job. A gateway that takes the job
//! over writes the keys of all unfinished batches again, above that snapshot. So a late batch of its predecessor is either
//! overwritten or refused as a write conflict.

use super::read_back;
use super::run::{Activity, Run};
use crate::closed::CLOSING_TIME;
use crate::runner::scan::Entries;
use crate::runner::{JobError, Retries, deadline};
use futures::future::ready;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use rangedb_backup::{Entry, EntryKind};
use rangedb_gateway_core::reads::ttl_ms;
use rangedb_gateway_core::routing::KeyPosition;
use rangedb_gateway_core::transaction::{
    Keyed as _, RUN_BYTES_MAX, RUN_KEYS_MAX, Write, WriteOp, await_earlier_writes, await_guards,
    write_runs,
};
use rangedb_jobs::backup::{JobState, Task};
use rangedb_types::bandwidth::transfer_time;
use rangedb_types::limits::TTL_MS_NEVER;
use rangedb_types::{Span, Timestamp, is_before_end};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Limits of a small batch. A single value may be larger.
const SMALL_BATCH_KEYS_MAX: usize = 256;
const SMALL_BATCH_BYTES_MAX: u64 = 512 << 10;
/// A bandwidth is divided into at least so many large batches a second, so that the job keeps to it evenly.
const BATCHES_PER_SECOND_MIN: u64 = 4;
const CONCURRENT_BATCHES_MAX: usize = 4;
/// How long a batch waits for space in a key space, and the pause between its attempts. Nodes measure deletes much sooner.
const FULL_TIME_MAX: Duration = Duration::from_secs(20);
const FULL_PAUSE: Duration = Duration::from_millis(250);

/// What a write does about a full key space. A put needs space for its whole value, also if it replaces one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WhenFull {
    /// Returns `KeyspaceFull`, so that the caller can delete the values that it replaces.
    Return,
    /// These values are deleted. Fails the job unless space becomes free soon.
    Wait,
}

/// Closes the target to applications. Afterwards only this job, expiry and eviction change `spans`, the parts that it
/// will write. Every attempt repeats this, because the target may have been closed without waiting for the nodes.
pub(super) async fn close(run: &Run, spans: &[Span]) -> Result<(), JobError> {
    run.update(|progress| progress.closed = true);
    run.report(JobState::Running).await?;
    let gateways_know = tokio::time::sleep(CLOSING_TIME);
    // A node that does not confirm the guard learns of it with its next timestamp, and then refuses writes.
    await_guards(&run.jobs.placement, deadline()).await?;
    for span in spans {
        drain(run, span.clone()).boxed().await?;
    }
    // Only gateways refuse reads and watches.
    if !run.progress().has_written {
        gateways_know.await;
    }
    Ok(())
}

/// Waits for the writes that have passed before the guard. Each range has its own time limit.
async fn drain(run: &Run, mut rest: Span) -> Result<(), JobError> {
    let dispatcher = &run.jobs.dispatcher;
    loop {
        let end =
            dispatcher.range_end(&KeyPosition::At(rest.start.clone().into()), deadline()).await?;
        if end.is_empty() || !rest.contains(&end) {
            return Ok(await_earlier_writes(dispatcher, &rest, deadline()).await?);
        }
        let start = std::mem::replace(&mut rest.start, end.to_vec());
        await_earlier_writes(dispatcher, &Span { start, end: end.to_vec() }, deadline()).await?;
    }
}

/// From here on, a failure of the job leaves the target closed.
pub(super) async fn begin_writing(run: &Run) -> Result<(), JobError> {
    run.update(|progress| progress.has_written = true);
    run.report(JobState::Running).await
}

/// Writes puts and deletes, and returns their number. Keys get the time to live that they had at `moment`.
pub(super) async fn write(
    run: &Run,
    entries: Entries<'_>,
    moment: Timestamp,
    when_full: WhenFull,
) -> Result<u64, JobError> {
    // Small batches need less free space in a quota beside the values that they replace.
    let may_be_large = matches!(run.job.task, Task::Restore(_)) && when_full == WhenFull::Return;
    let bytes_max = if may_be_large {
        large_batch_bytes(run.job.bytes_per_second)
    } else {
        SMALL_BATCH_BYTES_MAX
    };
    let keys_max =
        if bytes_max > SMALL_BATCH_BYTES_MAX { RUN_KEYS_MAX } else { SMALL_BATCH_KEYS_MAX };
    let batcher = Batcher { run, entries: entries.fuse().boxed(), keys_max, bytes_max, next: None };
    let batches = stream::try_unfold(batcher, Batcher::next_batch).boxed();
    let written = batches.map_ok(|batch| write_batch(run, batch, moment, when_full));
    let written = written.try_buffer_unordered(CONCURRENT_BATCHES_MAX);
    written.try_fold(0, |sum, keys| ready(Ok(sum + keys))).boxed().await
}

/// The largest batch that a bandwidth allows; 0 is no limit. Nodes ingest only large runs as files. Smaller ones pass
/// through their write buffers and compactions, whose backlog slows the job down.
fn large_batch_bytes(bytes_per_second: u64) -> u64 {
    match bytes_per_second {
        0 => RUN_BYTES_MAX as u64,
        bytes => {
            (bytes / BATCHES_PER_SECOND_MIN).clamp(SMALL_BATCH_BYTES_MAX, RUN_BYTES_MAX as u64)
        }
    }
}

/// Deletes the keys of entries, and returns their number.
pub(super) async fn delete(run: &Run, entries: Entries<'_>) -> Result<u64, JobError> {
    let deletes = entries.map_ok(|entry| Entry::delete(entry.key)).boxed();
    write(run, deletes, Timestamp::ZERO, WhenFull::Return).await
}

/// Divides entries into batches that each lie in one range, according to cached routes.
struct Batcher<'a> {
    run: &'a Run,
    entries: Entries<'a>,
    keys_max: usize,
    bytes_max: u64,
    /// The entry that did not fit into the last batch.
    next: Option<Entry>,
}

impl Batcher<'_> {
    async fn next_batch(mut self) -> Result<Option<(Vec<Entry>, Self)>, JobError> {
        if self.next.is_none() {
            self.next = self.entries.try_next().await?;
        }
        let Some(first) = self.next.take() else { return Ok(None) };
        let position = KeyPosition::At(first.key.clone());
        let end = self.run.jobs.dispatcher.range_end(&position, deadline()).await?;
        let (mut bytes, mut batch) = (first.size_bytes(), vec![first]);
        while let Some(entry) = self.entries.try_next().await? {
            bytes += entry.size_bytes();
            let is_outside = !is_before_end(&entry.key, &end);
            if is_outside || bytes > self.bytes_max || batch.len() == self.keys_max {
                self.next = Some(entry);
                break;
            }
            batch.push(entry);
        }
        Ok(Some((batch, self)))
    }
}

fn to_write(entry: Entry, moment: Timestamp) -> Write {
    let has_expired = (1..=moment.0).contains(&entry.expiry_version);
    if entry.kind() != EntryKind::Put || has_expired {
        return Write { key: entry.key, write_op: WriteOp::Delete, ttl_ms: 0 };
    }
    let ttl_ms = match entry.expiry_version {
        0 => TTL_MS_NEVER,
        expiry => ttl_ms(expiry, || moment),
    };
    Write { key: entry.key, write_op: WriteOp::Put(entry.value), ttl_ms }
}

async fn write_batch(
    run: &Run,
    batch: Vec<Entry>,
    moment: Timestamp,
    when_full: WhenFull,
) -> Result<u64, JobError> {
    let writes: Vec<_> = batch.into_iter().map(|entry| to_write(entry, moment)).collect();
    let bytes: usize = writes.iter().map(Write::byte_size).sum();
    run.throttle(bytes as u64).await;
    run.yield_to_backlog(&writes).await;
    let (mut retries, mut full_since, mut may_be_written) = (Retries::new(), None, false);
    while let Err(error) = commit_and_compare(run, &writes).boxed().await {
        if when_full == WhenFull::Return || !error.is_keyspace_full() {
            may_be_written = true;
            retries.pause_after(error).await?;
        } else if std::mem::take(&mut may_be_written) {
            // An earlier attempt may have taken the space.
            let delete = |it: &Write| to_write(Entry::delete(it.key.clone()), moment);
            let deletes: Vec<_> = writes.iter().map(delete).collect();
            commit_and_compare(run, &deletes).boxed().await?;
        } else if full_since.get_or_insert_with(Instant::now).elapsed() < FULL_TIME_MAX {
            run.set_error(Activity::Main, Some(&error));
            sleep(FULL_PAUSE).await;
        } else {
            return Err(JobError::Refused(format!(
                "the keys do not fit into their key space; raise its limit with `admin keyspaces set`, and begin again: {error}"
            )));
        }
    }
    run.set_error(Activity::Main, None);
    Ok(writes.len() as u64)
}

/// Commits a batch and reads it back.
async fn commit_and_compare(run: &Run, writes: &[Write]) -> Result<(), JobError> {
    let (dispatcher, snapshot) = (&run.jobs.dispatcher, run.timestamp_in_lease().await?);
    let deadline = deadline() + transfer_time(writes.iter().map(|it| it.key_and_size().1).sum());
    let version =
        write_runs(dispatcher, snapshot, writes, run.write_options(), deadline.into()).await?;
    // A rewind writes only differences, so its batches rarely have all keys of their spans.
    let is_restore = matches!(run.job.task, Task::Restore(_));
    if is_restore && read_back::span_matches(dispatcher, writes, version).await {
        return Ok(());
    }
    for part in writes.chunks(read_back::COMPARED_KEYS_MAX) {
        read_back::compare_keys(dispatcher, part, version).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_low_bandwidth_makes_the_batches_of_a_restore_small() {
        let kibibytes =
            [0, 100, 1 << 20, 16 << 20, 256 << 20].map(|it| large_batch_bytes(it) >> 10);
        assert_eq!(kibibytes, [5_120, 512, 512, 4_096, 5_120]);
    }
}
