//! Marks the primaries of many transactions as resolved, with one step for each range.
//!
//! No call waits for a mark. If one is lost, garbage collection reports the primary as abandoned.

use super::range_batches::{Keyed, for_each_batch};
use super::steps::mark_resolved;
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_proto::internal::v1::transaction_step::{self, Kind};
use rangedb_types::{Timestamp, TransactionId};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Marks are sent at most this often, unless [`WAITING_MAX`] of them wait.
const INTERVAL: Duration = Duration::from_millis(25);
const WAITING_MAX: usize = 256;

/// The primary of a committed transaction that has no intents left.
pub(super) struct ResolvedPrimary {
    pub(super) key: Bytes,
    pub(super) id: TransactionId,
    pub(super) version: Timestamp,
}

impl Keyed for ResolvedPrimary {
    fn key(&self) -> &Bytes {
        &self.key
    }

    /// The node writes the version again, with its value if that is short.
    fn byte_size(&self) -> usize {
        self.key.len() + super::commit::INLINE_BYTES_MAX
    }
}

/// The primaries that wait for their mark.
#[derive(Default)]
pub(super) struct ResolvedPrimaries {
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<ResolvedPrimary>,
    sent_at: Option<Instant>,
}

impl ResolvedPrimaries {
    /// Adds a primary. The caller that adds the first one, or fills the queue, sends the marks of all.
    pub(super) async fn mark(
        &self,
        dispatcher: &Dispatcher,
        primary: ResolvedPrimary,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let primaries = self.collect(primary).await;
        let step = |part: &[usize]| {
            let more = part[1..].iter().map(|at| primaries[*at].to_wire(Vec::new()));
            Kind::MarkResolved(primaries[part[0]].to_wire(more.collect()))
        };
        let all = (0..primaries.len()).collect();
        let done = for_each_batch(dispatcher, &primaries, all, deadline, &step).await;
        for (part, _) in done.results.iter().filter(|(_, result)| !result.more_marked) {
            for at in &part[1..] {
                let ResolvedPrimary { key, id, version } = &primaries[*at];
                mark_resolved(dispatcher, *id, key, *version, deadline).await?;
            }
        }
        done.failure.map_or(Ok(()), Err)
    }

    /// The primaries that this caller has to mark, sorted by key.
    async fn collect(&self, primary: ResolvedPrimary) -> Vec<ResolvedPrimary> {
        let due = {
            let mut queue = self.queue.lock();
            queue.waiting.push(primary);
            match queue.waiting.len() {
                1 => queue.sent_at.map(|at| at + INTERVAL).filter(|due| *due > Instant::now()),
                WAITING_MAX.. => None,
                _ => return Vec::new(),
            }
        };
        if let Some(due) = due {
            sleep_until(due).await;
        }
        let sent = Queue { waiting: Vec::new(), sent_at: Some(Instant::now()) };
        let mut primaries = std::mem::replace(&mut *self.queue.lock(), sent).waiting;
        primaries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        primaries
    }
}

impl ResolvedPrimary {
    fn to_wire(&self, more: Vec<transaction_step::MarkResolved>) -> transaction_step::MarkResolved {
        let (id, commit_version, primary) =
            (Some(self.id.into()), self.version.0, self.key.clone());
        transaction_step::MarkResolved { id, commit_version, primary, more }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn every_primary_is_collected_once_and_in_few_groups() {
        let primaries = ResolvedPrimaries::default();
        let primary = |number: u64| ResolvedPrimary {
            key: format!("{number:04}").into(),
            id: TransactionId::new(Timestamp(number)),
            version: Timestamp(number),
        };
        let calls = (0..300).map(|number| primaries.collect(primary(number)));
        let groups = futures::future::join_all(calls).await;
        let sizes: Vec<_> = groups.iter().map(Vec::len).filter(|size| *size > 0).collect();
        assert_eq!(sizes.len(), 3, "{sizes:?}");
        assert!(sizes.contains(&1) && sizes.contains(&WAITING_MAX));
        let mut versions: Vec<_> = groups.iter().flatten().map(|it| it.version.0).collect();
        versions.sort_unstable();
        assert_eq!(versions, (0..300).collect::<Vec<_>>());
    }
}
